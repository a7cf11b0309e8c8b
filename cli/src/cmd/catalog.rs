//! Commands for a region's services, peers and tenants.

pub(crate) mod exports;
pub(crate) mod peer;
pub(crate) mod rollout;
pub(crate) mod services;
pub(crate) mod tenants;
