//! Per-thread connection pool for one application port: reusable HTTP/1 connections, or shared HTTP/2 connections.

use std::{net::SocketAddr, sync::Arc, time::Duration};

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
    time::Instant,
};

use super::{
    ApplicationDialer, DeliveryError, InboundConfig, ServedPort, concurrency::ConcurrencyGate, liveness::LivenessCheck,
    reuse_queue::ReuseQueue,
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
    pub(super) queue: Arc<ReuseQueue>,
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
            queue: ReuseQueue::new(Arc::clone(&gate), tasks.clone()),
            gate,
            liveness,
            connect_timeout: settings.connect_timeout,
            idle: settings.application_idle,
            tasks,
            memory,
            idle_connections: Mutex::default(),
            http2: http2::Http2ConnectionPool::default(),
        })
    }

    /// Returns a connection to the pool. Its last response must have been read completely.
    pub(crate) fn return_connection(&self, connection: ApplicationHttp1Connection) {
        let mut idle_connections = self.idle_connections.lock();
        if idle_connections.len() < IDLE_CONNECTIONS_MAX {
            idle_connections.push((connection, clock::now()));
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

    /// Whether [`Self::take_idle`] has a connection to try.
    pub(super) fn has_idle(&self, must_be_fresh: bool) -> bool {
        let newest = self.idle_connections.lock().last().map(|(_, since)| *since);
        newest.is_some_and(|since| !must_be_fresh || since.elapsed() < FRESH_IDLE_MAX)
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

    #[tokio::test]
    async fn old_connection_is_idle_only_for_a_request_that_can_be_repeated() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let application = build_pool(&listener);
        let connection = application.connect_http1().await.unwrap();
        tokio::time::pause();
        application.return_connection(connection);
        assert!(application.has_idle(true));
        tokio::time::advance(FRESH_IDLE_MAX).await;
        assert!(!application.has_idle(true) && application.take_idle(true).is_none());
        assert!(application.has_idle(false) && application.take_idle(false).is_some());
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
