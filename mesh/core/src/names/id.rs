//! Validated ID types. Each ID is a distinct type, so swapped arguments do not compile.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize, Serializer};
use sha2::{Digest, Sha256};
use thiserror::Error;

use super::{
    StringInterner,
    serde_str::{from_text, string_id},
};

/// An invalid ID, with the offending value and the rule that it violates.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{what} {text:?} {problem}")]
pub struct IdError {
    what: &'static str,
    text: String,
    problem: &'static str,
}

impl IdError {
    pub(crate) fn new(what: &'static str, text: &str, problem: &'static str) -> Self {
        // Truncate untrusted input before echoing it.
        let text = text.chars().take(80).collect();
        Self { what, text, problem }
    }
}

/// Longest RFC 1123 label, in bytes.
const LABEL_BYTES_MAX: usize = 63;

fn check_label(text: &str) -> Result<(), &'static str> {
    if text.is_empty() {
        return Err("is empty; give a name of lower-case letters, digits and '-'");
    }
    if text.len() > LABEL_BYTES_MAX {
        return Err("is longer than 63 characters");
    }
    if text.starts_with('-') || text.ends_with('-') {
        return Err("starts or ends with '-'");
    }
    let is_good = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if !text.bytes().all(is_good) {
        return Err("may only have lower-case letters, digits and '-' (an RFC 1123 label)");
    }
    Ok(())
}

/// Longest RFC 1123 subdomain, in bytes.
const SUBDOMAIN_BYTES_MAX: usize = 253;

/// As in Kubernetes, only the whole name has a length limit.
fn check_subdomain(text: &str) -> Result<(), &'static str> {
    if text.is_empty() {
        return check_label(text);
    }
    if text.len() > SUBDOMAIN_BYTES_MAX {
        return Err("is longer than 253 characters");
    }
    if !text
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    {
        return Err("may only have lower-case letters, digits, '-' and '.'");
    }
    if text
        .split('.')
        .any(|part| part.is_empty() || part.starts_with('-') || part.ends_with('-'))
    {
        return Err("needs a letter or digit at both ends and around each '.'");
    }
    Ok(())
}

/// The value of a Kubernetes label, unless it is empty.
fn check_label_value(text: &str) -> Result<(), &'static str> {
    let is_separator = |char| matches!(char, '-' | '_' | '.');
    let is_valid = (1..=LABEL_BYTES_MAX).contains(&text.len())
        && text
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || is_separator(char))
        && text.trim_matches(is_separator) == text;
    let problem = "is not 1 to 63 letters, digits, '-', '_' and '.', with a letter or digit at both ends";
    is_valid.then_some(()).ok_or(problem)
}

/// `text` itself if it is a label, or else its start in lower case and a hash. It is stored, so it must not change.
fn convert_to_label(text: &str) -> std::sync::Arc<str> {
    match check_label(text) {
        Ok(()) => text.into(),
        Err(_) => derive_label(&text.to_ascii_lowercase(), text),
    }
}

/// Makes a label from as much of `name` as fits, and a hash of `unique`.
fn derive_label(name: &str, unique: &str) -> std::sync::Arc<str> {
    let digest = Sha256::digest(unique);
    // A 64-bit hash makes it impractical to craft a name whose label collides with another one's.
    let hash: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let name_len_max = LABEL_BYTES_MAX - hash.len() - 1;
    let is_good = |char: char| char.is_ascii_lowercase() || char.is_ascii_digit();
    let chars = name.chars().map(|char| if is_good(char) { char } else { '-' });
    let name: String = chars.take(name_len_max).collect();
    let label = format!("{}-{hash}", name.trim_matches('-'));
    label.trim_matches('-').into()
}

