//! What the nodes of a region share without the Raft log: quota usage, and what proxies report about endpoints. A replica
//! holds it in memory, and the proxies' next reports rebuild it after a restart.

pub(crate) mod diversions;
pub(crate) mod ejections;
pub(crate) mod outcomes;
pub mod quota;
