//! EgressPolicy, an Isthmus kind that defines which external hosts a namespace's workloads may call.
//! Deterministic, no I/O.

use std::str::FromStr;

use crate::{
    model::{ServiceName, Timestamp},
    rules::{IpRange, SpecField, istio::service_entry::host_matches},
};

/// A parsed EgressPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressPolicySpec {
    /// Whether hosts that are not listed are denied.
    pub denies: bool,
    pub allowed: Vec<EgressAllowRule>,
    /// Allows all egress until this time, for emergencies.
    pub open_until: Option<Timestamp>,
    /// The egress gateway that carries all allowed traffic.
    pub gateway: Option<ServiceName>,
}

/// One allowed egress destination: hosts and an optional port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressAllowRule {
    hosts: EgressHostMatch,
    /// `None` allows all ports.
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum EgressHostMatch {
    /// A host name or wildcard, such as `api.example.com` or `*.example.com`.
    Named(Box<str>),
    /// An IP address or CIDR block.
    Block(IpRange),
}

impl EgressPolicySpec {
    /// Whether `allow` lists a host, or `openUntil` has not passed.
    pub(crate) fn grants(&self, host: &str, port: u16, now: Timestamp) -> bool {
        self.open_until.is_some_and(|until| now < until)
            || self.denies && self.allowed.iter().any(|allowed| allowed.matches(host, port))
    }
}

impl EgressAllowRule {
    /// Destinations that another rule matches only if it covers this one. Port 0 stands for all ports.
    pub(crate) fn boundary_destinations(&self) -> Vec<(String, u16)> {
        let port = self.port.unwrap_or(0);
        match &self.hosts {
            EgressHostMatch::Named(name) => vec![(name.to_string(), port)],
            EgressHostMatch::Block(block) => block.bounds().map(|address| (address.to_string(), port)).to_vec(),
        }
    }

    /// Whether the rule allows `host` (a name or an address) on `port`.
    #[must_use]
    pub fn matches(&self, host: &str, port: u16) -> bool {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let is_there = match &self.hosts {
            EgressHostMatch::Named(name) => host_matches(name, host),
            EgressHostMatch::Block(block) => bare.parse().is_ok_and(|address| block.contains_exact(address)),
        };
        is_there && self.port.is_none_or(|own| own == port)
    }
}

impl FromStr for EgressAllowRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not a host; write api.example.com, *.example.com:443 or 10.0.0.0/8");
        if let Ok(block) = text.parse() {
            let hosts = EgressHostMatch::Block(block);
            return Ok(Self { hosts, port: None });
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, Some(port.parse::<u16>().map_err(|_| invalid())?)),
            None => (text, None),
        };
        let plain = host.strip_prefix("*.").unwrap_or(host);
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if plain.is_empty() || plain.starts_with('.') || !plain.bytes().all(is_good) {
            return Err(invalid());
        }
        let named = |_| EgressHostMatch::Named(host.to_ascii_lowercase().into());
        let hosts = host.parse().map_or_else(named, EgressHostMatch::Block);
        Ok(Self { hosts, port })
    }
}

/// Parses an EgressPolicy's `spec`.
pub(in crate::rules) fn read_egress_policy(spec: &SpecField<'_>) -> Option<EgressPolicySpec> {
    let (default, until) = (spec.get("default"), spec.get("openUntil"));
    default.reject_if_absent("is missing; write deny or allow");
    let denies = match default.text()? {
        "deny" => true,
        "allow" => false,
        other => {
            return default.reject_as_none(format!("{other:?} is neither deny nor allow"));
        }
    };
    let allowed = spec.get("allow");
    if !denies && allowed.is_some() {
        allowed.warn("does nothing: all hosts are allowed by default");
    }
    let open_until = until.text().and_then(Timestamp::parse_rfc3339);
    if until.is_some() && open_until.is_none() {
        until.reject("is not a time; write for example 2026-01-31T18:00:00Z");
    }
    let named = spec.get("gateway");
    let gateway = named.text().and_then(|name| ServiceName::parse(name).ok());
    if named.is_some() && gateway.is_none() {
        named.reject("is not a service; write NAME.NAMESPACE, such as egress-gateway.isthmus-egress");
    }
    Some(EgressPolicySpec {
        denies,
        allowed: allowed.read_items(SpecField::parse),
        open_until,
        gateway,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_allowed_by_name_or_address() {
        for (allowed, host, port, expected) in [
            ("api.example.com", "API.example.com", 443, true),
            ("api.example.com", "example.com", 443, false),
            ("api.example.com:443", "api.example.com", 80, false),
            ("*.example.com", "a.b.example.com", 443, true),
            ("*.example.com", "example.com", 443, false),
            ("*.example.com", "badexample.com", 443, false),
            ("10.0.0.0/8", "10.1.2.3", 5432, true),
            ("10.0.0.0/8", "11.1.2.3", 5432, false),
            ("0.0.0.0/0", "11.1.2.3", 5432, true),
            ("0.0.0.0/0", "::1", 5432, false),
            ("2001:db8::/32", "[2001:db8::1]", 443, true),
            ("::/0", "2001:db8::1", 443, true),
            ("10.1.2.3", "10.1.2.3", 1, true),
            ("10.1.2.3:443", "10.1.2.3", 1, false),
        ] {
            let read: EgressAllowRule = allowed.parse().unwrap();
            assert_eq!(read.matches(host, port), expected, "{allowed} for {host}:{port}");
        }
        for bad in ["", "*", "*.", "a b", "10.0.0.0/33", "x:y", "http://a"] {
            assert!(bad.parse::<EgressAllowRule>().is_err(), "{bad}");
        }
    }
}