macro_rules! label {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        label!(
            $(#[$doc])*
            ///
            /// An RFC 1123 label: 1 to 63 lower-case letters, digits and inner hyphens.
            $name, $what, check_label, Into::into
        );
    };
    ($(#[$doc:meta])* $name:ident, $what:literal, $check:ident, $convert:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(std::sync::Arc<str>);

        impl $name {
            /// Parses `text`, which must have the form that the type describes.
            pub fn parse(text: &str) -> Result<Self, IdError> {
                $check(text).map_err(|fault| IdError::new($what, text, fault))?;
                Ok(Self($convert(text)))
            }

            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Interns the string so that equal IDs share one allocation.
            pub fn share(&mut self, texts: &mut StringInterner) {
                texts.intern(&mut self.0);
            }
        }

        string_id!($name, IdError);
    };
}

label!(
    /// Identifies a region, which has one replicated registry and, by default, one trust domain.
    RegionId,
    "region"
);
label!(
    /// A cluster: one network, inside which endpoints reach each other directly. A region has one or more.
    ClusterId,
    "cluster"
);
label!(
    /// A failure domain inside a region.
    ///
    /// Parses from any value of a Kubernetes label. Releases before 0.5.0 decode only RFC 1123 labels, so any other
    /// value becomes one, with a hash that keeps `A_1` and `a.1` apart. Parsing the result again does not change it.
    Zone,
    "zone",
    check_label_value,
    convert_to_label
);
label!(
    /// A namespace, the unit that a tenant owns.
    Namespace,
    "namespace"
);
label!(
    /// The account that a workload runs as. Together with the namespace, it forms the workload's identity.
    ///
    /// As in Kubernetes: 1 to 253 lower-case letters, digits, and inner hyphens and dots.
    ServiceAccount,
    "service account",
    check_subdomain,
    Into::into
);
label!(
    /// A tenant, which owns namespaces and has a quota.
    TenantId,
    "tenant"
);
label!(
    /// Identifies an endpoint (one instance of a service) across the mesh. Short enough for the subset label of an
    /// Istio-style SNI name.
    EndpointId,
    "endpoint id"
);
label!(
    /// One east-west gateway process, unique in the mesh.
    GatewayId,
    "gateway id"
);
label!(
    /// One workload (a proxy and its application). Stable across agent restarts.
    WorkloadId,
    "workload id"
);
label!(
    /// Identifies the traffic override of one failover drill.
    OverrideId,
    "drill id"
);

impl Zone {
    /// The name that endpoints in the zone `text` have. Invalid text is returned as it is, and matches no zone.
    #[doc(hidden)]
    #[must_use]
    pub fn normalize(text: &str) -> String {
        Self::parse(text).map_or_else(|_| text.to_owned(), String::from)
    }
}

impl WorkloadId {
    /// Derives a pod's workload ID: its name, truncated to fit, plus a hash that distinguishes it across namespaces and
    /// clusters.
    #[must_use]
    pub fn for_pod(cluster: &ClusterId, namespace: &Namespace, pod: &str) -> Self {
        Self(derive_label(pod, &format!("{cluster}/{namespace}/{pod}")))
    }

    /// Parses an ID, or derives one from a cloud's resource name, such as an ARN: its last part plus a hash of the whole.
    #[doc(hidden)]
    pub fn for_machine(name: &str) -> Result<Self, IdError> {
        match name.rsplit_once(['/', ':']) {
            // The prefix keeps these apart from the IDs of pods.
            Some((_, last)) => Ok(Self(derive_label(
                &last.to_ascii_lowercase(),
                &format!("machine {name}"),
            ))),
            None => Self::parse(name),
        }
    }
}

impl ServiceAccount {
    /// Whether the name is an RFC 1123 label. Releases before 0.5.0 cannot decode any other.
    #[doc(hidden)]
    #[must_use]
    pub fn is_label(&self) -> bool {
        check_label(&self.0).is_ok()
    }

    /// The name itself if it is a label, or else its start and a hash. Revocations store this, so it must not change.
    #[doc(hidden)]
    #[must_use]
    pub fn to_label(&self) -> Self {
        Self(convert_to_label(&self.0))
    }
}

/// Infers the owning Deployment or other controller from a pod name: `web` for `web-7d4b8c9f5d-x2k4p`. Returns `None`
/// if the name has no generated suffix.
#[must_use]
pub fn infer_pod_owner(pod: &str) -> Option<&str> {
    let (owner, last) = pod.rsplit_once('-')?;
    // Kubernetes generates suffixes from an alphabet without vowels. A Deployment's template hash uses ten of those
    // characters and is almost always ten long.
    let consists_of = |text: &str, letters: &[u8]| text.bytes().all(|byte| letters.contains(&byte));
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let is_random = |part: &str| part.len() == 5 && consists_of(part, b"bcdfghjklmnpqrstvwxz2456789");
    // A long prefix is truncated before the suffix is added, which removes the hyphen and then the end of the hash.
    if pod.len() == LABEL_BYTES_MAX
        && (6..=15).contains(&last.len())
        && let Some((hash, suffix)) = last.split_at_checked(last.len() - 5)
        && consists_of(hash, b"bcdf456789")
        && is_random(suffix)
    {
        return Some(owner);
    }
    let is_generated = is_random(last);
    let is_hash = |part: &str| part.len() > 5 && consists_of(part, b"bcdf456789");
    // A CronJob names each Job after its scheduled minute.
    let is_minute = |part: &str| part.len() == 8 && is_number(part);
    let controller = owner.rsplit_once('-');
    match controller.filter(|(_, part)| is_generated && (is_hash(part) || is_minute(part))) {
        Some((controller, _)) => Some(controller),
        // StatefulSet pod names end in an ordinal instead of a random suffix.
        None => (is_generated || is_number(last)).then_some(owner),
    }
}

/// Identifies a node of a region's registry. Never reused after the node is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A service's name in its namespace; written `<name>.<namespace>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName {
    namespace: Namespace,
    name: std::sync::Arc<str>,
}

