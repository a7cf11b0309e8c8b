//! The gRPC and HTTP APIs of a node. Each call is first authorized by the caller's certificate, using the table in
//! `authz`. Handlers change the catalog only through Raft proposals.

mod admin;
mod application_certificate;
mod bundle_endpoint;
mod certificate;
mod certificate_service;
mod fields;
mod gate;
mod grant_receipt;
mod histories;
mod http;
mod join;
mod jwt_svid;
mod oidc;
pub(crate) mod peer_messages;
mod pod_address;
mod rate_limits;
mod register;
mod rejoin;
mod send_limit;
mod tenant_scope;
pub mod watch;

pub(crate) use admin::{AdminApi, AdminHandler, diagnose::DIAGNOSES_MAX, objects::expiry::expire_objects};
pub(crate) use application_certificate::ApplicationCertificateApi;
pub(crate) use bundle_endpoint::build_bundle_router;
pub(crate) use certificate::CertificateApi;
pub(crate) use gate::AdmissionInterceptor;
pub(crate) use histories::serve_histories;
pub(crate) use http::build_http_router;
pub(crate) use join::NodeJoinHandler;
pub(crate) use jwt_svid::JwtSvidApi;
pub(crate) use pod_address::PodAddressApi;
pub(crate) use rate_limits::serve_rate_limits;
pub(crate) use register::RegisterApi;

#[doc(hidden)]
pub use crate::compat::api::*;
