//! Opaque TCP: CONNECT tunnels and connections to an upstream's listener. Each is load balanced once, when it opens,
//! and gets a dedicated TLS connection to its endpoint.

mod connector;
mod early_data;

use std::{future::poll_fn, sync::Arc};

use http::StatusCode;
use tracing::debug;

pub(crate) use self::connector::{TunnelConnector, probe_tunnel};
use super::{
    context::RequestContext,
    fallback::replace_if_down,
    route::OutboundRoute,
    state::{OutboundState, OutboundWorker},
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        exchange,
        http1::{BodyFraming, Http1Reader, Http1Writer},
        relay::{RelayStream, begin_relay, end_relay},
    },
    outbound::local_reply::OutboundRequestError,
};

/// Serves a CONNECT request to a TCP service. Responds once an endpoint's proxy is connected, so that the client can
/// send while the application's answer is on its way, then relays until the tunnel closes.
pub(crate) async fn serve_service_connect(
    local: &OutboundWorker,
    route: Arc<OutboundRoute>,
    mut client: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let route = replace_if_down(local, route).await;
    context.route = Some(Arc::clone(&route));
    let mut connector = TunnelConnector::new(&local.shared, &route, &mut context.attempts)?;
    let tunnel = connector.dial_next().await?;
    send_connect_response(respond)?;
    let flushed = poll_fn(|cx| respond.poll_flush(cx)).await;
    flushed.map_err(|_| OutboundRequestError::ClientDisconnected)?;
    let tunnel = connector.confirm_tunnel(tunnel, &mut client).await.map_err(|refusal| {
        // Counts the refusal, although the 200 has been sent.
        let (_, reason) = local.shared.build_local_reply(&refusal, false);
        OutboundRequestError::ResponseAborted(reason)
    })?;
    let mut tunnel = tunnel.ok_or(OutboundRequestError::ClientDisconnected)?;
    let record = connector.record_when_answered(&mut tunnel);
    let relay = Box::pin(relay_connect(&local.shared, tunnel.stream, client, respond));
    route.lifetimes.observe(relay, record).await
}

/// Responds 200 to a CONNECT and relays between the client and the connected upstream.
pub(crate) async fn accept_and_relay(
    shared: &OutboundState,
    upstream: impl RelayStream,
    client: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    send_connect_response(respond)?;
    relay_connect(shared, upstream, client, respond).await
}

fn send_connect_response(respond: &mut impl ResponseWriter) -> Result<(), OutboundRequestError> {
    let sent = respond.send_head(exchange::new_response_head(StatusCode::OK), false);
    sent.map_err(|_| OutboundRequestError::ClientDisconnected)
}

async fn relay_connect(
    shared: &OutboundState,
    mut upstream: impl RelayStream,
    mut client: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    begin_relay(upstream.socket());
    let ended = {
        let (read, write) = tokio::io::split(&mut upstream);
        let (mut read, mut upstream_out) = (Http1Reader::new(read), Http1Writer::new(write));
        upstream_out.start_tunnel();
        let mut upstream_in = read.body(BodyFraming::Close);
        let idle = shared.settings.load().tunnel_idle;
        exchange::relay_tunnel(&mut client, &mut upstream_out, &mut upstream_in, respond, idle).await
    };
    debug!(?ended, "tunnel ended");
    end_relay(upstream.socket(), ended.is_ok()).await;
    // If either side fails, abort the other too.
    ended.map_err(|_| OutboundRequestError::ClientDisconnected)
}