impl ServiceName {
    /// Creates a service name. Fails if `name` is not an RFC 1123 label.
    pub fn new(name: &str, namespace: Namespace) -> Result<Self, IdError> {
        check_label(name).map_err(|problem| IdError::new("service", name, problem))?;
        let name = name.into();
        Ok(Self { namespace, name })
    }

    /// Parses `<name>.<namespace>`: exactly two RFC 1123 labels.
    pub fn parse(text: &str) -> Result<Self, IdError> {
        let no_namespace = || IdError::new("service", text, "has no namespace; write <name>.<namespace>");
        let (name, namespace) = text.split_once('.').ok_or_else(no_namespace)?;
        Self::new(name, Namespace::parse(namespace)?)
    }

    /// The service's name without its namespace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Interns the namespace string.
    pub fn intern(&mut self, texts: &mut StringInterner) {
        self.namespace.share(texts);
    }

    /// Reuses `other`'s namespace allocation if the namespaces are equal.
    pub(crate) fn share_namespace(&mut self, other: &Self) {
        if self.namespace == other.namespace {
            self.namespace = other.namespace.clone();
        }
    }
}

impl FromStr for ServiceName {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        Self::parse(text)
    }
}

from_text!(ServiceName);

impl Serialize for ServiceName {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        // Avoids `Display`, which is several times slower on this hot path.
        let mut text = String::with_capacity(2 * LABEL_BYTES_MAX + 1);
        text.extend([self.name(), ".", self.namespace.as_str()]);
        to.serialize_str(&text)
    }
}

impl From<ServiceName> for String {
    fn from(name: ServiceName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.name, self.namespace)
    }
}

