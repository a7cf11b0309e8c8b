//! How endpoints enter the catalog: from proxies that register, and from sources that declare them.

pub(crate) mod direct;
pub mod ingest;
