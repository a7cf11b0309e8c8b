//! Background tasks that check a node and report on it. They act on the shared context; the API reads their results.

pub(crate) mod consistency;
pub(crate) mod foreign_bundles;
pub(crate) mod gauges;
pub(crate) mod legacy_gaps;
pub(crate) mod oidc_keys;
pub(crate) mod peer_traffic;
pub(crate) mod pod_watch;
pub(crate) mod quorum;
pub(crate) mod revocation_gaps;
pub(crate) mod saving;
pub(crate) mod workload_entries;
