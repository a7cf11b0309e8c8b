//! Traffic to hosts outside the mesh. Requests, tunnels and whole connections are all routed by `route_external_host`,
//! whether they came through `http_proxy`, an upstream's listener or capture.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::uri::Authority;
use mesh::{
    input::format_host_port,
    model::Protocol,
    route::{ExternalRoute, RouteDecision, RouteTable},
    runtime::clock,
};
use tokio::{io::AsyncRead, time::timeout};

use super::{
    connect::{self, EgressState},
    connection::{DirectConnection, HttpOrRelayMode},
    passthrough::PassthroughPeer,
};
use crate::{
    http::{call::ProxyRequest, http1::Http1Reader},
    outbound::{
        inspector::{DETECT_TIMEOUT, DetectedProtocol, detect_protocol},
        local_reply::OutboundError,
        routing::request_target,
    },
};

/// A client that is silent for this long may be waiting for its server to speak first, as in SMTP and MySQL.
const SERVER_FIRST_DELAY: Duration = Duration::from_millis(100);

/// The name or address that the application dialed, and the port.
pub(crate) type DialedHost<'a> = (&'a str, u16);

/// Routes traffic to an external host by applying Sidecars, EgressPolicies, ServiceEntries and DestinationRules.
/// `claimed` is the SNI or Host header. Also returns the `host:port` to show in errors.
pub(crate) fn route_external_host(
    egress: &EgressState,
    (host, port): DialedHost<'_>,
    claimed: Option<&str>,
) -> (String, Result<ExternalRoute, OutboundError>) {
    let (view, claimed) = (egress.shared.views.load(), accept_claim(egress, host, claimed));
    let target = format_host_port(claimed.unwrap_or(host).trim_matches(['[', ']']), port);
    if !egress.shared.may_be_external(host, &view) {
        let refusal = OutboundError::UnknownService(format!("{target} has no workloads, and no rule for this traffic"));
        return (target, Err(refusal));
    }
    let rules = egress.rules(&view);
    let route = rules.route(host, claimed, port, clock::wall());
    let route = route.map_err(|by| OutboundError::egress_denied(&target, by));
    (target, route)
}

/// Returns the SNI or Host header if it says which external host a dialed address stands for.
fn accept_claim<'a>(egress: &EgressState, dialed: &str, claimed: Option<&'a str>) -> Option<&'a str> {
    let view = egress.shared.views.load();
    let is_outside = |name: &&str| egress.shared.may_be_external(name, &view) || egress.rules(&view).has_tls_rule(name);
    claimed.filter(|_| dialed.parse::<IpAddr>().is_ok()).filter(is_outside)
}

pub(crate) fn find_host_table(
    egress: &EgressState,
    (host, port): DialedHost<'_>,
    claimed: Option<&str>,
    protocol: Protocol,
) -> Arc<RouteTable> {
    egress.route_table(accept_claim(egress, host, claimed).unwrap_or(host), port, protocol)
}

/// Routes one HTTP request to a host outside the mesh, and returns the peer to forward it to.
pub(crate) fn route_external_request(
    egress: &EgressState,
    dialed: DialedHost<'_>,
    authority: &Authority,
    call: &ProxyRequest,
) -> Result<PassthroughPeer<'static>, OutboundError> {
    let (target, route) = route_external_host(egress, dialed, Some(authority.host()));
    let route = route?;
    let rules = egress.rules(&egress.shared.views.load());
    let attributes = request_target::request_attributes(&call.head, authority.host());
    Ok(PassthroughPeer::External {
        rule: rules.match_rule(&route, &attributes).cloned(),
        backend: None,
        target,
        route,
    })
}

