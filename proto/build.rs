//! Compiles the protobuf files in pure Rust: no protoc needed.

use std::{collections::BTreeSet, env, error::Error, fs, path::Path};

#[path = "build/default_methods.rs"]
mod default_methods;
#[path = "build/samples.rs"]
mod samples;

const FILES: [&str; 14] = [
    "isthmus/registry/v1/resource.proto",
    "isthmus/registry/v1/registry.proto",
    "isthmus/registry/v1/pod_address.proto",
    "isthmus/registry/v1/rate_limit.proto",
    "isthmus/registry/v1/jwt_svid.proto",
    "isthmus/federation/v1/drill_traffic.proto",
    "isthmus/federation/v1/what_if_query.proto",
    "isthmus/federation/v1/federation.proto",
    "isthmus/raft/v1/raft.proto",
    "isthmus/admin/v1/health.proto",
    "isthmus/admin/v1/revocation.proto",
    "isthmus/admin/v1/what_if.proto",
    "isthmus/admin/v1/drill.proto",
    "isthmus/admin/v1/admin.proto",
];

/// Derives `Serialize` for operator-facing messages with their protobuf field names, so that `isthmus --output json`
/// and the registry's HTTP API produce the same JSON.
fn configure_json(config: &mut tonic_prost_build::Config) {
    const SERIALIZED_MESSAGES: [&str; 13] = [
        "Service",
        "Port",
        "Endpoint",
        "DirectTarget",
        "Gateway",
        "Tenant",
        "Quota",
        "TenantShare",
        "Override",
        "Traffic",
        "Tap",
        "Sighting",
        "UnreadableObject",
    ];
    let derive = "#[derive(serde::Serialize)]";
    config.type_attribute(".isthmus.admin.v1", derive);
    config.field_attribute(".isthmus.admin.v1.SnapshotChunk.data", "#[serde(skip)]");
    config.field_attribute(".isthmus.admin.v1.AddOperatorRequest.csr", "#[serde(skip)]");
    // Always empty in the admin API.
    for field in [
        "Service.more_ports",
        "Service.more_peer_ports",
        "Endpoint.more_ports",
        "Endpoint.more_direct_ports",
    ] {
        config.field_attribute(format!(".isthmus.registry.v1.{field}"), "#[serde(skip)]");
    }
    // A random 64-bit number, which JSON parsers would round.
    let hex = "#[serde(serialize_with = \"crate::hex\")]";
    config.field_attribute(".isthmus.admin.v1.Position.incarnation", hex);
    for noun in SERIALIZED_MESSAGES {
        config.type_attribute(format!(".isthmus.registry.v1.{noun}"), derive);
    }
    for noun in ["Endpoint", "Gateway"] {
        let state = "#[serde(serialize_with = \"crate::endpoint_state\")]";
        config.field_attribute(format!(".isthmus.registry.v1.{noun}.state"), state);
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={}", Path::new(file).display());
    }
    println!("cargo:rerun-if-changed=build");
    let files = protox::compile(FILES, ["."])?;
    let mut methods = Vec::new();
    for file in &files.file {
        for service in &file.service {
            let name = format!("/{}.{}", file.package(), service.name());
            methods.extend(service.method.iter().map(|method| format!("{name}/{}", method.name())));
        }
    }
    let list = Path::new(&env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?).join("methods.rs");
    fs::write(list, format!("&{methods:?}"))?;
    let out_dir = env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?;
    fs::write(Path::new(&out_dir).join("samples.rs"), samples::write(&files))?;
    let mut config = tonic_prost_build::Config::new();
    // Use `Bytes`, so that payloads are zero-copy slices of the receive buffer.
    config.bytes(["."]);
    config.btree_map(["."]);
    config.extern_path(".isthmus.admin.v1.TenantRow", "crate::admin::v1::TenantRow");
    configure_json(&mut config);
    for message in ["ApplyChangeRequest", "ApplyChangeReply", "ApplySetChange"] {
        config.type_attribute(format!(".isthmus.admin.v1.{message}"), "#[doc(hidden)]");
    }
    let has_grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    let packages: BTreeSet<_> = files.file.iter().map(|file| file.package().to_owned()).collect();
    tonic_prost_build::configure()
        .build_client(has_grpc)
        .build_server(has_grpc)
        .codec_path("crate::codec::Codec")
        .compile_fds_with_config(files, config)?;
    for package in packages {
        let path = Path::new(&out_dir).join(format!("{package}.rs"));
        fs::write(&path, default_methods::add(&fs::read_to_string(&path)?))?;
    }
    Ok(())
}
