//! A Sidecar's `ingress`. Nothing in it rejects the object, because earlier releases stored any value. TLS settings that
//! cannot be enforced close their port. Deterministic, no I/O.

use std::{net::IpAddr, ops::RangeInclusive};

use serde_json::Value;

use crate::{
    model::Protocol,
    rules::{SpecField, gateway::ClientCertificateMode},
};

/// The proxy's own listeners. Some of them trust whoever connects from loopback.
const PROXY_PORTS: RangeInclusive<u16> = 15000..=15099;

/// One entry of `ingress`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SidecarListener {
    pub port: u16,
    /// The protocol inside TLS.
    pub protocol: Protocol,
    /// The loopback address of `defaultEndpoint`; `None` for the workload's own.
    pub endpoint_address: Option<IpAddr>,
    pub endpoint_port: u16,
    /// An error closes the port.
    pub tls: Option<Result<SidecarTls, String>>,
}

/// The files and requirements with which a sidecar terminates TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SidecarTls {
    pub certificate_file: Box<str>,
    pub key_file: Box<str>,
    pub ca_file: Box<str>,
    pub client_certificates: Option<ClientCertificateMode>,
    pub subject_alt_names: Vec<Box<str>>,
    pub requires_tls13: bool,
}

pub(super) fn read_listeners(ingress: &SpecField<'_>) -> Vec<SidecarListener> {
    if ingress.peek().is_none_or(|list| list[0].is_null()) {
        ingress.warn_if_present("has no effect: it lists no listeners");
        return Vec::new();
    }
    ingress.mark_all_read();
    ingress.read_items(read_listener)
}

fn read_listener(field: &SpecField<'_>) -> Option<SidecarListener> {
    let written = field.raw()?;
    let number = &written["port"]["number"];
    let number = number.as_u64().or_else(|| number.as_str()?.parse().ok());
    let Some(port) = number.and_then(|it| u16::try_from(it).ok()) else {
        field.warn("has no effect; set port.number");
        return None;
    };
    field.warn_other_keys(&["port", "defaultEndpoint", "tls"], "has no effect");
    let endpoint = match written["defaultEndpoint"].as_str() {
        None | Some("") => Some((None, port)),
        Some(text) => parse_endpoint(text),
    };
    if endpoint.is_none() {
        field
            .get("defaultEndpoint")
            .warn("has no effect; write 127.0.0.1:PORT or 0.0.0.0:PORT, with a port of the application");
    }
    let tls = written.get("tls").map(parse_tls);
    if let Some(Err(error)) = &tls {
        field.get("tls").warn(format!("closes port {port}: {error}"));
    }
    let protocol = written["port"]["protocol"].as_str().unwrap_or_default();
    let protocol = match protocol.to_ascii_uppercase().as_str() {
        "HTTP" | "GRPC-WEB" => Protocol::Http,
        "HTTPS" if tls.is_some() => Protocol::Http,
        "HTTP2" => Protocol::Http2,
        "GRPC" => Protocol::Grpc,
        _ => Protocol::Tcp,
    };
    let (endpoint_address, endpoint_port) = endpoint.unwrap_or((None, port));
    Some(SidecarListener {
        port,
        protocol,
        endpoint_address,
        endpoint_port,
        tls,
    })
}

fn parse_endpoint(text: &str) -> Option<(Option<IpAddr>, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port
        .parse::<u16>()
        .ok()
        .filter(|port| *port > 0 && !PROXY_PORTS.contains(port))?;
    let address = match host {
        "0.0.0.0" | "[::]" => None,
        "" | "localhost" | "127.0.0.1" => Some(IpAddr::from([127_u8, 0, 0, 1])),
        "[::1]" => Some(IpAddr::V6(std::net::Ipv6Addr::LOCALHOST)),
        _ => return None,
    };
    Some((address, port))
}

fn parse_tls(written: &Value) -> Result<SidecarTls, String> {
    let client_certificates = match written["mode"].as_str() {
        Some("SIMPLE") => None,
        Some("MUTUAL") => Some(ClientCertificateMode::Required),
        _ => return Err("set mode to SIMPLE or MUTUAL".to_owned()),
    };
    let mut tls = SidecarTls {
        client_certificates,
        ..SidecarTls::default()
    };
    for (key, value) in written.as_object().into_iter().flatten() {
        match (key.as_str(), value.as_str()) {
            ("serverCertificate", Some(path)) => tls.certificate_file = path.into(),
            ("privateKey", Some(path)) => tls.key_file = path.into(),
            ("caCertificates", Some(path)) => tls.ca_file = path.into(),
            ("subjectAltNames", _) => {
                let names = serde_json::from_value::<Vec<Box<str>>>(value.clone());
                tls.subject_alt_names = names.map_err(|_| "write subjectAltNames as a list of names")?;
            }
            ("httpsRedirect", _) if value.as_bool() == Some(false) => {}
            ("minProtocolVersion", Some("TLSV1_3")) => tls.requires_tls13 = true,
            ("minProtocolVersion", Some("TLS_AUTO" | "TLSV1_0" | "TLSV1_1" | "TLSV1_2"))
            | ("maxProtocolVersion", Some("TLS_AUTO" | "TLSV1_3"))
            | ("mode", _) => {}
            _ => return Err(format!("{key:?} or its value is not supported; remove it")),
        }
    }
    if tls.certificate_file.is_empty() || tls.key_file.is_empty() {
        return Err("set serverCertificate and privateKey".to_owned());
    }
    if client_certificates.is_some() && tls.ca_file.is_empty() {
        return Err("set caCertificates".to_owned());
    }
    Ok(tls)
}