impl fmt::Debug for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_follow_rfc_1123() {
        let long = "a".repeat(64);
        for (text, good) in [
            ("eu", true),
            ("eu-west-1", true),
            ("9", true),
            ("", false),
            ("-eu", false),
            ("eu-", false),
            ("EU", false),
            ("eu_west", false),
            ("a.b", false),
            (long.as_str(), false),
            (&long[..63], true),
        ] {
            assert_eq!(RegionId::parse(text).is_ok(), good, "{text:?}");
        }
    }

    #[test]
    fn account_names_follow_kubernetes() {
        let long = "a".repeat(254);
        for good in ["pay.v2", "1.2", &long[..64], &long[..253]] {
            let account = ServiceAccount::parse(good).unwrap();
            assert!(!account.is_label() && account.to_label().is_label(), "{good}");
        }
        for bad in [
            "",
            "..",
            ".a",
            "a.",
            "a..b",
            "a-.b",
            "a.-b",
            "A",
            "a/b",
            "a,b",
            "*",
            long.as_str(),
        ] {
            assert!(ServiceAccount::parse(bad).is_err(), "{bad:?}");
        }
        for (name, label) in [("pay", "pay"), ("pay.v2", "pay-v2-21152087e4182452")] {
            assert_eq!(ServiceAccount::parse(name).unwrap().to_label().as_str(), label);
        }
    }

    #[test]
    fn pod_owner_is_inferred_from_name() {
        for (pod, owner) in [
            ("web-7d4b8c9f5d-x2k4p", Some("web")),
            ("web-v2-5c689d7f4-x2k4p", Some("web-v2")),
            ("node-db-x2k4p", Some("node-db")),
            ("web-7d4b8c9f5d-24567", Some("web")),
            ("report-28394880-x2k4p", Some("report")),
            ("db-0", Some("db")),
            ("web-debug", None),
            ("web", None),
        ] {
            assert_eq!(infer_pod_owner(pod), owner, "{pod}");
        }
    }

    #[test]
    fn pod_workload_ids_are_valid_and_unique() {
        let (eu, us): (ClusterId, ClusterId) = ("eu".parse().unwrap(), "us".parse().unwrap());
        let (shop, bank) = ("shop".parse().unwrap(), "bank".parse().unwrap());
        let (plain, long) = ("pay-7d9f-x2k4p", "a.".repeat(126) + "a");
        let ids = [
            WorkloadId::for_pod(&eu, &shop, plain),
            WorkloadId::for_pod(&us, &shop, plain),
            WorkloadId::for_pod(&eu, &bank, plain),
            WorkloadId::for_pod(&eu, &shop, "pay.7d9f.x2k4p"),
            WorkloadId::for_pod(&eu, &shop, &long),
            WorkloadId::for_pod(&eu, &shop, &long[2..]),
        ];
        assert!(
            ids[0].as_str().starts_with("pay-7d9f-x2k4p-"),
            "the ID starts with the pod name"
        );
        for (at, id) in ids.iter().enumerate() {
            assert_eq!(WorkloadId::parse(id.as_str()).as_ref(), Ok(id));
            assert!(!ids[..at].contains(id), "{id} is there twice");
        }
    }

    #[test]
    fn a_service_name_has_two_labels() {
        let pay = ServiceName::parse("pay.shop").expect("two labels");
        assert_eq!((pay.name(), pay.namespace().as_str()), ("pay", "shop"));
        assert_eq!(pay.to_string(), "pay.shop");
        for bad in ["pay", "pay.", ".shop", "pay.shop.svc", "Pay.shop"] {
            assert!(ServiceName::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn error_quotes_truncated_input() {
        let text = IdError::new("region", &"x".repeat(1000), "is longer than 63 characters").to_string();
        assert!(text.starts_with("region ") && text.len() < 200, "{text}");
    }

    #[test]
    fn pod_owner_is_inferred_from_truncated_name() {
        for length in 45..=57 {
            let owner = "a".repeat(length);
            let mut prefix = format!("{owner}-7d4b8c9f5d-");
            prefix.truncate(58);
            assert_eq!(infer_pod_owner(&format!("{prefix}x2k4p")), Some(owner.as_str()));
        }
    }

    #[test]
    fn zone_names_are_stable() {
        for (text, name) in [
            ("eu-west-1a", "eu-west-1a"),
            ("US-ASHBURN-AD-1", "us-ashburn-ad-1-2945f549569ee777"),
            ("dc1_rack.2", "dc1-rack-2-35cd2b9ae5a5499d"),
        ] {
            assert_eq!(Zone::parse(text).unwrap().as_str(), name);
        }
        for bad in ["", "a b", "a/b", "*", "_a", "a.", "zürich", &"A".repeat(64)] {
            assert!(Zone::parse(bad).is_err(), "{bad:?}");
        }
    }
}
