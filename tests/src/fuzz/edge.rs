//! Fuzz targets for what enters and leaves the mesh: the PROXY protocol, gRPC-Web, trace headers and egress tunnels.

use proxy::fuzz::{
    egress_request_round_trips, egress_response_opens_tunnel, grpc_web_body, proxy_header_length,
    trace_context_round_trips,
};

/// An accepted header does not depend on the data after it, and each part of it is incomplete, not an error.
pub fn fuzz_proxy_protocol(data: &[u8]) {
    let Some(length) = proxy_header_length(data) else {
        return;
    };
    assert_eq!(proxy_header_length(&data[..length]), Some(length));
    for cut in 0..length {
        assert_eq!(proxy_header_length(&data[..cut]), Some(0), "cut at {cut}");
    }
}

/// The first line is the content type, and the rest is the body.
fn decode_grpc_web(data: &[u8], chunk_bytes: usize) -> Option<Vec<u8>> {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    grpc_web_body(parts.next()?, parts.next()?, chunk_bytes)
}

/// The decoded body does not depend on where the input is split.
pub fn fuzz_grpc_web(data: &[u8]) {
    let whole = decode_grpc_web(data, usize::MAX);
    for chunk_bytes in [1, 3, 7] {
        assert_eq!(decode_grpc_web(data, chunk_bytes), whole, "chunks of {chunk_bytes}");
    }
}

/// An accepted trace context reaches the next hop.
pub fn fuzz_trace_context(data: &[u8]) {
    assert_ne!(trace_context_round_trips(data), Some(false));
}

/// An accepted request round-trips, and only the status 200 opens a tunnel.
pub fn fuzz_egress_connect(data: &[u8]) {
    assert_ne!(egress_request_round_trips(data), Some(false));
    assert!(!egress_response_opens_tunnel(data) || data.trim_ascii_start()[8..].starts_with(b" 200"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::build_seed_inputs;

    #[test]
    fn seeds_are_accepted() {
        for seed in build_seed_inputs("proxy_protocol") {
            assert_eq!(proxy_header_length(&seed), Some(seed.len() - "GET".len()));
        }
        for seed in build_seed_inputs("grpc_web") {
            assert_eq!(decode_grpc_web(&seed, 1).unwrap(), b"abcdef");
        }
        for seed in build_seed_inputs("trace_context") {
            assert_eq!(trace_context_round_trips(&seed), Some(true));
        }
        for seed in build_seed_inputs("egress_connect") {
            assert!(egress_request_round_trips(&seed).is_some() || egress_response_opens_tunnel(&seed));
        }
    }
}
