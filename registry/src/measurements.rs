//! What proxies report about their traffic, and what follows from it. None of it goes through the Raft log.

pub(crate) mod diversions;
pub(crate) mod ejections;
pub(crate) mod health;
pub(crate) mod observe;
pub(crate) mod outcomes;
pub mod quota;
