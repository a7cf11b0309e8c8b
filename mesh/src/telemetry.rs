//! The access log and the export to collectors, which proxies and east-west gateways share.

mod access_log;
mod collector;
mod connection;
mod export;
pub mod json;
pub mod otlp;
mod spool;
mod zipkin;

pub use self::{
    access_log::{AccessLog, ConnectionLog, UNLOGGED},
    collector::{CollectorProtocol, EnvLookup, parse_headers, parse_key_values},
    connection::{ConnectionEnd, ConnectionRecord},
    export::{BatchExporter, TelemetrySignal},
    spool::TelemetryBuffer,
};
