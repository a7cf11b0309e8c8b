//! Istio's Gateway. A server with a setting that cannot be enforced gets a warning and is not served.
//! Deterministic, no I/O.

use std::sync::Arc;

use crate::{
    model::{Namespace, ObjectId},
    rules::{
        ObjectMetadata, SpecField,
        gateway::{
            CertificateRef, ClientCertificateMode, IstioGatewaySpec, IstioServer, ListenerProtocol, NamespaceFilter,
        },
        matching::host::parse_host_pattern,
    },
};

const TLS_MODES: [&str; 6] = [
    "PASSTHROUGH",
    "SIMPLE",
    "MUTUAL",
    "OPTIONAL_MUTUAL",
    "AUTO_PASSTHROUGH",
    "ISTIO_MUTUAL",
];
const TLS_VERSIONS: [&str; 5] = ["TLS_AUTO", "TLSV1_0", "TLSV1_1", "TLSV1_2", "TLSV1_3"];
/// Settings that restrict clients or select certificates in ways that are not supported.
const UNSUPPORTED_TLS_FIELDS: [&str; 4] = [
    "caCrl",
    "tlsCertificates",
    "verifyCertificateHash",
    "verifyCertificateSpki",
];

pub(in crate::rules) fn read_istio_gateway(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> IstioGatewaySpec {
    let servers = spec.get("servers");
    if servers.items().is_empty() {
        servers.warn("is empty, so the Gateway opens no port");
    }
    IstioGatewaySpec {
        selector: spec.get("selector").labels(),
        servers: servers.read_items(|server| read_server(server, &metadata.namespace)),
    }
}

/// Warns that `field` keeps its server from being served.
fn skip_server<T>(server: &SpecField<'_>, field: &SpecField<'_>, cause: &str) -> Option<T> {
    field.warn(format!("{cause}, so this server is not served"));
    server.mark_all_read();
    None
}

fn read_server(server: &SpecField<'_>, own: &Namespace) -> Option<IstioServer> {
    server.skip_keys(&["name", "defaultEndpoint"]);
    let (port, tls, bind) = (server.get("port").required(), server.get("tls"), server.get("bind"));
    port.skip_keys(&["name", "targetPort"]);
    let hosts = server
        .get("hosts")
        .required()
        .read_items(|it| read_server_host(it, own));
    if bind
        .text()
        .is_some_and(|address| !matches!(address, "" | "0.0.0.0" | "::"))
    {
        return skip_server(
            server,
            &bind,
            "is not supported: the ingress binds all ports to one address",
        );
    }
    // After `bind`, because a server on a Unix socket has the port 0.
    let number = port.get("number").required().port();
    let Some(protocol) = read_protocol(server, &port.get("protocol").required(), &tls) else {
        tls.mark_all_read();
        return None;
    };
    let mut read = IstioServer {
        is_closed: false,
        port: number.unwrap_or_default(),
        protocol,
        hosts,
        redirects_to_https: tls.get("httpsRedirect").flag() && protocol == ListenerProtocol::Http,
        translates_grpc_web: port.get("protocol").text()?.eq_ignore_ascii_case("GRPC-WEB"),
        credential_names: Vec::new(),
        files: None,
        client_certificates: None,
        ca_file: None,
        ca_secret: None,
        uses_mesh_identity: false,
        subject_alt_names: Vec::new(),
        requires_tls13: false,
    };
    if protocol.terminates_tls() {
        read.is_closed = read_termination(server, &tls, &mut read).is_none();
    } else {
        let text = "has no effect, because this server does not terminate TLS";
        tls.warn_other_keys(&["mode", "httpsRedirect"], text);
        tls.mark_all_read();
    }
    Some(read)
}

fn read_server_host(field: &SpecField<'_>, own: &Namespace) -> Option<(NamespaceFilter, Arc<str>)> {
    let text = field.text()?;
    let (namespace, host) = text.split_once('/').unwrap_or(("*", text));
    let namespaces = match namespace {
        "*" => NamespaceFilter::All,
        "." => NamespaceFilter::Only(own.clone()),
        "~" => NamespaceFilter::None,
        name => NamespaceFilter::Only(field.ok_or_reject(Namespace::parse(name))?),
    };
    Some((namespaces, field.ok_or_reject(parse_host_pattern(host))?))
}

fn read_protocol(server: &SpecField<'_>, field: &SpecField<'_>, tls: &SpecField<'_>) -> Option<ListenerProtocol> {
    let written = tls.get("mode");
    let mode = written.one_of(&TLS_MODES)?;
    if mode == "AUTO_PASSTHROUGH" {
        return skip_server(server, &written, "is for east-west gateways, which need no Gateway");
    }
    let terminates = mode != "PASSTHROUGH";
    Some(match field.text()?.to_ascii_uppercase().as_str() {
        "HTTP" | "HTTP2" | "GRPC" | "GRPC-WEB" | "HTTPS" if terminates => ListenerProtocol::Https,
        "HTTP" | "HTTP2" | "GRPC" | "GRPC-WEB" => ListenerProtocol::Http,
        "TLS" | "TCP" | "MONGO" | "MYSQL" | "REDIS" if terminates => ListenerProtocol::TlsTerminate,
        "HTTPS" | "TLS" => ListenerProtocol::TlsPassthrough,
        "TCP" | "MONGO" | "MYSQL" | "REDIS" => ListenerProtocol::Tcp,
        _ => return skip_server(server, field, "is not HTTP, HTTP2, GRPC, GRPC-WEB, HTTPS, TLS or TCP"),
    })
}

fn read_termination(server: &SpecField<'_>, tls: &SpecField<'_>, read: &mut IstioServer) -> Option<()> {
    if let Some(field) = UNSUPPORTED_TLS_FIELDS.iter().find_map(|key| tls.get(key).present()) {
        return skip_server(server, &field, "is not supported");
    }
    let (least, most) = (tls.get("minProtocolVersion"), tls.get("maxProtocolVersion"));
    match most.one_of(&TLS_VERSIONS) {
        Some("TLSV1_0" | "TLSV1_1") => return skip_server(server, &most, "is below TLS 1.2"),
        Some("TLSV1_2") => most.warn("has no effect: TLS 1.3 is always offered"),
        _ => {}
    }
    match least.one_of(&TLS_VERSIONS) {
        Some("TLSV1_0" | "TLSV1_1") => least.warn("has no effect: clients need TLS 1.2 or later"),
        version => read.requires_tls13 = version == Some("TLSV1_3"),
    }
    let suites = tls.get("cipherSuites");
    suites.warn_if_present("has no effect: only AEAD suites with forward secrecy are offered");
    if tls.get("mode").text() == Some("ISTIO_MUTUAL") {
        let text = "has no effect with ISTIO_MUTUAL, which uses the mesh's certificates";
        tls.warn_keys(&["credentialName", "credentialNames", "caCertCredentialName"], text);
        tls.warn_keys(&["serverCertificate", "privateKey", "caCertificates"], text);
        (read.uses_mesh_identity, read.client_certificates) = (true, Some(ClientCertificateMode::Required));
    } else {
        read_certificates(server, tls, read)?;
    }
    read.subject_alt_names = tls.get("subjectAltNames").read_items(|it| it.text().map(Box::from));
    Some(())
}

fn read_certificates(server: &SpecField<'_>, tls: &SpecField<'_>, read: &mut IstioServer) -> Option<()> {
    let mut names = tls.get("credentialNames").items();
    names.extend(tls.get("credentialName").present());
    let path = |key| tls.get(key).text().map(Arc::<str>::from);
    let files = path("serverCertificate").zip(path("privateKey"));
    let ca_file = path("caCertificates");
    for name in &names {
        if ObjectId::check_name(name.text()?).is_err() {
            return skip_server(server, name, "is not the name of a Secret");
        }
        read.credential_names.push(name.text()?.into());
    }
    if let Some(name) = tls.get("caCertCredentialName").present() {
        if ObjectId::check_name(name.raw().and_then(|it| it.as_str()).unwrap_or_default()).is_err() {
            return skip_server(server, &name, "is not the name of a Secret");
        }
        if tls.get("mode").text() == Some("SIMPLE") {
            return skip_server(server, &name, "needs the mode MUTUAL or OPTIONAL_MUTUAL");
        }
        read.ca_secret = name.text().map(Box::from);
    }
    // As in Istio, a Secret takes precedence over files.
    if names.is_empty() {
        let Some((certificate, key)) = files else {
            return skip_server(
                server,
                tls,
                "has neither credentialName nor serverCertificate and privateKey",
            );
        };
        (read.files, read.ca_file) = (Some(CertificateRef::Files { certificate, key }), ca_file);
    } else {
        let text = "has no effect, because the Secret takes precedence";
        tls.warn_keys(&["serverCertificate", "privateKey", "caCertificates"], text);
    }
    read.client_certificates = match tls.get("mode").text() {
        Some("MUTUAL") => Some(ClientCertificateMode::Required),
        Some("OPTIONAL_MUTUAL") => Some(ClientCertificateMode::Optional),
        _ => None,
    };
    if read.client_certificates.is_some() && names.is_empty() && read.ca_file.is_none() && read.ca_secret.is_none() {
        return skip_server(server, tls, "has no caCertificates to verify clients with");
    }
    Some(())
}
