//! The JWT messages of the SPIFFE Workload API. Deterministic, no I/O.

use std::collections::BTreeMap;

use prost::Message;
use serde_json::Value;

#[derive(Message)]
pub(super) struct JwtSvidRequest {
    #[prost(string, repeated, tag = "1")]
    pub(super) audience: Vec<String>,
    #[prost(string, tag = "2")]
    pub(super) spiffe_id: String,
}

#[derive(Message)]
pub(super) struct JwtSvidResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) svids: Vec<JwtSvid>,
}

#[derive(Message)]
pub(super) struct JwtSvid {
    #[prost(string, tag = "1")]
    pub(super) spiffe_id: String,
    #[prost(string, tag = "2")]
    pub(super) svid: String,
}

#[derive(Message)]
pub(super) struct JwtBundlesResponse {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(super) bundles: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct ValidateRequest {
    #[prost(string, tag = "1")]
    pub(super) audience: String,
    #[prost(string, tag = "2")]
    pub(super) svid: String,
}

#[derive(Message)]
pub(super) struct ValidateResponse {
    #[prost(string, tag = "1")]
    pub(super) spiffe_id: String,
    #[prost(message, optional, tag = "2")]
    pub(super) claims: Option<ClaimMap>,
}

/// `google.protobuf.Struct`.
#[derive(Message)]
pub(super) struct ClaimMap {
    #[prost(btree_map = "string, message", tag = "1")]
    pub(super) fields: BTreeMap<String, ClaimValue>,
}

/// `google.protobuf.Value`, with the types that the registry puts into tokens.
#[derive(Message, PartialEq)]
pub(super) struct ClaimValue {
    #[prost(double, optional, tag = "2")]
    number: Option<f64>,
    #[prost(string, optional, tag = "3")]
    text: Option<String>,
    #[prost(message, optional, tag = "6")]
    list: Option<ClaimList>,
}

#[derive(Message, PartialEq)]
struct ClaimList {
    #[prost(message, repeated, tag = "1")]
    values: Vec<ClaimValue>,
}

impl ClaimValue {
    pub(super) fn from_json(value: &Value) -> Self {
        Self {
            number: value.as_f64(),
            text: value.as_str().map(str::to_owned),
            list: value.as_array().map(|items| ClaimList {
                values: items.iter().map(Self::from_json).collect(),
            }),
        }
    }
}
