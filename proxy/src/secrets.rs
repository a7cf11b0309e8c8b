//! Reads and parses Secrets, for the listeners of an ingress and for TLS origination.

pub(crate) mod ca_history;
pub(crate) mod client_verifier;
pub(crate) mod credentials;
pub(crate) mod source;
mod x509_v1;
