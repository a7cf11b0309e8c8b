//! Revoked identities, and which certificates they cover. A revocation bans a name, so it also covers certificates that
//! are issued later. Deterministic, no I/O.

use std::{fmt, sync::Arc};

use imbl::OrdSet;
use sha2::{Digest, Sha256};

use super::{SpiffeId, TrustDomain, system};
use crate::names::{IdError, Namespace, ServiceAccount, WorkloadId, serde_str::string_id};

const LAPSE_PREFIX: &str = "lapsed-";
/// Too many to find a name with the notice of another workload.
const LAPSE_HASH_BYTES: usize = 16;

/// What a revocation names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RevocationKind {
    Workload,
    Account,
    Operator,
}

impl RevocationKind {
    pub fn parse(text: &str) -> Result<Self, IdError> {
        let mut all = [Self::Workload, Self::Account, Self::Operator].into_iter();
        let found = all.find(|kind| kind.as_str() == text);
        found.ok_or_else(|| IdError::new("kind", text, "is not workload, account or operator"))
    }

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Workload => "workload",
            Self::Account => "account",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for RevocationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A workload, account or operator of one trust domain, written `<trust domain>/<kind>/<name>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RevocationId(Arc<str>);

impl RevocationId {
    /// The registry's note on a revocation that older proxies acknowledge without enforcing it. The CLI looks for it.
    #[doc(hidden)]
    pub const LONG_ACCOUNT_NOTE: &str = "the account's name has a dot or over 63 characters, so proxies older than \
        0.5.0 accept its certificates until they expire; upgrade them, or deny it in an AuthorizationPolicy";

    /// Fails if `name` is not valid for `kind`, or is an account that is needed to undo a revocation.
    pub fn new(domain: &TrustDomain, kind: RevocationKind, name: &str) -> Result<Self, IdError> {
        let invalid = |problem| IdError::new(kind.as_str(), name, problem);
        match kind {
            RevocationKind::Workload => drop(WorkloadId::parse(name)?),
            RevocationKind::Operator => {
                WorkloadId::parse(name).map_err(|_| invalid("is not 1 to 63 lower-case letters, digits and '-'"))?;
            }
            RevocationKind::Account => {
                let (namespace, account) = name.split_once('/').ok_or_else(|| invalid("is not NAMESPACE/NAME"))?;
                let (namespace, account) = (Namespace::parse(namespace)?, ServiceAccount::parse(account)?);
                if !account.is_label() {
                    // An older proxy or peer would reject every update that has the full name.
                    return Self::new(domain, kind, &format!("{namespace}/{}", account.to_label()));
                }
                let id = domain.workload_id(&namespace, &account);
                if id == system::registry_id(domain) || id == system::operator_id(domain) {
                    return Err(invalid(
                        "cannot be revoked without locking the region out; see docs/guides/revocation.md",
                    ));
                }
            }
        }
        Ok(Self(format!("{domain}/{kind}/{name}").into()))
    }

    pub fn parse(text: &str) -> Result<Self, IdError> {
        let [domain, kind, name] = split_parts(text);
        let domain = TrustDomain::parse(domain).map_err(|_| IdError::new("trust domain", domain, "is not valid"))?;
        Self::new(&domain, RevocationKind::parse(kind)?, name)
    }

    /// The revocations that would cover a certificate with this SPIFFE ID and DNS name.
    pub fn covering(id: &SpiffeId, name: Option<&str>) -> impl Iterator<Item = Self> + use<> {
        let (domain, account) = (id.trust_domain(), id.workload());
        let kind = match &account {
            Some((namespace, _)) if namespace.as_str() != system::NAMESPACE => RevocationKind::Workload,
            _ => RevocationKind::Operator,
        };
        let is_admin = system::parse_system_role(id) == Some(system::SystemRole::Operator);
        let name = name.or(is_admin.then_some(system::UNNAMED_ADMIN));
        let by_name = name.map(|name| Self::new(&domain, kind, name));
        let by_account = account
            .map(|(namespace, name)| Self::new(&domain, RevocationKind::Account, &format!("{namespace}/{name}")));
        by_name.into_iter().chain(by_account).flatten()
    }

    /// The notice that a workload's last certificate expired. It ends open connections and bans nothing. It has the form of
    /// an unused workload ID, so that earlier releases pass it on.
    #[doc(hidden)]
    #[must_use]
    pub fn lapse_notice(id: &SpiffeId, name: &str) -> Self {
        let digest = Sha256::digest(format!("{id} {name}"));
        let hash: String = digest
            .iter()
            .take(LAPSE_HASH_BYTES)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Self(format!("{}/workload/{LAPSE_PREFIX}{hash}", id.trust_domain()).into())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_lapse_notice(&self) -> bool {
        let hash = self.name().strip_prefix(LAPSE_PREFIX).unwrap_or_default();
        hash.len() == 2 * LAPSE_HASH_BYTES && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[must_use]
    pub fn trust_domain(&self) -> &str {
        split_parts(&self.0)[0]
    }

    #[must_use]
    pub fn kind(&self) -> RevocationKind {
        RevocationKind::parse(split_parts(&self.0)[1]).expect("the constructor wrote a valid kind")
    }

    #[must_use]
    pub fn name(&self) -> &str {
        split_parts(&self.0)[2]
    }

    #[must_use]
    pub fn belongs_to(&self, domain: &TrustDomain) -> bool {
        self.trust_domain() == domain.as_str()
    }

    /// The kind and name, such as `account shop/pay`.
    #[must_use]
    pub fn subject(&self) -> String {
        format!("{} {}", self.kind(), self.name())
    }
}

string_id!(RevocationId, IdError);

fn split_parts(text: &str) -> [&str; 3] {
    let mut parts = text.splitn(3, '/');
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// The revocations of a region and its peers. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RevocationSet(pub(crate) OrdSet<RevocationId>);

impl RevocationSet {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn contains(&self, id: &RevocationId) -> bool {
        self.0.contains(id)
    }

    /// The revocation that covers a certificate with this SPIFFE ID and DNS name.
    #[must_use]
    pub fn find(&self, id: &SpiffeId, name: Option<&str>) -> Option<RevocationId> {
        RevocationId::covering(id, name).find(|revocation| self.0.contains(revocation))
    }
}

/// Every new view is compared with the last one, and nearly always shares its set.
impl PartialEq for RevocationSet {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) || self.0.iter().eq(other.0.iter())
    }
}

impl FromIterator<RevocationId> for RevocationSet {
    fn from_iter<I: IntoIterator<Item = RevocationId>>(ids: I) -> Self {
        Self(ids.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_covers_only_its_kind_name_and_trust_domain() {
        let ids = ["eu/workload/pay-1", "eu/account/shop/cart", "eu/operator/alice"];
        let set: RevocationSet = ids.iter().map(|id| RevocationId::parse(id).unwrap()).collect();
        for (id, name, is_revoked) in [
            ("eu/ns/shop/sa/pay", Some("pay-1"), true),
            ("eu/ns/shop/sa/pay", Some("pay-2"), false),
            ("eu/ns/shop/sa/pay", Some("alice"), false),
            ("us/ns/shop/sa/pay", Some("pay-1"), false),
            ("eu/ns/shop/sa/cart", None, true),
            ("eu/ns/shop/sa/cart", Some("not.a.label"), true),
            ("eu/ns/blog/sa/cart", None, false),
            ("eu/ns/isthmus-system/sa/operator", Some("alice"), true),
            ("eu/ns/isthmus-system/sa/operator", Some("pay-1"), false),
            ("eu/ns/isthmus-system/sa/operator", None, false),
            ("eu/tenant/acme/operator-read", Some("alice"), true),
        ] {
            let id = SpiffeId::parse(&format!("spiffe://{id}")).unwrap();
            assert_eq!(set.find(&id, name).is_some(), is_revoked, "{id} {name:?}");
        }
    }

    #[test]
    fn long_account_is_revoked_under_a_label() {
        let long = "a".repeat(251);
        let revocation = RevocationId::parse(&format!("eu/account/shop/{long}.1")).unwrap();
        assert!(WorkloadId::parse(revocation.name().strip_prefix("shop/").unwrap()).is_ok());
        let set = RevocationSet::from_iter([RevocationId::parse(revocation.as_str()).unwrap()]);
        for (last, is_revoked) in [(1, true), (2, false)] {
            let id = SpiffeId::parse(&format!("spiffe://eu/ns/shop/sa/{long}.{last}")).unwrap();
            assert_eq!(set.find(&id, None).is_some(), is_revoked, "{id}");
        }
    }

    #[test]
    fn malformed_ids_and_lockouts_are_rejected() {
        for (id, error) in [
            ("", "trust domain"),
            ("eu/pod/a", "kind"),
            ("eu/workload/a/b", "workload id"),
            ("eu/operator/", "operator"),
            ("eu/operator/a.b", "operator"),
            ("eu/account/pay", "NAMESPACE/NAME"),
            ("eu/account/isthmus-system/registry", "locking"),
            ("eu/account/isthmus-system/operator", "locking"),
        ] {
            assert!(RevocationId::parse(id).unwrap_err().to_string().contains(error), "{id}");
        }
    }
}
