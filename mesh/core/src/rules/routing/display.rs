//! Formats route rules for `isthmus why` and `isthmus apply --dry-run`. Deterministic, no I/O.

use std::{fmt, time::Duration};

use http::StatusCode;

use super::routes::{
    BasisPoints, HttpRedirect, InjectedError, PathChange, RequestMirror, RouteAction, RouteBackend, RouteDelegate,
    RouteRetryPolicy, RouteRule, TrafficKind, UrlRewrite,
};
use crate::{
    input::one_line,
    rules::{MatchScope, RouteDestination, RouteMatch, rollout::rollout_version},
};

/// Formats as `GET, path /pay*, header x-test = yes`.
impl fmt::Display for RouteMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tests = Vec::new();
        tests.extend(self.method.iter().map(|method| format!("method {method}")));
        tests.extend(self.scheme.iter().map(|scheme| format!("scheme {scheme}")));
        tests.extend(self.path.iter().map(|path| format!("path {path}")));
        tests.extend(self.host.iter().map(|host| format!("host {host}")));
        tests.extend(self.headers.iter().map(|(name, test)| format!("header {name} {test}")));
        let negated = self.without.iter();
        tests.extend(negated.map(|(name, test)| format!("not header {name} {test}")));
        tests.extend(self.query.iter().map(|(name, test)| format!("parameter {name} {test}")));
        for claim in &self.claims {
            let not = if claim.is_negated { "not " } else { "" };
            tests.push(format!("{not}claim {} {}", claim.keys.join("."), claim.value));
        }
        if tests.is_empty() {
            return f.write_str("all requests");
        }
        f.write_str(&one_line(&tests.join(", ")))
    }
}

/// Formats as `namespace shop with app=web`.
impl fmt::Display for MatchScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "namespace {namespace}")?,
            None => f.write_str("all namespaces")?,
        }
        for (at, (key, value)) in self.labels.iter().enumerate() {
            let label = one_line(&format!("{key}={value}"));
            write!(f, "{}{label}", if at == 0 { " with " } else { "," })?;
        }
        Ok(())
    }
}

/// Formats as host, port and subset: `pay.shop:8080 v2`.
impl fmt::Display for RouteDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.fmt(f)?;
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        let mut names = self
            .subset
            .iter()
            .map(|subset| rollout_version(subset).unwrap_or(subset));
        names.try_for_each(|name| write!(f, " {name}"))
    }
}

/// Formats as `VirtualService shop/api`.
impl fmt::Display for RouteDelegate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VirtualService {}/{}", self.namespace, self.name)
    }
}

impl fmt::Display for BasisPoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} %", f64::from(self.0) / 100.0)
    }
}

impl fmt::Display for TrafficKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "requests",
            Self::Tls | Self::Tcp => "connections",
        })
    }
}

impl TrafficKind {
    /// Describes how unroutable traffic of this kind is rejected.
    #[must_use]
    pub fn describe_rejection(self, status: StatusCode) -> String {
        match self {
            Self::Http => format!("answered with {}", status.as_u16()),
            Self::Tls | Self::Tcp => "refused".to_owned(),
        }
    }
}

impl fmt::Display for HttpRedirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "redirected with {}", self.status.as_u16())?;
        for (what, to) in [("scheme", &self.scheme), ("host", &self.host)] {
            if let Some(to) = to {
                write!(f, " to {what} {to}")?;
            }
        }
        if let Some(port) = self.port {
            write!(f, " to port {port}")?;
        }
        self.path.iter().try_for_each(|path| write!(f, " to {path}"))
    }
}

impl fmt::Display for PathChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) | Self::Segments(text) => write!(f, "path {text}*"),
            Self::Whole(text) => write!(f, "path {text}"),
            Self::Regex(pattern, text) => write!(f, "path {pattern} as {text}"),
        }
    }
}

