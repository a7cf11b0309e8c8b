//! The edge of the mesh: an ingress is a workload without an application, which serves a Gateway's listeners and
//! forwards what its routes match through the outbound proxy. The decisions are in `mesh::edge`.
//!
//! A pod runs `isthmus ingress --kubernetes`, with these `--set=KEY=VALUE` arguments:
//!
//! * As for a sidecar: `region`, `cluster`, `zone`, `registry`, `data_dir`, `identity.{pod_token_file, trust_domain,
//!   anchors}`, `workload.{pod, namespace, service_account, address, labels}`, `admin.ready="[::]:15021"` and
//!   `admin.metrics="[::]:15090"`. Nothing of `inbound`, `dns`, `service`, `upstream` or capture.
//! * `ingress.gateway="NAME"`, and any other key of [`EdgeConfig`]. The listeners' ports are opened as they are, unless
//!   `ingress.port_offset` is set.
//!
//! The readiness probe is `GET /ready` on `admin.ready`. `GET /healthz` there is for DNS or anycast in front: it also
//! fails while the region is evacuated. After SIGTERM both fail, and the ports stay open for `drain.delay`.

mod app;
mod backend_tls;
mod body;
mod body_memory;
mod certificates;
mod config;
mod connection;
mod filter;
mod forwarded;
pub(crate) mod grpc_web;
mod health;
mod listeners;
mod maintenance;
mod picker;
pub(crate) mod proxy_protocol;
mod public_endpoint;
mod request;
mod routes;
mod state;
mod tcp;
mod tls;

pub use app::{RunningIngress, start_ingress};
pub use certificates::{SecretData, SecretDirectory, SecretSource, SecretUpdates};
pub use config::{EdgeConfig, IngressConfig};
