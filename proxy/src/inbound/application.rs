//! Per-thread connection pool for one application port: reusable HTTP/1 connections, or shared HTTP/2 connections.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::Protocol,
    net::dial::{DialError, dial_address},
    runtime::{ExitPolicy, TaskSupervisor, clock},
};
use parking_lot::Mutex;
use tokio::{
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

use super::{
    ApplicationDialer, DeliveryError, InboundConfig, ServedPort, concurrency::ConcurrencyGate, liveness::LivenessCheck,
};
use crate::http::{
    body::BodyError,
    http1::{Http1Reader, Http1Writer},
    http2,
    memory::{FlowControlWindows, MemoryBudget},
};

const IDLE_CONNECTIONS_MAX: usize = 256;
/// Maximum idle time of a connection that is reused for a request that cannot be retried. Some servers close a
/// connection after two idle seconds, which can race with the request.
const FRESH_IDLE_MAX: Duration = Duration::from_secs(1);
/// Timeout of the first connect attempt. When a burst fills the application's accept queue, the kernel drops the SYN
/// and would only retransmit it after a second.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// A starved proxy opens one connection per interval, unless a request has waited this long for one.
const STARVED_DIAL_INTERVAL: Duration = Duration::from_millis(5);
const STARVED_WAIT_MAX: Duration = Duration::from_secs(1);
/// After this many responses in a row that leave no connection to reuse, none is worth waiting for.
const CLOSES_MAX: u32 = 3;

/// An HTTP/1 connection to the application.
#[derive(Debug)]
pub(crate) struct ApplicationHttp1Connection {
    pub(crate) reader: Http1Reader<OwnedReadHalf>,
    pub(crate) writer: Http1Writer<OwnedWriteHalf>,
}

impl ApplicationHttp1Connection {
    /// Whether the connection ended with `error` before the application had read all that it was sent. The kernel then
    /// resets it. This is no proof, because an application can also ask for a reset.
    pub(super) fn was_closed_unread(&self, error: &BodyError) -> bool {
        // If the data arrived after the close, a read reports only the close, and the reset stays pending.
        error.is_connection_reset() || matches!(self.writer.get_ref().as_ref().take_error(), Ok(Some(_)))
    }
}

/// Connection pool for one application port.
pub(crate) struct ApplicationPool {
    address: SocketAddr,
    dialer: Option<ApplicationDialer>,
    pub(crate) protocol: Protocol,
    /// Both are shared with the pools of the other threads.
    pub(crate) gate: Arc<ConcurrencyGate>,
    pub(super) liveness: Arc<LivenessCheck>,
    connect_timeout: Duration,
    idle: Duration,
    tasks: TaskSupervisor,
    memory: MemoryBudget,
    /// Idle HTTP/1 connections, oldest first. Only locked by tasks of one thread.
    idle_connections: Mutex<Vec<(ApplicationHttp1Connection, Instant)>>,
    /// When a starved proxy may open the next one. Held by the first of the requests that wait.
    next_dial: tokio::sync::Mutex<Instant>,
    returned: Notify,
    /// How many of the last responses have left no connection to reuse.
    closes: AtomicU32,
    pub(crate) http2: http2::Http2ConnectionPool,
}

impl ApplicationPool {
    pub(crate) fn new(
        port: &ServedPort,
        settings: &InboundConfig,
        gate: Arc<ConcurrencyGate>,
        liveness: Arc<LivenessCheck>,
        tasks: TaskSupervisor,
        memory: MemoryBudget,
    ) -> Arc<Self> {
        Arc::new(Self {
            address: port.application,
            dialer: settings.application_dialer.clone(),
            protocol: port.protocol,
            gate,
            liveness,
            connect_timeout: settings.connect_timeout,
            idle: settings.application_idle,
            tasks,
            memory,
            idle_connections: Mutex::default(),
            next_dial: tokio::sync::Mutex::new(clock::now()),
            returned: Notify::new(),
            closes: AtomicU32::new(0),
            http2: http2::Http2ConnectionPool::default(),
        })
    }

    /// Returns a connection to the pool. Its last response must have been read completely.
    pub(crate) fn return_connection(&self, connection: ApplicationHttp1Connection) {
        self.closes.store(0, Ordering::Relaxed);
        let mut idle_connections = self.idle_connections.lock();
        if idle_connections.len() < IDLE_CONNECTIONS_MAX {
            idle_connections.push((connection, clock::now()));
            self.returned.notify_waiters();
        }
    }

    /// Takes the most recently used connection, so that the others can expire. Set `must_be_fresh` for requests that
    /// cannot be retried.
    pub(crate) fn take_idle(&self, must_be_fresh: bool) -> Option<ApplicationHttp1Connection> {
        loop {
            let (mut connection, since) = self.idle_connections.lock().pop()?;
            if connection.reader.is_stale() {
                continue;
            }
            if must_be_fresh && since.elapsed() >= FRESH_IDLE_MAX {
                // This connection has been idle too long, and the remaining ones even longer.
                self.idle_connections.lock().push((connection, since));
                return None;
            }
            return Some(connection);
        }
    }

    /// Records a response whose connection cannot be reused: the application closes it, or the client has left.
    pub(crate) fn record_close(&self) {
        let closes = self.closes.load(Ordering::Relaxed).saturating_add(1);
        self.closes.store(closes, Ordering::Relaxed);
    }

    /// Whether a request is to wait for an idle connection. A starved proxy gets requests in bursts. A new connection for
    /// each would cost more CPU than the requests do, and so cause the next, larger burst.
    pub(crate) fn prefers_reuse(&self) -> bool {
        self.closes.load(Ordering::Relaxed) < CLOSES_MAX && self.gate.is_starved()
    }

    /// Waits in order of arrival. Returns `None` if the request is to open a connection after all.
    pub(crate) async fn wait_for_idle(&self, must_be_fresh: bool) -> Option<ApplicationHttp1Connection> {
        let wait = async {
            let mut next_dial = self.next_dial.lock().await;
            loop {
                if let Some(connection) = self.take_idle(must_be_fresh) {
                    return Some(connection);
                }
                if !self.prefers_reuse() || timeout_at(*next_dial, self.returned.notified()).await.is_err() {
                    *next_dial = clock::now() + STARVED_DIAL_INTERVAL;
                    return None;
                }
            }
        };
        let waited = timeout(STARVED_WAIT_MAX, wait).await;
        waited.unwrap_or_else(|_| self.take_idle(must_be_fresh))
    }

    pub(crate) async fn dial(&self) -> Result<TcpStream, DialError> {
        if let Some(dialer) = &self.dialer {
            return dialer.0(self.address).await;
        }
        // Not by the clock, because this proxy may be paused during an attempt.
        let (mut left, mut attempt_timeout) = (self.connect_timeout, FIRST_CONNECT_TIMEOUT);
        loop {
            match dial_address(self.address, attempt_timeout.min(left)).await {
                Err(DialError::TimedOut { .. }) if attempt_timeout < left => {
                    left -= attempt_timeout;
                    attempt_timeout *= 2;
                }
                Err(DialError::TimedOut { target, .. }) => {
                    let waited = self.connect_timeout;
                    return Err(DialError::TimedOut { target, waited });
                }
                dialled => return dialled,
            }
        }
    }

    pub(crate) async fn connect_http1(&self) -> Result<ApplicationHttp1Connection, DialError> {
        let (read, write) = self.dial().await?.into_split();
        Ok(ApplicationHttp1Connection {
            reader: Http1Reader::new(read),
            writer: Http1Writer::new(write),
        })
    }

    pub(crate) async fn connect_http2(&self) -> Result<http2::Http2Connection, DeliveryError> {
        let stream = self.dial().await?;
        let windows = FlowControlWindows::default();
        // No keepalive pings: health checks cover liveness, and gRPC servers disconnect clients that ping often.
        let opened = http2::open_http2_connection(stream, windows, None, &self.memory, || {}).await;
        let (connection, drive) = opened.map_err(|error| DeliveryError::NoResponse(error.into()))?;
        self.tasks.spawn("application-connection", ExitPolicy::Ignore, drive);
        Ok(connection)
    }

    /// Closes HTTP/1 connections that have exceeded the idle timeout, and spare HTTP/2 connections.
    pub(crate) fn close_idle(&self) {
        self.http2.close_idle();
        let mut connections = self.idle_connections.lock();
        connections.retain(|(_, since)| since.elapsed() < self.idle);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future::join_all};

    use super::*;

    fn build_pool(listener: &std::net::TcpListener) -> Arc<ApplicationPool> {
        let settings = InboundConfig {
            connect_timeout: Duration::from_millis(900),
            ..InboundConfig::default()
        };
        let port = ServedPort {
            port: 80,
            protocol: Protocol::Http,
            application: listener.local_addr().unwrap(),
        };
        let tasks = TaskSupervisor::default();
        let gate = Arc::new(ConcurrencyGate::new(tasks.clone()));
        let liveness = LivenessCheck::new(port.application, tasks.clone());
        ApplicationPool::new(&port, &settings, gate, liveness, tasks, MemoryBudget::default())
    }

    /// Stops the clock, and lets a burst of requests meet a pause.
    async fn starve(application: &ApplicationPool) {
        tokio::time::pause();
        application.gate.pass();
        application.gate.pass();
        assert!(!application.prefers_reuse());
        tokio::time::advance(STARVED_WAIT_MAX * 2).await;
        assert!(application.prefers_reuse());
    }

    #[tokio::test]
    async fn starved_proxy_serves_a_burst_on_the_connections_that_it_has() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let application = build_pool(&listener);
        application.return_connection(application.connect_http1().await.unwrap());
        starve(&application).await;
        let serve = async |_| {
            let connection = application.wait_for_idle(false).await?;
            tokio::task::yield_now().await;
            application.return_connection(connection);
            Some(())
        };
        let served = join_all((0..20).map(serve)).await;
        assert!(served.iter().flatten().count() >= 19, "at most one request may dial");
    }

    #[tokio::test]
    async fn starved_proxy_opens_connections_one_by_one_if_none_becomes_idle() {
        let application = build_pool(&std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        starve(&application).await;
        let began = clock::now();
        let wait = async |_| {
            assert!(application.wait_for_idle(false).await.is_none());
            began.elapsed()
        };
        let waits = join_all((0..1000).map(wait)).await;
        let early = waits.iter().filter(|it| **it < STARVED_DIAL_INTERVAL * 10).count();
        assert!((5..=10).contains(&early), "{early}");
        assert!(waits.iter().all(|it| *it < STARVED_WAIT_MAX + STARVED_DIAL_INTERVAL));
    }

    #[tokio::test]
    async fn request_that_has_waited_too_long_still_takes_an_idle_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let application = build_pool(&listener);
        application.return_connection(application.connect_http1().await.unwrap());
        starve(&application).await;
        let _earlier_request = application.next_dial.lock().await;
        assert!(application.wait_for_idle(false).await.is_some());
    }

    #[tokio::test]
    async fn no_request_waits_for_an_application_that_closes_its_connections() {
        let application = build_pool(&std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        starve(&application).await;
        for _ in 0..CLOSES_MAX {
            assert!(application.prefers_reuse());
            application.record_close();
        }
        assert!(!application.prefers_reuse());
        assert!(matches!(application.wait_for_idle(false).now_or_never(), Some(None)));
    }

    #[tokio::test]
    async fn request_that_arrives_after_the_close_is_unread() {
        use std::io::Read;

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let application = build_pool(&listener);
        for is_closed_first in [false, true] {
            let connection = application.connect_http1().await.unwrap();
            let socket = connection.writer.get_ref().as_ref();
            let accepted = (!is_closed_first).then_some(listener.accept().unwrap().0);
            socket.writable().await.unwrap();
            socket.try_write(b"GET").unwrap();
            if let Some(mut accepted) = accepted {
                accepted.read_exact(&mut [0; 3]).unwrap();
            } else {
                socket.ready(tokio::io::Interest::ERROR).await.unwrap();
            }
            assert_eq!(socket.peek(&mut [0]).await.unwrap(), 0);
            assert_eq!(connection.was_closed_unread(&BodyError::Closed), is_closed_first);
        }
    }

    #[tokio::test]
    async fn connect_retries_before_syn_retransmit_when_backlog_is_full() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        rustix::net::listen(&listener, 1).unwrap();
        let application = build_pool(&listener);
        // Fill the accept queue: with a listen backlog of one, the kernel queues two connections.
        let _queued = (
            application.connect_http1().await.unwrap(),
            application.connect_http1().await.unwrap(),
        );
        let accepts = async {
            tokio::time::sleep(FIRST_CONNECT_TIMEOUT / 2).await;
            [listener.accept().unwrap(), listener.accept().unwrap()]
        };
        let (opened, _accepted) = tokio::join!(application.connect_http1(), accepts);
        opened.unwrap();
    }
}