impl RouteRule {
    /// Describes the rule's action. `missing` reports whether the backend at an index does not exist.
    pub fn describe_action(&self, missing: impl Fn(usize) -> bool) -> String {
        let backends = match &self.action {
            RouteAction::Send(backends) => backends,
            RouteAction::Redirect(redirect) => return one_line(&redirect.to_string()),
            RouteAction::Answer(direct) => return self.traffic.describe_rejection(direct.status),
            RouteAction::Delegate(target) => return format!("delegated to {target}"),
        };
        let sum = self.action.total_weight();
        let part = |(at, backend): (usize, &RouteBackend)| {
            let lack = match missing(at) {
                true => format!(" (not found: {})", self.traffic.describe_rejection(backend.missing)),
                false => String::new(),
            };
            let percent = f64::from(backend.weight) * 100.0 / sum.max(1.0);
            // Two decimals suffice for typical weights.
            let percent = (percent * 100.0).round() / 100.0;
            match backends.len() {
                1 => format!("{}{lack}", backend.to),
                _ => format!("{percent} % {}{lack}", backend.to),
            }
        };
        let parts: Vec<_> = backends.iter().enumerate().map(part).collect();
        one_line(&parts.join(", "))
    }

    /// Describes the rule's policies, in the order in which they are applied.
    #[must_use]
    pub fn describe_policies(&self) -> Vec<String> {
        let mut extras = Vec::new();
        if let Some(fault) = &self.fault {
            let (delay, abort) = (fault.delay, fault.abort);
            let of = if fault.is_behind_retries { " of tries" } else { "" };
            extras.extend(delay.map(|(delay, part)| format!("{part}{of} delayed by {}", format_duration(delay))));
            extras.extend(abort.map(|(abort, part)| format!("{part}{of} aborted with {abort}")));
        }
        if let Some(UrlRewrite { path: Some(path), .. }) = &self.rewrite {
            extras.push(format!("sent to {path}"));
        }
        extras.extend(self.authority().map(|host| format!("sent to host {host}")));
        let changes = [&self.headers.request, &self.headers.response];
        if changes.iter().any(|changes| !changes.is_empty()) {
            extras.push("headers changed".to_owned());
        }
        extras.extend(self.timeout.map(|timeout| match timeout {
            Duration::ZERO => "no timeout".to_owned(),
            timeout => format!("timeout {}", format_duration(timeout)),
        }));
        if let Some(RouteRetryPolicy { attempts, per_try, .. }) = &self.retry {
            let each = per_try.map_or_else(String::new, |limit| format!(" of {}", format_duration(limit)));
            extras.push(format!("{attempts} retries{each}"));
        }
        let copies = self.mirrors.iter().filter(|mirror| mirror.percent != BasisPoints(0));
        extras.extend(copies.map(|RequestMirror { to, percent }| format!("{percent} mirrored to {to}")));
        extras.iter().map(|extra| one_line(extra)).collect()
    }
}

impl fmt::Display for InjectedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(status) => write!(f, "{}", status.as_u16()),
            Self::Grpc(status) => write!(f, "gRPC status {status}"),
        }
    }
}

/// Formats a duration as `250 ms` or `1.5 s`.
fn format_duration(time: Duration) -> String {
    match time.as_millis() {
        ms @ ..1000 => format!("{ms} ms"),
        _ => format!("{} s", time.as_secs_f64()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::rules::{Spec, parse_object};

    #[test]
    fn rule_description_covers_match_action_and_policies() {
        let object = json!({"apiVersion": "networking.istio.io/v1", "kind": "VirtualService",
        "metadata": {"name": "pay", "namespace": "shop"}, "spec": {"hosts": ["pay"], "http": [
            {"match": [{"method": {"exact": "GET"}, "uri": {"prefix": "/pay"}, "headers": {"x-test": {"exact": "yes"}}}],
             "timeout": "1.5s", "retries": {"attempts": 2},
             "fault": {"abort": {"httpStatus": 503, "percentage": {"value": 0.5}}},
             "route": [{"destination": {"host": "pay", "subset": "v2"}}]},
            {"route": [{"destination": {"host": "pay", "subset": "v1"}, "weight": 2}, {"destination": {"host": "pay"}, "weight": 1}]},
        ]}});
        let (Some((_, Spec::Routes(routes))), _) = parse_object(&object) else {
            panic!("not taken");
        };
        let [canary, rest] = routes.rules.as_slice() else {
            panic!("two rules")
        };
        assert_eq!(
            canary.matches[0].to_string(),
            "method = GET, path /pay*, header x-test = yes"
        );
        assert_eq!(
            canary.describe_action(|_| true),
            "pay.shop v2 (not found: answered with 503)"
        );
        assert_eq!(
            canary.describe_policies(),
            ["0.5 % aborted with 503", "timeout 1.5 s", "2 retries"]
        );
        assert_eq!(rest.describe_action(|_| false), "66.67 % pay.shop v1, 33.33 % pay.shop");
    }
}