/// Decides how to serve a whole connection. Waits for the client's first bytes only where they can change the result.
pub(crate) async fn select_external_proxy_mode(
    egress: &EgressState,
    (host, port): DialedHost<'_>,
    reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>,
) -> Result<HttpOrRelayMode, OutboundError> {
    let [http, tcp] = [Protocol::Http, Protocol::Tcp].map(|it| egress.route_table(host, port, it));
    if !http.has_rules()
        && !tcp.needs_sni()
        && let RouteDecision::Rule(entry, _) = tcp.decide_connection(None)
    {
        return Ok(HttpOrRelayMode::Rule(Box::new(entry.clone())));
    }
    let (target, unnamed) = route_external_host(egress, (host, port), None);
    if matches!(unnamed, Err(OutboundError::UnknownService(_))) && !tcp.has_rules() {
        return Ok(HttpOrRelayMode::Http);
    }
    let has_routes = http.has_rules() || tcp.has_rules();
    let name_matters =
        host.parse::<IpAddr>().is_ok() && egress.rules(&egress.shared.views.load()).depends_on_server_name(port);
    let mut early = None;
    match &unnamed {
        Ok(route) if !name_matters && !has_routes && !route.depends_on_protocol() => {
            let connection = connect::connect_external_host(egress, &target, route).await?;
            return Ok(HttpOrRelayMode::Relay(connection));
        }
        Ok(route) => match wait_for_first_bytes(egress, &target, route, reader).await? {
            FirstSendingPeer::Server(connection) => return Ok(HttpOrRelayMode::Relay(connection)),
            FirstSendingPeer::Client(connection) => early = connection,
        },
        // The address is denied, but the SNI or `Host` may still be allowed.
        Err(_) => {}
    }
    let idle = egress.shared.settings.load().tunnel_idle;
    let sniffed = detect_protocol(reader, idle).await;
    let (target, named) = route_external_host(egress, (host, port), sniffed.host());
    // Parse requests only where a rule needs them: relaying bytes preserves the client's single connection to the
    // server.
    let has_rules = has_routes || unnamed.is_err() || !named.as_ref().is_ok_and(|route| !route.depends_on_protocol());
    // HTTP/2 clients may wait for the server's settings before they name a host.
    if sniffed == DetectedProtocol::Http2 || matches!(sniffed, DetectedProtocol::Http1(_)) && has_rules {
        return Ok(HttpOrRelayMode::Http);
    }
    if let RouteDecision::Rule(entry, _) =
        find_host_table(egress, (host, port), sniffed.host(), Protocol::Tcp).decide_connection(sniffed.host())
    {
        return Ok(HttpOrRelayMode::Rule(Box::new(entry.clone())));
    }
    let mut route = named?;
    if matches!(sniffed, DetectedProtocol::Tls(_)) {
        // The application encrypts this connection itself.
        route.tls = None;
    }
    let connection = match early.filter(|_| unnamed.as_ref() == Ok(&route)) {
        Some(connection) => connection,
        None => connect::connect_external_host(egress, &target, &route).await?,
    };
    Ok(HttpOrRelayMode::Relay(connection))
}

/// Which side of a connection sent the first bytes.
enum FirstSendingPeer {
    /// The client sent first. Holds the still unused upstream connection, if one was opened while waiting.
    Client(Option<DirectConnection>),
    Server(DirectConnection),
}

/// Connects upstream for a client that has sent nothing yet, and waits to see which side sends first. A timeout never
/// falls back to relaying bytes, or a client could escape the rules for its host by sending its request late.
async fn wait_for_first_bytes(
    egress: &EgressState,
    target: &str,
    route: &ExternalRoute,
    reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>,
) -> Result<FirstSendingPeer, OutboundError> {
    let connect = async {
        tokio::time::sleep(SERVER_FIRST_DELAY).await;
        connect::connect_external_host(egress, target, route).await
    };
    let connected = tokio::select! {
        biased; // the client's bytes decide the route
        _ = reader.read_more() => return Ok(FirstSendingPeer::Client(None)),
        connected = connect => connected,
    };
    let mut connection = match connected {
        Ok(connection) => connection,
        // Connecting to the dialed address failed, but the client may still name a reachable host in its SNI or `Host`,
        // so wait briefly.
        Err(refusal) => {
            let spoke = timeout(DETECT_TIMEOUT, reader.read_more()).await;
            return spoke.map(|_| FirstSendingPeer::Client(None)).map_err(|_| refusal);
        }
    };
    let idle = egress.shared.settings.load().tunnel_idle;
    let server_spoke = tokio::select! {
        biased; // the client's bytes decide the route
        _ = reader.read_more() => return Ok(FirstSendingPeer::Client(Some(connection))),
        spoke = timeout(idle, connection.wait_for_server_data()) => spoke == Ok(true),
    };
    if !server_spoke {
        let reason = "the connection ended before either side sent data";
        return Err(OutboundError::external_failed(target, reason.to_owned()));
    }
    Ok(FirstSendingPeer::Server(connection))
}
