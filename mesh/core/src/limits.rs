//! Named limits on input. `isthmus lint` and the registry check the same ones, so that they agree; `docs/reference/limits.md` lists
//! them. Deterministic, no I/O.

use thiserror::Error;

use crate::model::{BODY_BYTES_MAX, FOREIGN_ROOTS_MAX, LEGACY_PORTS_MAX, PORTS_MAX};

#[doc(hidden)]
pub use crate::compat::limits::*;

/// Most objects in one `isthmus apply`.
pub const APPLY_OBJECTS_MAX: usize = 10_000;

/// Largest sum of object sizes in one `isthmus apply`, as compact JSON. One Raft log entry carries all of them.
pub const APPLY_BYTES_MAX: usize = 8 << 20;

/// Largest response of the admin API. A list of all objects of a region must fit: see [`REGION_OBJECT_BYTES`].
pub const ADMIN_RESPONSE_BYTES_MAX: usize = 1 << 30;

const SPLIT_APPLY: &str = "apply the files in several parts";
const FINISH_UPGRADE: &str =
    "finish the upgrade first: this limit applies until every registry node of the region runs 0.3.0 or later";

/// Maximum size of one object, as compact JSON.
pub const OBJECT_SIZE: NamedLimit = NamedLimit::new("object-size", BODY_BYTES_MAX, "bytes", "split the object");
const APPLY_OBJECTS: NamedLimit = NamedLimit::new("objects-per-apply", APPLY_OBJECTS_MAX, "objects", SPLIT_APPLY);
const APPLY_SIZE: NamedLimit = NamedLimit::new("apply-size", APPLY_BYTES_MAX, "bytes", SPLIT_APPLY);
/// Maximum total size of a region's configuration objects. Every proxy holds them in memory and in its on-disk cache,
/// which is limited to 1 GiB.
pub const REGION_OBJECT_BYTES: NamedLimit =
    NamedLimit::new("object-bytes-per-region", 640 << 20, "bytes", "delete some objects");

/// Maximum namespaces per tenant. Proxies and peers before 0.3.0 cannot decode more.
pub const TENANT_NAMESPACES: NamedLimit =
    NamedLimit::new("tenant-namespaces", 4_096, "namespaces", "use several tenants");
/// Maximum regions listed in one export. Proxies cannot decode more.
pub const EXPORT_REGIONS: NamedLimit = NamedLimit::new("export-regions", 256, "regions", "export to all peers instead");
/// Maximum services in one import policy. Peers cannot decode more.
pub const IMPORT_SERVICES: NamedLimit =
    NamedLimit::new("import-services", 100_000, "services", "accept all services instead");
/// Maximum ports per service. Proxies and peers cannot decode more.
pub const SERVICE_PORTS: NamedLimit = NamedLimit::new("service-ports", PORTS_MAX, "ports", "use several services");
/// Maximum endpoints without a proxy that one cluster or the WorkloadEntries declare for a service. One call carries them all.
pub const DIRECT_ENDPOINTS: NamedLimit =
    NamedLimit::new("direct-endpoints", 2_000, "endpoints", "use several services");
/// Maximum endpoints without a proxy per region. They have no lease that would bound them.
pub const REGION_DIRECT_ENDPOINTS: NamedLimit =
    NamedLimit::new("direct-endpoints-per-region", 100_000, "endpoints", "remove some first");
/// Maximum peers per region. Proxies cannot decode a service that is defined in more than 256 regions.
pub const PEERS: NamedLimit = NamedLimit::new("peers", 255, "peers", "remove a peer first");
/// Maximum foreign trust domains per region. Every proxy holds their bundles.
pub const FOREIGN_TRUST_DOMAINS: NamedLimit =
    NamedLimit::new("foreign-trust-domains", 32, "trust domains", "remove one first");
/// Maximum roots of a foreign trust domain.
#[doc(hidden)]
pub const FOREIGN_ROOTS: NamedLimit = NamedLimit::new(
    "foreign-roots",
    FOREIGN_ROOTS_MAX,
    "roots",
    "publish fewer root certificates",
);
/// Maximum size of a foreign trust domain's bundle document, which also has JWT keys and expired roots.
#[doc(hidden)]
pub const FOREIGN_BUNDLE_SIZE: NamedLimit =
    NamedLimit::new("foreign-bundle-size", 1 << 20, "bytes", "publish fewer keys");
/// Maximum size of one region's root certificates. Every issued certificate is sent with the roots of all regions.
pub const TRUST_BUNDLE_SIZE: NamedLimit =
    NamedLimit::new("trust-bundle-size", 128 << 10, "bytes", "use fewer root certificates");

