//! Closed-loop load: each client sends its next request after a complete response. Only a time window after warm-up is
//! counted. Any error aborts the measurement, so that fast failures cannot count as throughput.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    time::Duration,
};

use anyhow::Context as _;
use bench::compute_quantile;
use futures_util::{FutureExt, TryStreamExt, stream::FuturesUnordered};
use mesh::runtime::clock;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::Instant,
};

use crate::{
    backend::BODY_BYTES,
    machine::{CpuInterference, CpuSnapshot},
    process::ThreadCpuTimes,
};

/// Unmeasured time for opening connections and filling caches.
const WARMUP: Duration = Duration::from_millis(500);
/// Maximum response size, including headers.
const RESPONSE_BYTES_MAX: usize = 4096;

/// Counts completed work and latencies during the measurement window.
#[derive(Default)]
pub(crate) struct MeasurementRecorder {
    is_open: Cell<bool>,
    units: Cell<f64>,
    latencies_us: RefCell<Vec<f64>>,
}

impl MeasurementRecorder {
    /// Drives `load` for `length`, and returns the work that it completed.
    pub(crate) async fn count_for(
        &self,
        length: Duration,
        load: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<f64> {
        self.is_open.set(true);
        run_under_load(load, tokio::time::sleep(length).map(Ok)).await?;
        let units = self.units.take();
        anyhow::ensure!(units > 0.0, "no response within {length:?}");
        Ok(units)
    }

    /// Records the response to a request sent at `began`.
    pub(crate) fn record_response(&self, began: Instant) {
        if self.is_open.get() {
            self.units.set(self.units.get() + 1.0);
            self.latencies_us.borrow_mut().push(began.elapsed().as_secs_f64() * 1e6);
        }
    }

    /// Records work that has no latency, such as gigabytes transferred.
    pub(crate) fn record_transfer(&self, units: f64) {
        if self.is_open.get() {
            self.units.set(self.units.get() + units);
        }
    }
}

/// The results of one measurement window, per unit of work: a request, a tunnel or a gigabyte.
#[derive(Clone, Debug)]
pub(crate) struct BenchSample {
    /// Throughput in requests, tunnels or gigabytes per second.
    pub(crate) rate: f64,
    /// CPU microseconds that all measured processes used per request, tunnel or gigabyte.
    pub(crate) cpu_us: f64,
    /// CPU microseconds that the load generator and backend used per request, tunnel or gigabyte.
    pub(crate) load_cpu_us: f64,
    /// How often the measured processes were woken per request, tunnel or gigabyte.
    pub(crate) wakeups: f64,
    /// CPU utilization of the measured processes, as a fraction of one core.
    pub(crate) busy: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// Other CPU activity that makes this sample unreliable.
    pub(crate) disturbance: Option<CpuInterference>,
}

/// Runs `work` while driving `load`, which is not expected to finish.
pub(crate) async fn run_under_load<T>(
    load: impl Future<Output = anyhow::Result<()>>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        done = work => done,
        // All clients share one task, so tokio's cooperative budget must not throttle it.
        ended = tokio::task::unconstrained(load) => {
            ended?;
            anyhow::bail!("the load ended by itself")
        }
    }
}

/// Measures processes under a load.
pub(crate) async fn measure_under_load(
    pids: &[u32],
    length: Duration,
    tally: &MeasurementRecorder,
    load: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<BenchSample> {
    let own = std::process::id();
    let known = [pids, &[own]].concat();
    let timed = async {
        tokio::time::sleep(WARMUP).await;
        let census = CpuSnapshot::take()?;
        let (before, load_before) = (ThreadCpuTimes::read(pids)?, ThreadCpuTimes::read(&[own])?);
        let began = clock::now();
        tally.is_open.set(true);
        tokio::time::sleep(length).await;
        tally.is_open.set(false);
        let seconds = began.elapsed().as_secs_f64();
        let after = ThreadCpuTimes::read(pids)?;
        let (spent, load_spent) = (
            after.seconds_since(&before),
            ThreadCpuTimes::read(&[own])?.seconds_since(&load_before),
        );
        let disturbance = CpuSnapshot::take()?.interference_since(&census, &known);
        let (units, latencies) = (tally.units.get(), tally.latencies_us.borrow());
        anyhow::ensure!(units > 0.0, "no response within {seconds:.0} s");
        Ok(BenchSample {
            rate: units / seconds,
            cpu_us: spent * 1e6 / units,
            load_cpu_us: load_spent * 1e6 / units,
            wakeups: after.wakeups_since(&before) / units,
            busy: spent / seconds,
            p50_us: compute_quantile(&latencies, 0.5),
            p99_us: compute_quantile(&latencies, 0.99),
            disturbance,
        })
    };
    run_under_load(load, timed).await
}

/// Runs clients until one of them fails.
pub(crate) async fn run_clients<F>(clients: impl Iterator<Item = F>) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    clients.collect::<FuturesUnordered<_>>().try_collect().await
}

