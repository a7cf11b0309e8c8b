//! Protobuf messages and gRPC services used between registries, gateways, proxies and operators.
//!
//! The code is generated from this crate's `.proto` files, whose comments are the reference. The parsed and validated
//! types are in `mesh::model`.
//!
//! Later releases add fields, variants and methods. Build messages with `..Default::default()`, and match with a `_`
//! arm. A method that a server leaves out returns `UNIMPLEMENTED`.

#[cfg(feature = "grpc")]
mod codec;
#[doc(hidden)]
pub mod release_0_1;
mod tenant_row;

/// Serializes an endpoint state as its lowercase name, or "unspecified" if this version does not know it.
fn endpoint_state<S: serde::Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let state = registry::v1::EndpointState::try_from(*state).unwrap_or_default();
    let name = state.as_str_name().trim_start_matches("ENDPOINT_STATE_");
    serializer.serialize_str(&name.to_ascii_lowercase())
}

/// Serializes an identifier as 16 hexadecimal digits, the format that logs use.
fn hex<S: serde::Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{number:016x}"))
}

/// Every method of every service, as `/package.Service/Method`.
pub const METHODS: &[&str] = include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// Registration, watches, certificates and the catalog's resource types.
pub mod registry {
    /// Version 1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/isthmus.registry.v1.rs"));

        /// Metadata key on the response to `PodAddresses.Resolve` without addresses: comma-separated CIDR blocks that
        /// contain all pods of the cluster.
        pub const POD_NETWORKS: &str = "isthmus-pod-networks";
    }
}

/// Federation between the registries of different regions.
pub mod federation {
    /// Version 1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/isthmus.federation.v1.rs"));
    }
}

/// Raft RPCs between the nodes of one region.
pub mod raft {
    /// Version 1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/isthmus.raft.v1.rs"));
    }
}

/// The admin API.
pub mod admin {
    /// Version 1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/isthmus.admin.v1.rs"));

        pub use crate::tenant_row::{TenantRow, TenantRowLayout};

        /// Metadata key on every response: the comma-separated API addresses (`host:port`) of all nodes in the region.
        pub const NODES: &str = "isthmus-nodes";
    }
}

/// A sample of every message and a re-encoding function, for the golden wire format tests.
#[doc(hidden)]
pub mod samples {
    fn again_as<M: prost::Message + Default + 'static>(bytes: &[u8]) -> Result<Vec<u8>, prost::DecodeError> {
        crate::release_0_1::decode(bytes::Bytes::copy_from_slice(bytes)).map(|message: M| message.encode_to_vec())
    }

    include!(concat!(env!("OUT_DIR"), "/samples.rs"));
}

#[cfg(all(test, feature = "grpc"))]
mod tests {
    use std::task::{Context, Poll, Waker};

    use crate::admin::v1::{SnapshotChunk, admin_server::Admin};

    struct OlderServer;

    impl Admin for OlderServer {
        type SaveSnapshotStream = tonic::Streaming<SnapshotChunk>;
    }

    #[test]
    fn method_that_a_server_leaves_out_is_unimplemented() {
        let mut call = OlderServer.list_trust_domains(tonic::Request::new(Default::default()));
        let response = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(response, Poll::Ready(Err(status)) if status.code() == tonic::Code::Unimplemented));
    }
}