/// Maximum claims of one OidcBinding. Each join and login checks those of all bindings.
pub const OIDC_CLAIMS: NamedLimit = NamedLimit::new("oidc-claims", 64, "claims", "require fewer claims");
/// Maximum size of one field of an OidcIssuer or OidcBinding. No token has longer claims.
pub const OIDC_FIELD_SIZE: NamedLimit = NamedLimit::new("oidc-field-size", 16 << 10, "bytes", "shorten it");
/// Maximum size of an OidcIssuer's keys or roots. A system's whole list of roots fits.
pub const OIDC_KEYS_SIZE: NamedLimit =
    NamedLimit::new("oidc-keys-size", 384 << 10, "bytes", "keep only the issuer's own");
/// Maximum OidcIssuers per region. The leader polls them all at once.
pub const OIDC_ISSUERS: NamedLimit = NamedLimit::new("oidc-issuers", 256, "issuers", "delete one first");
/// Maximum OidcBindings per region. Each renewal searches them.
pub const OIDC_BINDINGS: NamedLimit = NamedLimit::new("oidc-bindings", 10_000, "bindings", "delete one first");
/// Maximum tenants, exports, account grants or unused tokens per region. Every node holds them in memory.
pub const RECORDS_PER_KIND: NamedLimit = NamedLimit::new("records-per-kind", 100_000, "records", "remove some first");
/// Maximum size of an admin request that has only names, filters or a token. A filter can reach every proxy.
pub const ADMIN_ARGUMENTS_SIZE: NamedLimit =
    NamedLimit::new("admin-arguments-size", 128 << 10, "bytes", "shorten the arguments");
/// Maximum size of an admin request with certificates.
pub const ADMIN_CERTIFICATES_SIZE: NamedLimit = NamedLimit::new(
    "admin-certificates-size",
    1 << 20,
    "bytes",
    "pass fewer certificates or services",
);

/// Maximum size of one catalog record. Each change rewrites the whole record.
pub const RECORD_SIZE: NamedLimit = NamedLimit::new("record-size", 4 << 20, "bytes", "shorten its lists");
/// Maximum size of one Raft command. Leaves room for framing within the 16 MiB limit of gRPC messages and log entries.
pub const COMMAND_SIZE: NamedLimit =
    NamedLimit::new("command-size", 15 << 20, "bytes", "make the change in several parts");

/// Largest object that version 0.2.0 can decode.
pub const UPGRADE_OBJECT_SIZE: NamedLimit = NamedLimit::new("upgrade-object-size", 64 << 10, "bytes", FINISH_UPGRADE);
/// Largest record that versions before 0.3.0 can store.
pub const UPGRADE_RECORD_SIZE: NamedLimit = NamedLimit::new("upgrade-record-size", 128 << 10, "bytes", FINISH_UPGRADE);
/// Largest command that version 0.2.0 accepts.
pub const UPGRADE_COMMAND_SIZE: NamedLimit = NamedLimit::new("upgrade-command-size", 1 << 20, "bytes", FINISH_UPGRADE);
/// Maximum ports per service below feature level 9.
pub const UPGRADE_SERVICE_PORTS: NamedLimit = NamedLimit::new(
    "upgrade-service-ports",
    LEGACY_PORTS_MAX,
    "ports",
    "finish the upgrade of the region's registry nodes first",
);

/// An upper limit on a size or a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedLimit {
    /// The limit's name on the reference page.
    pub name: &'static str,
    /// The largest value that is allowed.
    pub max: usize,
    unit: &'static str,
    fix: &'static str,
}

impl NamedLimit {
    const fn new(name: &'static str, max: usize, unit: &'static str, fix: &'static str) -> Self {
        Self { name, max, unit, fix }
    }

    /// Fails if `found` is over the limit.
    pub fn check(self, found: usize) -> Result<(), LimitError> {
        let Self { name, max, unit, fix } = self;
        if found <= max {
            return Ok(());
        }
        Err(LimitError {
            name,
            found,
            max,
            unit,
            fix,
        })
    }

    /// Like [`Self::check`] for a value that changes. A value already over the limit may stay the same or shrink.
    pub fn check_growth(self, before: usize, after: usize) -> Result<(), LimitError> {
        if after <= before { Ok(()) } else { self.check(after) }
    }
}

/// Input is over a limit.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{found} {unit} is over the limit `{name}` of {max}; {fix}")]
pub struct LimitError {
    /// The limit's name on the reference page.
    pub name: &'static str,
    /// The size of the input.
    pub found: usize,
    pub max: usize,
    /// What is counted, in the plural.
    pub unit: &'static str,
    /// What the user can do.
    pub fix: &'static str,
}

/// Checks the size of one object, as compact JSON.
pub fn check_object_size(bytes: usize) -> Result<(), LimitError> {
    OBJECT_SIZE.check(bytes)
}

/// Checks the number and the total size of the objects of one `isthmus apply`.
pub fn check_apply_size(objects: usize, bytes: usize) -> Result<(), LimitError> {
    APPLY_OBJECTS.check(objects)?;
    APPLY_SIZE.check(bytes)
}

#[cfg(test)]
mod tests;
