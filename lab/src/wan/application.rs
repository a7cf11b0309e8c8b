//! The application behind the proxies: HTTP/1, gRPC or TCP echo, with a behavior that can change while it runs. Its health check
//! passes as long as it listens.

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Empty, Full, StreamBody, combinators::BoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use mesh::runtime::{ExitPolicy, HyperExecutor, TaskScope, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::{
    namespace::NetworkNamespace,
    topology::{Protocol, Replica},
};

/// The response header that names the replica.
pub(super) const REPLICA_HEADER: &str = "x-replica";
pub(super) const HEALTH_PATH: &str = "/healthz";
/// Requests for this path fail in every replica.
pub(super) const FAILING_PATH: &str = "/fail";
/// A gRPC message without fields.
pub(super) const EMPTY_GRPC_MESSAGE: &[u8] = &[0; 5];
const LONG_POLL: Duration = Duration::from_secs(8);

/// How an application treats requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Behavior {
    pub(super) delay_ms: u64,
    pub(super) error_share: f64,
    /// The status of an HTTP error.
    pub(super) http_status: u16,
    /// The status of a gRPC error.
    pub(super) grpc_status: u16,
    /// Requests wait until this is switched off.
    pub(super) hangs: bool,
    pub(super) long_poll_share: f64,
    /// Each request occupies a worker for the delay, in order of arrival, even if its client has left. `None` is no limit.
    pub(super) workers: Option<usize>,
}

impl Behavior {
    pub(super) const HEALTHY: Self = Self {
        delay_ms: 20,
        error_share: 0.0,
        http_status: 500,
        grpc_status: 14,
        hangs: false,
        long_poll_share: 0.0,
        workers: None,
    };
}

/// One replica's application.
pub(super) struct Application {
    /// The replica's name, which every response carries.
    name: Bytes,
    protocol: Protocol,
    tasks: TaskSupervisor,
    behavior: watch::Sender<Behavior>,
    /// Guards the state only.
    state: Mutex<ApplicationState>,
}

#[derive(Default)]
struct ApplicationState {
    /// The listener and its connections.
    scope: TaskScope,
    /// When each worker will have finished the requests that are queued for it.
    workers_free_at: Vec<Instant>,
    arrivals: Vec<Instant>,
}

impl Application {
    pub(super) fn new(replica: Replica, protocol: Protocol, behavior: Behavior, tasks: TaskSupervisor) -> Arc<Self> {
        Arc::new(Self {
            name: replica.to_string().into(),
            protocol,
            tasks,
            behavior: watch::Sender::new(behavior),
            state: Mutex::default(),
        })
    }

    pub(super) fn listen(self: &Arc<Self>, namespace: &NetworkNamespace, address: SocketAddr) -> io::Result<()> {
        let socket = namespace.tcp_socket()?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let scope = TaskScope::default();
        // The scope keeps a handle for `stop_listening`.
        drop(scope.spawn(Arc::clone(self).accept(socket.listen(4096)?)));
        self.state.lock().scope = scope;
        Ok(())
    }

    /// Closes the listener and all connections, as the end of a process does.
    pub(super) fn stop_listening(&self) {
        let scope = std::mem::take(&mut self.state.lock().scope);
        scope.abort_all();
    }

    pub(super) fn set_behavior(&self, behavior: Behavior) {
        self.behavior.send_replace(behavior);
    }

    /// When each request arrived, without health checks.
    pub(super) fn arrivals(&self) -> Vec<Instant> {
        self.state.lock().arrivals.clone()
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let connection = Arc::clone(&self).serve(stream);
                    self.tasks.spawn("wan-application", ExitPolicy::Ignore, connection);
                }
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Connection errors are ignored: clients leave at any time, and they record their own failures.
    async fn serve(self: Arc<Self>, stream: TcpStream) {
        let application = Arc::clone(&self);
        let service = service_fn(move |request: Request<Incoming>| Arc::clone(&application).respond(request));
        match self.protocol {
            Protocol::Http => {
                let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                let _ = connection.await;
            }
            Protocol::Grpc => {
                let executor = HyperExecutor("wan-application", self.tasks.clone());
                let connection = http2::Builder::new(executor).serve_connection(TokioIo::new(stream), service);
                let _ = connection.await;
            }
            Protocol::Tcp => {
                let _ = self.echo(stream).await;
            }
        }
    }

    /// Echoes each byte, preceded by the replica's name. An error closes the connection.
    async fn echo(&self, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let byte = stream.read_u8().await?;
            let behavior = self.process().await;
            if fastrand::f64() < behavior.error_share {
                return Ok(());
            }
            let mut reply = self.name.to_vec();
            reply.push(byte);
            stream.write_all(&reply).await?;
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> http::Result<Response<BoxBody<Bytes, Infallible>>> {
        let (head, body) = request.into_parts();
        let name = HeaderValue::from_maybe_shared(self.name.clone())?;
        let response = Response::builder().header(REPLICA_HEADER, name);
        if head.uri.path() == HEALTH_PATH {
            return response.body(BoxBody::new(Empty::new()));
        }
        // The content does not matter.
        let _ = body.collect().await;
        let behavior = self.process().await;
        let fails = head.uri.path() == FAILING_PATH || fastrand::f64() < behavior.error_share;
        if self.protocol == Protocol::Http {
            let response = response.status(if fails { behavior.http_status } else { 200 });
            return response.body(BoxBody::new(Full::new(Bytes::from_static(b"done\n"))));
        }
        let response = response.header("content-type", "application/grpc");
        if fails {
            let response = response.header("grpc-status", behavior.grpc_status.to_string());
            return response.body(BoxBody::new(Empty::new()));
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let frames: [Result<Frame<Bytes>, Infallible>; 2] = [
            Ok(Frame::data(Bytes::from_static(EMPTY_GRPC_MESSAGE))),
            Ok(Frame::trailers(trailers)),
        ];
        response.body(BoxBody::new(StreamBody::new(futures_util::stream::iter(frames))))
    }

    /// Counts a request, takes as long as the behavior says, and returns that behavior.
    async fn process(&self) -> Behavior {
        self.state.lock().arrivals.push(clock::now());
        let mut changes = self.behavior.subscribe();
        // The sender lives as long as `self`.
        let _ = changes.wait_for(|behavior| !behavior.hangs).await;
        let behavior = *self.behavior.borrow();
        sleep_until(self.finish_time(behavior)).await;
        behavior
    }

    fn finish_time(&self, behavior: Behavior) -> Instant {
        let (now, delay) = (clock::now(), Duration::from_millis(behavior.delay_ms));
        if fastrand::f64() < behavior.long_poll_share {
            return now + LONG_POLL;
        }
        let mut state = self.state.lock();
        state.workers_free_at.resize(behavior.workers.unwrap_or(0), now);
        match state.workers_free_at.iter_mut().min() {
            Some(free_at) => {
                *free_at = now.max(*free_at) + delay;
                *free_at
            }
            None => now + delay,
        }
    }
}
