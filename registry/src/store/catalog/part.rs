//! The categories of exported records that two regions compare by separate digests. Deterministic, no I/O.

/// A category of exported records with its own digest. Overrides are excluded, because each region expires them by its
/// own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DigestCategory {
    Services,
    Endpoints,
    Gateways,
    Trust,
    Tenants,
    /// Proxy counts per tenant. Only release 0.1.0 compares them, but mismatches that it recorded may still name this
    /// category.
    ProxyCounts,
}

impl DigestCategory {
    /// The categories that this version compares.
    pub const ALL: [Self; 5] = [
        Self::Services,
        Self::Endpoints,
        Self::Gateways,
        Self::Trust,
        Self::Tenants,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Endpoints => "endpoints",
            Self::Gateways => "gateways",
            Self::Trust => "trust bundle",
            Self::Tenants => "tenants",
            Self::ProxyCounts => "proxy counts",
        }
    }

    /// The wire name, with a format version. Increment it when the hashed data changes; categories with different
    /// versions are not compared.
    #[must_use]
    pub fn tag(self) -> &'static str {
        match self {
            Self::Services => "services/1",
            Self::Endpoints => "endpoints/1",
            Self::Gateways => "gateways/1",
            Self::Trust => "trust/1",
            Self::Tenants => "tenants/1",
            Self::ProxyCounts => "proxies/1",
        }
    }
}
