//! The open-loop client: it sends on schedule, however many requests are still in flight, and never retries.

use std::{net::SocketAddr, sync::Arc, time::Duration};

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
    load::{ClientSpec, PlannedCall},
    namespace::NetworkNamespace,
    recording::{Outcome, Sample, seconds_since},
    topology::{Protocol, Replica, service_name},
};

pub(super) const SESSION_HEADER: &str = "x-session";
/// The request header that identifies a request, and the response header that names the replica.
pub(super) const CALL_HEADER: &str = "x-call";
pub(super) const REPLICA_HEADER: &str = "x-replica";
/// A gRPC message without fields.
pub(super) const EMPTY_GRPC_MESSAGE: &[u8] = &[0; 5];
/// Above rate times timeout in every scenario, so that the loop stays open.
const IN_FLIGHT_MAX: usize = 10_000;
/// The pause between two messages on a long-lived connection.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);

type IdleConnections = Mutex<Vec<http1::SendRequest<Full<Bytes>>>>;

/// A client of one proxy, or of the applications themselves.
pub(super) struct LoadClient {
    spec: ClientSpec,
    protocol: Protocol,
    /// The service that it calls.
    host: String,
    /// Used in turn. Each lock guards idle connections only.
    targets: Vec<(SocketAddr, IdleConnections)>,
    namespace: Arc<NetworkNamespace>,
    tasks: TaskSupervisor,
    /// Guards the handle of the shared connection only.
    shared_http2: Mutex<Option<http2::SendRequest<Full<Bytes>>>>,
}

impl LoadClient {
    pub(super) fn new(
        spec: ClientSpec,
        (protocol, hop): (Protocol, u8),
        targets: &[SocketAddr],
        namespace: Arc<NetworkNamespace>,
        tasks: TaskSupervisor,
    ) -> Self {
        Self {
            spec,
            protocol,
            host: format!("{}.shop", service_name(hop)),
            targets: targets.iter().map(|target| (*target, Mutex::default())).collect(),
            namespace,
            tasks,
            shared_http2: Mutex::default(),
        }
    }

    /// Sends `calls` and waits for the last response. Their times and those of the samples count from `origin`.
    pub(super) async fn run(&self, calls: Vec<PlannedCall>, origin: Instant, end: Instant) -> Vec<Sample> {
        if let Some(count) = self.spec.long_lived_connections {
            return join_all((0..count).map(|_| self.hold_connection(origin, end))).await;
        }
        let due = |call: &PlannedCall| {
            origin + Duration::from_secs_f64(call.due.max(0.0)) - Duration::from_secs_f64((-call.due).max(0.0))
        };
        let schedule = stream::iter(calls).then(|call| async move {
            sleep_until(due(&call)).await;
            call
        });
        let samples = schedule.map(|call| async move {
            let begun = clock::now();
            let outcome = self.call(&call).await;
            Sample {
                lag: seconds_since(due(&call), begun),
                ..Sample::new(&call, seconds_since(begun, clock::now()), outcome)
            }
        });
        samples.buffer_unordered(IN_FLIGHT_MAX).collect().await
    }

    /// Sends one request. A timeout closes its connection or resets its stream.
    pub(super) async fn call(&self, call: &PlannedCall) -> Outcome {
        let exchange = Box::pin(async {
            match self.protocol {
                Protocol::Http => self.call_http(call).await,
                Protocol::Grpc => self.call_grpc(call).await,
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
        Ok(self.namespace.tcp_socket()?.connect(self.targets[0].0).await?)
    }

    async fn call_http(&self, call: &PlannedCall) -> anyhow::Result<Outcome> {
        let (method, body) = if call.is_get { ("GET", "") } else { ("POST", "amount=1") };
        let mut request = Request::builder().method(method).uri(call.path);
        request = request.header("host", &self.host).header(CALL_HEADER, call.id);
        if let Some(session) = call.session {
            request = request.header(SESSION_HEADER, session.to_string());
        }
        let (target, idle) = &self.targets[(call.id % self.targets.len() as u64) as usize];
        let mut sender = match std::iter::from_fn(|| idle.lock().pop()).find(|sender| sender.is_ready()) {
            Some(sender) => sender,
            None => open_http1(self.namespace.tcp_socket()?.connect(*target).await?, &self.tasks).await?,
        };
        let request = request.body(Full::new(Bytes::from(body)))?;
        let outcome = read_outcome(sender.send_request(request).await?).await?;
        if sender.ready().await.is_ok() {
            idle.lock().push(sender);
        }
        Ok(outcome)
    }

    async fn call_grpc(&self, call: &PlannedCall) -> anyhow::Result<Outcome> {
        let shared = self.shared_http2.lock().clone();
        let mut sender = match shared.filter(|sender| !sender.is_closed()) {
            Some(sender) => sender,
            None => self.open_http2().await?,
        };
        let request = Request::post(format!("http://{}{}", self.host, call.path))
            .header(CALL_HEADER, call.id)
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
        let call = PlannedCall {
            id: 0,
            due: seconds_since(origin, sent),
            is_get: false,
            path: self.spec.path,
            session: None,
        };
        Sample::new(&call, seconds_since(sent, clock::now()), outcome)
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
