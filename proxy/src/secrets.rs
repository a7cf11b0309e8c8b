//! Reads and parses Secrets, for the listeners of an ingress and for TLS origination.

pub(crate) mod ca_history;
pub(crate) mod credentials;
pub(crate) mod source;
