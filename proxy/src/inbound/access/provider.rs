//! Client for external authorization providers such as Open Policy Agent. Keeps one connection per gRPC provider and
//! a pool for OPA, and opens one per check for HTTP. A timeout denies the request unless the provider fails open.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Response};
use http_body_util::Full;
use hyper::{
    body::Incoming,
    client::conn::{http1, http2::SendRequest},
};
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh::{
    net::{
        dial::DialError,
        service_dialer::{ByteStream, ClientProtocol, ServiceDialer},
    },
    rules::access::{ExtAuthzOptions, ExtAuthzProtocol, ExtAuthzProvider},
    runtime::{ExitPolicy, HyperExecutor, TaskSupervisor},
};
use parking_lot::Mutex;
use thiserror::Error;

use super::check::{CheckError, CheckedRequest, ExtAuthzDecision, RESPONSE_BYTES_MAX, read_check_response};
use crate::client;

/// HTTP/2 keepalive interval and timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Idle connections to OPA are closed this often, so that checks follow DNS and reach new replicas.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_CONNECTIONS_MAX: usize = 128;

/// Why a provider returned no decision.
#[derive(Debug, Error)]
pub(super) enum ExtAuthzError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("HTTP failed: {0}")]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error("timed out")]
    TimedOut,
}

impl ExtAuthzError {
    pub(super) fn may_fail_open(&self) -> bool {
        !matches!(self, Self::Check(CheckError::OpaResponse(_)))
    }
}

type ExtAuthzSender = SendRequest<Full<Bytes>>;
/// Holds one provider's connection. Locked while it is cloned or established.
type CachedExtAuthzConnection = Arc<tokio::sync::Mutex<Option<ExtAuthzSender>>>;
type OpaSender = http1::SendRequest<Full<Bytes>>;
/// With their addresses. `None` while no sweep is scheduled.
type IdleOpaConnections = Option<Vec<(Box<str>, OpaSender)>>;

/// Connections to external authorization providers, by address.
pub(super) struct ExtAuthzClient {
    pub(super) dialer: ServiceDialer,
    tasks: TaskSupervisor,
    connections: Mutex<HashMap<Box<str>, CachedExtAuthzConnection>>,
    idle: Arc<Mutex<IdleOpaConnections>>,
}

impl ExtAuthzClient {
    pub(super) fn new(dialer: ServiceDialer, tasks: TaskSupervisor) -> Self {
        Self {
            dialer,
            tasks,
            connections: Mutex::default(),
            idle: Arc::default(),
        }
    }

    /// Sends a check request, within the provider's timeout.
    pub(super) async fn check(
        &self,
        provider: &ExtAuthzProvider,
        request: &CheckedRequest<'_>,
    ) -> Result<ExtAuthzDecision, ExtAuthzError> {
        let options = &provider.options;
        let result = tokio::time::timeout(provider.timeout, async {
            let check = request.build_check(options, &provider.address)?.map(Full::new);
            if options.is_opa() {
                return self.ask_opa(provider, client::with_origin_form(check)).await;
            }
            let read = |response| read_response(options, response);
            if options.protocol == ExtAuthzProtocol::Http {
                return client::send_http1(self.dial(provider).await?, client::with_origin_form(check), read).await;
            }
            let send =
                |check| async move { read(self.get_or_connect(provider).await?.send_request(check).await?).await };
            match send(check.clone()).await {
                // The connection may have been closing; retry once on a new one.
                Err(ExtAuthzError::Http(_)) => send(check).await,
                result => result,
            }
        });
        result.await.unwrap_or(Err(ExtAuthzError::TimedOut))
    }

    /// A connection per check would use up the local ports, which `failOpen` turns into unchecked requests.
    async fn ask_opa(
        &self,
        provider: &ExtAuthzProvider,
        check: Request<Full<Bytes>>,
    ) -> Result<ExtAuthzDecision, ExtAuthzError> {
        if let Some(sender) = self.take_idle(&provider.address) {
            let result = self.send_to_opa(provider, sender, check.clone()).await;
            // OPA may have closed the idle connection.
            if !matches!(result, Err(ExtAuthzError::Http(_))) {
                return result;
            }
        }
        let stream = self.dial(provider).await?;
        let (sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
        // Connection errors surface through the requests.
        self.tasks
            .spawn("provider-connection", ExitPolicy::Ignore, connection.map(drop));
        self.send_to_opa(provider, sender, check).await
    }

    async fn send_to_opa(
        &self,
        provider: &ExtAuthzProvider,
        mut sender: OpaSender,
        check: Request<Full<Bytes>>,
    ) -> Result<ExtAuthzDecision, ExtAuthzError> {
        sender.ready().await?;
        let response = sender.send_request(check).await?;
        let decision = read_response(&provider.options, response).await;
        self.keep_idle(&provider.address, sender);
        decision
    }

    fn take_idle(&self, address: &str) -> Option<OpaSender> {
        let mut idle = self.idle.lock();
        let idle = idle.as_mut()?;
        let at = idle.iter().rposition(|it| &*it.0 == address)?;
        Some(idle.remove(at).1)
    }

    fn keep_idle(&self, address: &str, sender: OpaSender) {
        let mut idle = self.idle.lock();
        let needs_sweep = idle.is_none();
        let senders = idle.get_or_insert_default();
        if senders.len() < IDLE_CONNECTIONS_MAX {
            senders.push((address.into(), sender));
        }
        drop(idle);
        if needs_sweep {
            let (idle, stop) = (Arc::clone(&self.idle), self.tasks.shutdown().clone());
            self.tasks.spawn("provider-sweep", ExitPolicy::Ignore, async move {
                stop.run_until_triggered(tokio::time::sleep(IDLE_SWEEP_INTERVAL)).await;
                *idle.lock() = None;
            });
        }
    }

    async fn dial(&self, provider: &ExtAuthzProvider) -> Result<Box<dyn ByteStream>, DialError> {
        let address = &provider.address;
        self.dialer.dial(address, ClientProtocol::Http, provider.timeout).await
    }

    async fn get_or_connect(&self, provider: &ExtAuthzProvider) -> Result<ExtAuthzSender, ExtAuthzError> {
        let slot = Arc::clone(self.connections.lock().entry(provider.address.clone()).or_default());
        // Hold the lock while connecting, so that concurrent requests share one connection.
        let mut slot = slot.lock().await;
        if let Some(sender) = slot.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let stream = self.dial(provider).await?;
        // Keepalive detects a provider that disappeared without closing the connection.
        let handshake = hyper::client::conn::http2::Builder::new(HyperExecutor("provider-call", self.tasks.clone()))
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_INTERVAL)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await?;
        self.tasks.spawn("provider-connection", ExitPolicy::Ignore, async move {
            // Connection errors surface through the requests.
            let _ = connection.await;
        });
        *slot = Some(sender.clone());
        Ok(sender)
    }
}

async fn read_response(
    options: &ExtAuthzOptions,
    response: Response<Incoming>,
) -> Result<ExtAuthzDecision, ExtAuthzError> {
    let (head, body) = response.into_parts();
    let is_http1 = options.protocol == ExtAuthzProtocol::Http || options.is_opa();
    let body = client::read_limited_body(body, RESPONSE_BYTES_MAX).await;
    // Without a body, HTTP decides by the status and OPA denies. An error here would let `failOpen` allow a denial.
    let body = body.or_else(|| is_http1.then(Default::default));
    let body = body.ok_or(CheckError::InvalidResponse)?;
    let trailers = body.trailers().cloned().unwrap_or_default();
    Ok(read_check_response(options, &head, &body.to_bytes(), &trailers)?)
}
