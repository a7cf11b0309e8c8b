//! Exchanges an admitted request with the application, over HTTP/1, HTTP/2 or an upgraded connection.

use std::{convert::Infallible, task::Poll};

use futures_util::TryFutureExt;
use http::{Method, StatusCode};
use mesh::{model::Protocol, rules::access::JwtClaims};

use super::{Delivery, InboundHandler, mark_if_run_twice};
use crate::{
    http::{
        body::{BodyError, BodyTransfer, EmptyBody, ReadBody, ResponseWriter},
        call::ProxyRequest,
        connection_auth::may_be_authenticated,
        exchange::{self, ExchangeError},
        http1,
        relay::end_relay,
    },
    inbound::delivery_error::{DeliveryError, unless_disconnected},
    telemetry::ObservedResponder,
};

/// A `stop` callback that never fires: request timeouts are enforced by the client's proxy.
fn poll_no_timeout<B>(_: &mut std::task::Context<'_>, _: &B, _: bool) -> Poll<Infallible> {
    Poll::Pending
}

impl InboundHandler {
    pub(super) async fn deliver(
        &self,
        call: &ProxyRequest,
        token: Option<&JwtClaims>,
        delivery: Delivery<'_>,
        body: impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> Result<(), DeliveryError> {
        match (call.upgrade.is_some(), self.application.protocol) {
            (true, Protocol::Http) => Box::pin(self.deliver_upgrade(call, token, delivery, body, respond)).await,
            (true, _) => {
                let text = "this application speaks HTTP/2, which has no protocol upgrades";
                Err(DeliveryError::NoUpgrade(StatusCode::NOT_IMPLEMENTED, text))
            }
            (false, Protocol::Http) => self.deliver_http1(call, delivery, body, respond).await,
            (false, _) => self.deliver_http2(call, delivery, body, respond).await,
        }
    }

    async fn deliver_http1(
        &self,
        call: &ProxyRequest,
        delivery: Delivery<'_>,
        mut body: impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> Result<(), DeliveryError> {
        let can_repeat = body.is_end_stream() && call.head.method.is_idempotent() && !delivery.is_retry;
        let mut turn = if self.application.gate.is_starved() {
            let turn = self.application.queue.wait(self.application.has_idle(!can_repeat));
            Box::pin(unless_disconnected(turn, &mut body, respond)).await?
        } else {
            self.application.queue.skip()
        };
        let pooled = self.application.take_idle(!can_repeat);
        let mut was_pooled = pooled.is_some();
        let mut connection = match pooled {
            Some(connection) => connection,
            None => self.application.connect_http1().await?,
        };
        loop {
            let (to, end_of_stream) = (&mut connection.writer, body.is_end_stream());
            let may_keep = to.write_request_head(&call.head, end_of_stream, None);
            let mut upload = BodyTransfer::for_body(&body);
            let mut response =
                http1::Http1ResponseFuture::new(&mut connection.reader, call.head.method == Method::HEAD);
            let result =
                exchange::await_response(&mut upload, &mut body, to, &mut response, respond, poll_no_timeout).await;
            let (mut head, mut response_body) = match result {
                Err(ExchangeError::Upstream(error @ (BodyError::Closed | BodyError::Io(_)))) => {
                    // An application can act on a request without reading its body.
                    respond.summary.unread_sends += u8::from(end_of_stream && connection.was_closed_unread(&error));
                    // If the application closed the idle connection just as it was reused, retry on a new one. If its
                    // own request has failed meanwhile, it has more likely crashed on that.
                    let telemetry = &self.local.shared.telemetry;
                    if !was_pooled || !can_repeat || telemetry.has_outbound_trouble_since(delivery.arrival) {
                        return Err(DeliveryError::NoResponse(error));
                    }
                    // If it accepts no new connection, this request may have crashed it.
                    let Ok(fresh) = Box::pin(self.application.connect_http1()).await else {
                        return Err(DeliveryError::NoResponse(error));
                    };
                    (connection, was_pooled, respond.summary.is_resent) = (fresh, false, true);
                    continue;
                }
                result => result?,
            };
            if head.status.is_informational() {
                let text = "the application switched protocols without an upgrade request";
                return Err(DeliveryError::NoUpgrade(StatusCode::BAD_GATEWAY, text));
            }
            turn.record_response();
            mark_if_run_twice(respond, &mut head);
            let keep_alive = response.keep_alive && may_keep && !may_be_authenticated(&call.head.headers, &head);
            let head = self.finalize_response(call, delivery, head);
            exchange::start_response(respond, &body, head, response_body.is_end_stream())
                .map_err(DeliveryError::from_unsent_response)?;
            let forwarded = exchange::forward_response(&mut upload, &mut body, to, &mut response_body, respond).await;
            if forwarded.is_ok() && keep_alive && response_body.is_end_stream() && upload.is_done() {
                self.application.return_connection(connection);
            }
            return Ok(forwarded?);
        }
    }

    async fn deliver_http2(
        &self,
        call: &ProxyRequest,
        delivery: Delivery<'_>,
        mut body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), DeliveryError> {
        let connect = || self.application.connect_http2().map_ok(|connection| (connection, ()));
        let on_queued = || self.local.shared.metrics.http2_queued.increment(1);
        let sent = self
            .application
            .http2
            .send(call, body.is_end_stream(), connect, on_queued);
        let (_lease, mut response, mut to) = sent.await?;
        let mut upload = BodyTransfer::for_body(&body);
        let (head, mut response_body) =
            exchange::await_response(&mut upload, &mut body, &mut to, &mut response, respond, poll_no_timeout).await?;
        let head = self.finalize_response(call, delivery, head);
        exchange::start_response(respond, &body, head, response_body.is_end_stream())
            .map_err(DeliveryError::from_unsent_response)?;
        exchange::forward_response(&mut upload, &mut body, &mut to, &mut response_body, respond).await?;
        Ok(())
    }

    /// Forwards an upgrade request on a dedicated connection and relays the tunnel.
    async fn deliver_upgrade(
        &self,
        call: &ProxyRequest,
        token: Option<&JwtClaims>,
        delivery: Delivery<'_>,
        mut body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), DeliveryError> {
        // Borrowed halves: dropping an owned one would send a FIN before the reset of a broken tunnel.
        let mut stream = self.application.dial().await?;
        let (read, write) = stream.split();
        let (mut reader, to) = (
            http1::Http1Reader::new(read),
            &mut http1::Http1Writer::for_socket(write),
        );
        to.write_request_head(&call.head, true, call.upgrade.as_ref());
        // Hold back the client's further bytes until the application accepts the upgrade.
        let (mut empty_body, mut upload) = (EmptyBody, BodyTransfer::Flushing);
        let mut response = http1::Http1ResponseFuture::new(&mut reader, false);
        let (head, mut upstream_body) = exchange::await_response(
            &mut upload,
            &mut empty_body,
            to,
            &mut response,
            respond,
            poll_no_timeout,
        )
        .await?;
        let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
        let head = self.finalize_response(call, delivery, head);
        let sent = respond.send_head(head, !switches && upstream_body.is_end_stream());
        sent.map_err(DeliveryError::from_unsent_response)?;
        if switches {
            to.start_tunnel();
            let shared = &self.local.shared;
            let idle = shared.settings.tunnel_idle;
            let ended = tokio::select! {
                done = exchange::relay_tunnel(&mut body, to, &mut upstream_body, respond, idle) => done.map_err(DeliveryError::from),
                // A tunnel carries no further requests, so reauthorize the upgrade request on every policy change.
                _ = shared.authorizer.wait_until_revoked(&self.origin, Some((&call.head, token))) => Err(DeliveryError::ResponseTruncated),
            };
            end_relay(to.socket(), ended.is_ok()).await;
            return ended;
        }
        exchange::forward_response(&mut upload, &mut empty_body, to, &mut upstream_body, respond).await?;
        Ok(())
    }
}
