//! Commands for identities, trust and access.

pub(crate) mod access;
pub(crate) mod accounts;
pub(crate) mod ca;
pub(crate) mod login;
pub(crate) mod operators;
pub(crate) mod revoke;
pub(crate) mod token;
pub(crate) mod trust_domains;