/// Encodes an HTTP/1.1 `GET` request.
pub(crate) fn encode_get_request(host: &str, path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nuser-agent: bench\r\naccept: */*\r\n\r\n").into_bytes()
}

/// Runs keep-alive clients that send `requests` in round-robin order.
pub(crate) async fn run_http_load(
    tally: &MeasurementRecorder,
    to: SocketAddr,
    requests: &[Vec<u8>],
    connections: usize,
) -> anyhow::Result<()> {
    run_http_load_over(tally, || connect_nodelay(to), requests, connections).await
}

/// Like [`run_http_load`], on the streams that `connect` opens.
pub(crate) async fn run_http_load_over<S: AsyncRead + AsyncWrite + Unpin>(
    tally: &MeasurementRecorder,
    connect: impl AsyncFn() -> anyhow::Result<S>,
    requests: &[Vec<u8>],
    connections: usize,
) -> anyhow::Result<()> {
    let turn = Cell::new(0);
    let client = async || {
        let mut stream = connect().await?;
        let mut buffer = [0; RESPONSE_BYTES_MAX];
        loop {
            let request = &requests[turn.get() % requests.len()];
            turn.set(turn.get() + 1);
            let began = clock::now();
            stream.write_all(request).await?;
            read_response(&mut stream, &mut buffer).await?;
            tally.record_response(began);
        }
    };
    run_clients((0..connections).map(|_| client())).await
}

/// Opens a TCP connection with `TCP_NODELAY`.
pub(crate) async fn connect_nodelay(to: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(to)
        .await
        .with_context(|| format!("cannot connect to {to}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn read_response(stream: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> anyhow::Result<()> {
    let mut held = 0;
    loop {
        let count = stream.read(&mut buffer[held..]).await?;
        anyhow::ensure!(count > 0, "response truncated after {held} bytes");
        held += count;
        if is_complete_response(&buffer[..held])? {
            return Ok(());
        }
    }
}

/// Whether the backend's response is complete. Fails on any other response.
fn is_complete_response(response: &[u8]) -> anyhow::Result<bool> {
    let Some(head) = response.windows(4).position(|four| four == b"\r\n\r\n") else {
        return Ok(false);
    };
    let body_bytes = response.len() - head - 4;
    anyhow::ensure!(
        response.starts_with(b"HTTP/1.1 200") && body_bytes <= BODY_BYTES,
        "unexpected response: {}",
        String::from_utf8_lossy(response)
    );
    Ok(body_bytes == BODY_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_backend_response_counts() {
        let response =
            |status: &str, bytes: usize| [status.as_bytes(), b"\r\na: b\r\n\r\n", &vec![b'x'; bytes]].concat();
        assert!(!is_complete_response(b"HTTP/1.1 200 OK\r\na: b\r\n").expect("more may come"));
        assert!(!is_complete_response(&response("HTTP/1.1 200 OK", BODY_BYTES - 1)).expect("more may come"));
        assert!(is_complete_response(&response("HTTP/1.1 200 OK", BODY_BYTES)).expect("good"));
        assert!(is_complete_response(&response("HTTP/1.1 200 OK", BODY_BYTES + 1)).is_err());
        assert!(is_complete_response(&response("HTTP/1.1 503 Service Unavailable", 0)).is_err());
    }
}
