//! The open-loop client: it sends on schedule, however many requests are still in flight, and never retries.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::TokioIo;
use mesh::runtime::{ExitPolicy, HyperExecutor, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{
    application::{EMPTY_GRPC_MESSAGE, REPLICA_HEADER},
    namespace::NetworkNamespace,
    recording::{Outcome, Sample, seconds_since},
    topology::{Protocol, Region, Replica},
};

pub(super) const SESSION_HEADER: &str = "x-session";
/// Above rate times timeout in every scenario, so that the loop stays open.
const IN_FLIGHT_MAX: usize = 10_000;
/// The pause between two messages on a long-lived connection.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);

/// What a client sends. Each client has its own machine and proxy.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientSpec {
    pub(super) region: Region,
    pub(super) service_account: &'static str,
    /// Requests, or new TCP connections, per second.
    pub(super) rate: u32,
    pub(super) timeout: Duration,
    pub(super) path: &'static str,
    /// How many values of the session header to use in turn.
    pub(super) sessions: Option<u64>,
    /// Instead of sending at a rate, keep this many TCP connections in use. Each gives one sample, when it ends.
    pub(super) long_lived_connections: Option<usize>,
}

impl ClientSpec {
    pub(super) const DEFAULT: Self = Self {
        region: Region::Eu,
        service_account: "web",
        rate: 100,
        timeout: Duration::from_secs(3),
        path: "/pay.Pay/Charge",
        sessions: None,
        long_lived_connections: None,
    };
}

/// A client of one proxy.
pub(super) struct LoadClient {
    spec: ClientSpec,
    protocol: Protocol,
    proxy: SocketAddr,
    namespace: Arc<NetworkNamespace>,
    tasks: TaskSupervisor,
    rate: AtomicU32,
    /// Guards idle connections only.
    idle_http1: Mutex<Vec<http1::SendRequest<Full<Bytes>>>>,
    /// Guards the handle of the shared connection only.
    shared_http2: Mutex<Option<http2::SendRequest<Full<Bytes>>>>,
}

impl LoadClient {
    pub(super) fn new(
        spec: ClientSpec,
        protocol: Protocol,
        proxy: SocketAddr,
        namespace: Arc<NetworkNamespace>,
        tasks: TaskSupervisor,
    ) -> Self {
        Self {
            spec,
            protocol,
            proxy,
            namespace,
            tasks,
            rate: AtomicU32::new(spec.rate),
            idle_http1: Mutex::default(),
            shared_http2: Mutex::default(),
        }
    }

    pub(super) fn set_rate(&self, rate: u32) {
        self.rate.store(rate, Ordering::Relaxed);
    }

    /// Sends until `end` and waits for the last response. The samples count time from `origin`.
    pub(super) async fn run(&self, origin: Instant, end: Instant) -> Vec<Sample> {
        if let Some(count) = self.spec.long_lived_connections {
            return join_all((0..count).map(|_| self.hold_connection(origin, end))).await;
        }
        let schedule = stream::unfold((0_u64, clock::now()), |(sequence, due)| async move {
            sleep_until(due).await;
            let next = due + Duration::from_secs(1) / self.rate.load(Ordering::Relaxed);
            (due < end).then_some(((sequence, due), (sequence + 1, next)))
        });
        let calls = schedule.map(|(sequence, due)| async move {
            let (begun, is_get) = (clock::now(), self.protocol == Protocol::Http && sequence % 2 == 0);
            let session = self.spec.sessions.map(|sessions| sequence % sessions);
            let outcome = self.call(if is_get { "GET" } else { "POST" }, session).await;
            Sample {
                sent: seconds_since(origin, due),
                lag: seconds_since(due, begun),
                latency: seconds_since(begun, clock::now()),
                is_get,
                session,
                outcome,
            }
        });
        calls.buffer_unordered(IN_FLIGHT_MAX).collect().await
    }

