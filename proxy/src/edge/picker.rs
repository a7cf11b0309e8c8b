//! Asks the endpoint picker of an InferencePool where a request goes. Its addresses only select among the pool's known
//! endpoints, and are never dialed as they are.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use http::{HeaderValue, StatusCode, header::CONTENT_LENGTH};
use mesh::{
    edge::{EdgeRule, PoolBackend},
    model::Protocol,
    route::RouteTarget,
    traffic::Reason,
};
use tracing::warn;

use super::{
    body::LimitedBody,
    filter::{EdgeError, EdgeFilter, call_provider},
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    inbound::access::{ConnectionAttributes, DenialResponse, ProcessorReply, build_process_call},
    outbound::{
        routing::{context::RequestContext, state::OutboundWorker},
        upstream::endpoint::RouteEndpoint,
    },
};

const DESTINATION: &str = "x-gateway-destination-endpoint";
/// Fits into one client's share of the memory for bodies.
const BODY_BYTES_MAX: u32 = 8 << 20;
/// Applies unless the rule has a timeout. A picker may queue requests while all servers are busy.
const PICKER_TIMEOUT: Duration = Duration::from_secs(10);
/// More than any request has attempts.
const ADDRESSES_MAX: usize = 16;

/// Draws the rule's backend. If that is a pool, applies the picker's changes and leaves its endpoints in `context`.
pub(super) async fn pick_endpoints(
    (filter, local): (&EdgeFilter, &OutboundWorker),
    rule: &EdgeRule,
    origin: ConnectionAttributes,
    call: &mut ProxyRequest,
    body: &mut LimitedBody<impl ReadBody>,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), EdgeError> {
    let Some((pool, target)) = rule.pick_pool(*context.backend_draw.insert(fastrand::f64())) else {
        return Ok(());
    };
    context.set_rule(&rule.entry);
    // Pickers return the headers that they get, so a client could otherwise choose its endpoint.
    call.head.headers.remove(DESTINATION);
    let data = filter.read_body(&origin, BODY_BYTES_MAX, call, body, respond).await?;
    let timeout = rule
        .entry
        .rule
        .timeout
        .filter(|it| !it.is_zero())
        .unwrap_or(PICKER_TIMEOUT);
    let result = Box::pin(ask_picker(local, pool, &origin, call, &data, timeout)).await;
    let error = match result {
        Ok(ProcessorReply {
            status: Some(status),
            headers,
            body: text,
            ..
        }) => {
            let text = String::from_utf8_lossy(&text.unwrap_or_default()).into_owned();
            return Err(DenialResponse::from_picker(status, headers, text).into());
        }
        Ok(mut reply) => {
            let header = reply.headers.remove(DESTINATION);
            let addresses = header.as_ref().and_then(|it| it.to_str().ok()).unwrap_or_default();
            context.attempts.picked = find_members(local, pool, target, addresses).await;
            if !context.attempts.picked.is_empty() {
                apply_reply(reply, call, body);
                return Ok(());
            }
            format!("{addresses:?} names no usable endpoint of the pool")
        }
        Err(error) => error,
    };
    filter.picker_failures.increment(1);
    if filter.picker_log.admit() {
        warn!(service = %target.service, %error, "endpoint picker failed");
    }
    if pool.spec.fails_open {
        return Ok(());
    }
    let text = "isthmus: the endpoint picker failed\n".to_owned();
    Err(DenialResponse::new(StatusCode::SERVICE_UNAVAILABLE, 14, Reason::ProviderDown, text).into())
}

async fn ask_picker(
    local: &OutboundWorker,
    pool: &PoolBackend,
    origin: &ConnectionAttributes,
    call: &ProxyRequest,
    body: &[u8],
    timeout: Duration,
) -> Result<ProcessorReply, String> {
    let picker = pool
        .picker
        .as_ref()
        .ok_or("the service port of endpointPickerRef is not found")?;
    let scheme = if origin.ingress.is_some_and(|it| it.is_https) {
        "https"
    } else {
        "http"
    };
    let request = build_process_call(&format!("{}:{}", picker.service, picker.port), scheme, &call.head, body);
    let request = request.ok_or("its name is not a valid host")?;
    // The picker returns the request, and escaping its JSON can turn one byte into six.
    let bytes_max = 6 * request.body().len() + (64 << 10);
    ProcessorReply::read(&call_provider(local, picker, Protocol::Grpc, request, bytes_max, timeout).await?)
}

/// Looks only in this cluster, since others may use the same addresses.
async fn find_members(
    local: &OutboundWorker,
    pool: &PoolBackend,
    target: &RouteTarget,
    addresses: &str,
) -> Box<[Arc<RouteEndpoint>]> {
    let (own, mut target, mut members) = (&local.shared.routes.builder, target.clone(), Vec::new());
    for text in addresses.split(',').take(ADDRESSES_MAX) {
        let address = text.trim().parse::<SocketAddr>().ok();
        let Some(address) = address.filter(|it| pool.spec.ports.contains(&it.port())) else {
            continue;
        };
        target.port = address.port();
        let Ok(slot) = local.find_backend_route(&target).await else {
            continue;
        };
        let route = slot.load();
        let member = route.balancer.all_endpoints().find(|it| {
            let endpoint = &it.upstream.endpoint;
            endpoint.fronted_address().unwrap_or(endpoint.address) == address.ip()
                && endpoint.cluster == own.cluster
                && endpoint.locality.region == own.locality.region
        });
        members.extend(member.cloned());
    }
    members.into()
}

fn apply_reply(reply: ProcessorReply, call: &mut ProxyRequest, body: &mut LimitedBody<impl ReadBody>) {
    let headers = &mut call.head.headers;
    for name in reply.removed {
        headers.remove(name);
    }
    for (name, value) in &reply.headers {
        // Of a repeated header, pickers return one value, which must not replace the others.
        if !headers.get_all(name).iter().any(|own| own == value) {
            headers.insert(name, value.clone());
        }
    }
    if let Some(data) = reply.body.filter(|_| call.upgrade.is_none()) {
        if let Some(length) = headers.get_mut(CONTENT_LENGTH) {
            *length = HeaderValue::from(data.len());
        }
        body.replace_buffered(data.into());
    }
}
