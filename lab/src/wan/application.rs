//! The application behind the proxies: HTTP/1, gRPC or TCP echo, with a behavior that can change while it runs. Its health check
//! passes as long as it listens.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, response};
use http_body_util::{BodyExt, Empty, Full, StreamBody, combinators::UnsyncBoxBody};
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
    behavior::{Behavior, Execution, FAILING_PATH, Hang, MAIN_PATH, REPORT_PATH, RESTART_TIME, Reply, Workers},
    client::{CALL_HEADER, EMPTY_GRPC_MESSAGE, LoadClient, REPLICA_HEADER},
    load::PlannedCall,
    namespace::NetworkNamespace,
    topology::{Protocol, Replica},
};

pub(super) const HEALTH_PATH: &str = "/healthz";

type ResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// How often each request has reached an application of `pay`. Guards the table only.
pub(super) type ExecutionCounts = Arc<Mutex<HashMap<u64, u8>>>;

/// One replica's application.
pub(super) struct Application {
    /// The replica's name, which every response carries.
    name: Bytes,
    protocol: Protocol,
    tasks: TaskSupervisor,
    behavior: watch::Sender<Behavior>,
    executions: ExecutionCounts,
    /// In a chain, the client with which it relays requests.
    next_hop: Option<LoadClient>,
    origin: Instant,
    /// Guards the state only.
    state: Mutex<ApplicationState>,
}

#[derive(Default)]
struct ApplicationState {
    /// The listener and its connections.
    scope: TaskScope,
    workers: Workers,
    arrivals: Vec<Instant>,
    crashed_at: Option<Instant>,
}

impl Application {
    pub(super) fn new(
        replica: Replica,
        protocol: Protocol,
        behavior: Behavior,
        executions: ExecutionCounts,
        next_hop: Option<LoadClient>,
        tasks: TaskSupervisor,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: replica.to_string().into(),
            protocol,
            tasks,
            behavior: watch::Sender::new(behavior),
            executions,
            next_hop,
            origin: clock::now(),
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
        self.state.lock().crashed_at = None;
        let scope = std::mem::take(&mut self.state.lock().scope);
        scope.abort_all();
    }

    fn crash(&self) {
        self.stop_listening();
        let mut state = self.state.lock();
        (state.workers, state.crashed_at) = (Workers::default(), Some(clock::now()));
    }

    /// Returns `true` once, when it is time to listen again after a crash.
    pub(super) fn take_restart(&self) -> bool {
        let crashed_at = &mut self.state.lock().crashed_at;
        crashed_at.take_if(|at| at.elapsed() >= RESTART_TIME).is_some()
    }

    pub(super) fn behavior(&self) -> Behavior {
        *self.behavior.borrow()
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
            if self.process(fastrand::u64(..), MAIN_PATH).await != Reply::Success {
                return Ok(());
            }
            let mut reply = self.name.to_vec();
            reply.push(byte);
            stream.write_all(&reply).await?;
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> http::Result<Response<ResponseBody>> {
        let (head, body) = request.into_parts();
        let response = |name| Response::builder().header(REPLICA_HEADER, name);
        let own_name = HeaderValue::from_maybe_shared(self.name.clone())?;
        if head.uri.path() == HEALTH_PATH {
            return response(own_name).body(empty_body());
        }
        // The content does not matter.
        let _ = body.collect().await;
        let id = head
            .headers
            .get(CALL_HEADER)
            .and_then(|id| id.to_str().ok()?.parse().ok());
        let known_path = [REPORT_PATH, FAILING_PATH]
            .into_iter()
            .find(|it| *it == head.uri.path());
        let (id, path) = (id.unwrap_or_default(), known_path.unwrap_or(MAIN_PATH));
        let Some(next_hop) = &self.next_hop else {
            let reply = self.process(id, path).await;
            return self.build_response(response(own_name), reply);
        };
        // Like most applications, it passes on no header of a response that it does not know.
        let call = PlannedCall {
            id,
            due: 0.0,
            is_get: head.method == Method::GET,
            path,
            session: None,
        };
        let outcome = next_hop.call(&call).await;
        let reply = outcome.failure.map_or(Reply::Success, |_| Reply::Error {
            http_status: 503,
            grpc_status: 14,
        });
        let name = outcome.replica.map(|name| name.to_string()).unwrap_or_default();
        self.build_response(response(name.parse()?), reply)
    }

    fn build_response(&self, response: response::Builder, reply: Reply) -> http::Result<Response<ResponseBody>> {
        let is_http = self.protocol == Protocol::Http;
        let response = match is_http {
            true => response.header("content-length", "5"),
            false => response.header("content-type", "application/grpc"),
        };
        let done = || Full::new(Bytes::from_static(b"done\n")).map_err(io::Error::other);
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let (first, last) = match reply {
            Reply::Error { http_status, .. } if is_http => {
                return response.status(http_status).body(done().boxed_unsync());
            }
            Reply::Error { grpc_status, .. } => return response.header("grpc-status", grpc_status).body(empty_body()),
            _ if is_http => (&b"do"[..], Frame::data(Bytes::from_static(b"ne\n"))),
            _ => (EMPTY_GRPC_MESSAGE, Frame::trailers(trailers)),
        };
        let mut changes = self.behavior.subscribe();
        let end = async move {
            if reply == Reply::CutOff {
                // The headers must leave first.
                sleep(Duration::from_millis(2)).await;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            // If the application is gone, so is the connection.
            let _ = changes.wait_for(|behavior| behavior.hang != Hang::Body).await;
            Ok(last)
        };
        let frames = stream::iter([Ok(Frame::data(Bytes::from_static(first)))]).chain(stream::once(end));
        response.body(StreamBody::new(frames).boxed_unsync())
    }

    /// Counts a request, and takes as long as the behavior says.
    async fn process(&self, call: u64, path: &'static str) -> Reply {
        self.state.lock().arrivals.push(clock::now());
        let number = *self
            .executions
            .lock()
            .entry(call)
            .and_modify(|it| *it = it.saturating_add(1))
            .or_insert(1);
        let execution = Execution { call, number, path };
        let mut changes = self.behavior.subscribe();
        // The sender lives as long as `self`.
        let _ = changes.wait_for(|behavior| !behavior.hangs(&execution)).await;
        let behavior = self.behavior();
        if behavior.crashes(&execution) {
            self.crash();
            return std::future::pending().await;
        }
        let (end, reply) = self
            .state
            .lock()
            .workers
            .start(&behavior, &execution, self.origin.elapsed());
        sleep_until(self.origin + end).await;
        reply
    }
}

fn empty_body() -> ResponseBody {
    Empty::new().map_err(io::Error::other).boxed_unsync()
}