    /// Sends one request. A timeout closes its connection or resets its stream.
    pub(super) async fn call(&self, method: &str, session: Option<u64>) -> Outcome {
        let exchange = Box::pin(async {
            match self.protocol {
                Protocol::Http => self.call_http(method, session).await,
                Protocol::Grpc => self.call_grpc().await,
                Protocol::Tcp => exchange_byte(&mut self.connect().await?).await,
            }
        });
        match timeout(self.spec.timeout, exchange).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => Outcome::failed(&error.root_cause().to_string()),
            Err(_) => Outcome::failed(Outcome::TIMEOUT),
        }
    }

    async fn connect(&self) -> anyhow::Result<TcpStream> {
        Ok(self.namespace.tcp_socket()?.connect(self.proxy).await?)
    }

    async fn call_http(&self, method: &str, session: Option<u64>) -> anyhow::Result<Outcome> {
        let mut request = Request::builder().method(method).uri(self.spec.path);
        request = request.header("host", "pay.shop");
        if let Some(session) = session {
            request = request.header(SESSION_HEADER, session.to_string());
        }
        let body: &'static [u8] = if method == "POST" { b"amount=1" } else { b"" };
        let idle = std::iter::from_fn(|| self.idle_http1.lock().pop()).find(|sender| sender.is_ready());
        let mut sender = match idle {
            Some(sender) => sender,
            None => open_http1(self.connect().await?, &self.tasks).await?,
        };
        let request = request.body(Full::new(Bytes::from_static(body)))?;
        let outcome = read_outcome(sender.send_request(request).await?).await?;
        if sender.ready().await.is_ok() {
            self.idle_http1.lock().push(sender);
        }
        Ok(outcome)
    }

    async fn call_grpc(&self) -> anyhow::Result<Outcome> {
        let shared = self.shared_http2.lock().clone();
        let mut sender = match shared.filter(|sender| !sender.is_closed()) {
            Some(sender) => sender,
            None => self.open_http2().await?,
        };
        let request = Request::post(format!("http://pay.shop{}", self.spec.path))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(Bytes::from_static(EMPTY_GRPC_MESSAGE)))?;
        read_outcome(sender.send_request(request).await?).await
    }

    async fn open_http2(&self) -> anyhow::Result<http2::SendRequest<Full<Bytes>>> {
        let executor = HyperExecutor("wan-client", self.tasks.clone());
        let stream = TokioIo::new(self.connect().await?);
        let (sender, connection) = http2::handshake::<_, _, Full<Bytes>>(executor, stream).await?;
        self.tasks.spawn("wan-client", ExitPolicy::Ignore, async move {
            // The requests report the error.
            let _ = connection.await;
        });
        *self.shared_http2.lock() = Some(sender.clone());
        Ok(sender)
    }

    /// Uses one connection until it fails. The sample is that of the last message, which times out at `end`.
    async fn hold_connection(&self, origin: Instant, end: Instant) -> Sample {
        let mut sent = clock::now();
        let messages = async {
            let mut stream = self.connect().await?;
            loop {
                sent = clock::now();
                let outcome = exchange_byte(&mut stream).await?;
                if clock::now() + 2 * MESSAGE_INTERVAL > end {
                    return anyhow::Ok(outcome);
                }
                sleep(MESSAGE_INTERVAL).await;
            }
        };
        let outcome = match timeout_at(end, messages).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => Outcome::failed(&error.root_cause().to_string()),
            Err(_) => Outcome::failed(Outcome::TIMEOUT),
        };
        Sample {
            sent: seconds_since(origin, sent),
            lag: 0.0,
            latency: seconds_since(sent, clock::now()),
            is_get: false,
            session: None,
            outcome,
        }
    }
}

pub(super) async fn open_http1(
    stream: TcpStream,
    tasks: &TaskSupervisor,
) -> anyhow::Result<http1::SendRequest<Full<Bytes>>> {
    let (sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
    tasks.spawn("wan-client", ExitPolicy::Ignore, async move {
        // The request reports the error.
        let _ = connection.await;
    });
    Ok(sender)
}

async fn exchange_byte(stream: &mut TcpStream) -> anyhow::Result<Outcome> {
    stream.write_u8(b'.').await?;
    let mut reply = [0_u8; Replica::NAME_BYTES + 1];
    stream.read_exact(&mut reply).await?;
    Ok(Outcome {
        replica: Replica::parse(&reply[..Replica::NAME_BYTES]),
        failure: None,
    })
}

async fn read_outcome(response: Response<Incoming>) -> anyhow::Result<Outcome> {
    let (head, body) = response.into_parts();
    let body = body.collect().await?;
    let field = |name: &str| {
        let value = head.headers.get(name).or_else(|| body.trailers()?.get(name))?;
        value.to_str().ok()
    };
    let replica = field(REPLICA_HEADER).and_then(|name| Replica::parse(name.as_bytes()));
    let status = match field("grpc-status") {
        Some(status) if status != "0" => Some(format!("gRPC {status}")),
        _ if !head.status.is_success() => Some(head.status.as_str().to_owned()),
        _ => None,
    };
    let failure = status.map(|status| match (replica, field("x-isthmus-reason")) {
        (Some(replica), _) => format!("{status} from {}", replica.region),
        (None, Some(reason)) => format!("{status} {reason}"),
        (None, None) => format!("{status} from the proxy"),
    });
    Ok(Outcome { replica, failure })
}
