//! Benchmarks the gateway's TLS passthrough by SNI: CPU per new tunnel (hello exchange only, and full handshake),
//! memory per idle tunnel, and bulk throughput.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use futures_util::{StreamExt, TryStreamExt, stream};
use lab::PortBlock;
use mesh::{
    identity::{ALPN_H2, ALPN_HTTP_CLIENT, ClientAuth, ExpectedPeer, LocalIdentity, MeshSni},
    model::ServiceName,
    runtime::{TaskSupervisor, clock},
};
use rustls::{ClientConfig, client::Resumption, pki_types::ServerName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    BenchContext,
    backend::spawn_listener,
    baselines,
    contender::{
        ProxyBinary,
        ProxyImplementation::{self, Haproxy, Isthmus},
    },
    isthmus_setup::{BenchRegion, NAMESPACE},
    load::{MeasurementRecorder, connect_nodelay, measure_under_load, run_clients},
    machine,
    process::{MemoryUsage, PinnedProcess},
    report::{DataPlaneReport, PerformanceTarget, SamplesByProxy, extract_sample_values},
    splice_relay,
};

/// The upstreams behind the gateways: one replies to a ClientHello, one terminates TLS, and one streams data as fast as
/// it can.
const SERVICES: [&str; 3] = ["hello", "tls", "bulk"];
/// Number of tunnels opened concurrently.
const CONCURRENCY: usize = 32;
const STREAMS: usize = 8;
const IDLE: usize = 5000;
/// Time for freed memory to be returned to the system.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// How long to wait for a route to become available.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of one read or write in the bulk benchmark.
const PART_BYTES: usize = 256 * 1024;

/// A fake ServerHello of realistic length. No gateway inspects it.
static FAKE_SERVER_HELLO: [u8; 127] = {
    let mut answer = [0; 127];
    (answer[0], answer[1], answer[2], answer[4]) = (22, 3, 3, 122);
    (answer[5], answer[8]) = (2, 118);
    answer
};

struct GatewayUnderTest {
    contender: ProxyImplementation,
    listen: SocketAddr,
    process: PinnedProcess,
    _ports: Option<PortBlock>,
}

/// Opens tunnels to the benchmark's services.
struct TunnelClient {
    tls: TlsConnector,
    /// An encoded ClientHello per service.
    hellos: [Vec<u8>; 3],
    names: [ServerName<'static>; 3],
}

pub(crate) async fn bench_gateway_tunnels(
    bench: &BenchContext,
    dir: &Path,
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let ours = bench.programs.first().context("our program comes first")?;
    let mut region = BenchRegion::bootstrap(bench, ours, &dir.join("isthmus")).await?;
    let (clients, endpoints) = register_upstreams(bench, &region).await?;
    let mut gateways = Vec::new();
    for program in &bench.programs {
        let who = program.contender;
        let gateway = start_measured_gateway(bench, program, &mut region, &clients, endpoints, dir).await;
        gateways.push(gateway.with_context(|| format!("{who} does not start"))?);
    }

    let bars = [PerformanceTarget::RelativeTo(Haproxy, 0.9)];
    for (what, is_full) in [
        ("bare exchange of hellos", false),
        ("full TLS handshakes end to end", true),
    ] {
        let mut rounds = SamplesByProxy::new();
        for _ in 0..bench.args.rounds {
            for gateway in &gateways {
                let tally = MeasurementRecorder::default();
                let load = run_clients(
                    (0..CONCURRENCY).map(|_| clients.open_tunnels_repeatedly(&tally, gateway.listen, is_full)),
                );
                let sample = bench
                    .measure_sample(gateway.contender, &[gateway.process.pid], &tally, load)
                    .await?;
                rounds.entry(gateway.contender).or_default().push(sample);
            }
        }
        report.add_cpu_time(&format!("new tunnel, {what}: CPU"), &rounds, &bars);
        report.add_throughput(&format!("new tunnel, {what}: tunnels"), "per second", &rounds, 1.0);
    }
    measure_idle_memory(&clients, &gateways, report).await?;
    let mut ports = PortBlock::reserve(1).map_err(anyhow::Error::msg)?;
    let listen = ports.take().map_err(anyhow::Error::msg)?;
    let mut relay = splice_relay::start(bench, dir, listen, endpoints[2])?;
    relay
        .child
        .wait_for(ROUTE_TIMEOUT, || clients.exchange_hello(listen, 2))
        .await?;
    measure_bulk_throughput(bench, &clients, &gateways, (listen, relay.pid), report).await
}

/// Opens tunnels of every kind through a new gateway, and returns it.
pub(crate) async fn exercise_gateway(bench: &BenchContext, region: &mut BenchRegion) -> anyhow::Result<PinnedProcess> {
    let (clients, endpoints) = register_upstreams(bench, region).await?;
    let gateway = start_measured_gateway(bench, &bench.programs[0], region, &clients, endpoints, Path::new("")).await?;
    let (tally, length) = (MeasurementRecorder::default(), bench.window_duration());
    for is_full in [false, true] {
        let load = (0..CONCURRENCY).map(|_| clients.open_tunnels_repeatedly(&tally, gateway.listen, is_full));
        tally.count_for(length, run_clients(load)).await?;
    }
    let load = (0..STREAMS).map(|_| clients.download(&tally, gateway.listen));
    tally.count_for(length, run_clients(load)).await?;
    Ok(gateway.process)
}

/// Starts the upstreams and exports them. Returns a client for them, and their addresses.
async fn register_upstreams(
    bench: &BenchContext,
    region: &BenchRegion,
) -> anyhow::Result<(TunnelClient, [SocketAddr; 3])> {
    let identity = region.issue_identity(&SERVICES).await?;
    let endpoints = start_upstreams(&bench.tasks, &identity).await?;
    for (service, endpoint) in SERVICES.iter().zip(endpoints) {
        let serves = std::iter::once(vec![(*service).to_owned()]);
        region.register_workloads(&identity, endpoint, serves).await?;
        region.export_service(service).await?;
    }
    Ok((TunnelClient::new(&identity)?, endpoints))
}

async fn start_measured_gateway(
    bench: &BenchContext,
    program: &ProxyBinary,
    region: &mut BenchRegion,
    clients: &TunnelClient,
    endpoints: [SocketAddr; 3],
    dir: &Path,
) -> anyhow::Result<GatewayUnderTest> {
    let (listen, process, ports) = if program.contender == Isthmus {
        let (listen, process) = region.start_gateway().await?;
        (listen, process, None)
    } else {
        let mut ports = PortBlock::reserve(1).map_err(anyhow::Error::msg)?;
        let names = clients.names.iter().map(|name| name.to_str().into_owned());
        let plan = baselines::GatewayRoutes {
            listen: ports.take().map_err(anyhow::Error::msg)?,
            routes: names.zip(endpoints).collect(),
        };
        let dir = dir.join(program.contender.to_string());
        let process = baselines::start_gateway(program, bench.cores.proxies, &dir, &plan).await?;
        (plan.listen, process, Some(ports))
    };
    let until = clock::now() + ROUTE_TIMEOUT;
    for (at, service) in SERVICES.iter().enumerate() {
        while let Err(error) = clients.exchange_hello(listen, at).await {
            anyhow::ensure!(clock::now() < until, "no tunnel to {service}: {error:#}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(GatewayUnderTest {
        contender: program.contender,
        listen,
        process,
        _ports: ports,
    })
}

/// Starts the upstreams and returns their addresses in the order of [`SERVICES`].
async fn start_upstreams(tasks: &TaskSupervisor, identity: &LocalIdentity) -> anyhow::Result<[SocketAddr; 3]> {
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Required, ALPN_H2));
    let hello = spawn_listener(tasks, |mut stream| async move {
        reply_to_hello(&mut stream).await?;
        while stream.read(&mut [0; 4096]).await? > 0 {}
        Ok(())
    });
    let tls = spawn_listener(tasks, move |stream| {
        let acceptor = acceptor.clone();
        async move {
            let mut stream = acceptor.accept(stream).await?;
            stream.write_all(b"!").await?;
            while stream.read(&mut [0; 64]).await? > 0 {}
            Ok(())
        }
    });
    let bulk = spawn_listener(tasks, |mut stream| async move {
        reply_to_hello(&mut stream).await?;
        let part = vec![0; PART_BYTES];
        loop {
            stream.write_all(&part).await?;
        }
    });
    Ok([hello.await?, tls.await?, bulk.await?])
}

async fn reply_to_hello(stream: &mut TcpStream) -> anyhow::Result<()> {
    let count = stream.read(&mut [0; 4096]).await?;
    anyhow::ensure!(count > 0, "closed before the hello");
    Ok(stream.write_all(&FAKE_SERVER_HELLO).await?)
}

impl TunnelClient {
    fn new(identity: &LocalIdentity) -> anyhow::Result<Self> {
        let expect = ExpectedPeer::TrustDomain(identity.trust_domain());
        let mut config = ClientConfig::clone(&identity.client_config(&expect, ALPN_HTTP_CLIENT));
        config.resumption = Resumption::disabled();
        let config = Arc::new(config);
        let mut names = Vec::new();
        for service in SERVICES {
            let service = ServiceName::parse(&format!("{service}.{NAMESPACE}"))?;
            names.push(MeshSni::new(service, 80, None)?.server_name()?);
        }
        let mut hellos = Vec::new();
        for name in &names {
            let mut hello = Vec::new();
            rustls::ClientConnection::new(Arc::clone(&config), name.clone())?.write_tls(&mut hello)?;
            hellos.push(hello);
        }
        let full = |_| anyhow::anyhow!("a name and a hello for each service");
        Ok(Self {
            tls: TlsConnector::from(config),
            hellos: hellos.try_into().map_err(full)?,
            names: names
                .try_into()
                .map_err(|_| anyhow::anyhow!("a name for each service"))?,
        })
    }

    /// Opens a tunnel to a service and waits for the reply to the ClientHello.
    async fn exchange_hello(&self, gateway: SocketAddr, service: usize) -> anyhow::Result<TcpStream> {
        let mut stream = connect_nodelay(gateway).await?;
        stream.write_all(&self.hellos[service]).await?;
        let mut record = [0; FAKE_SERVER_HELLO.len()];
        // The TLS upstream sends a real ServerHello, so check only its first byte.
        let wanted = if service == 1 { 1 } else { record.len() };
        let read = stream.read_exact(&mut record[..wanted]);
        tokio::time::timeout(ROUTE_TIMEOUT, read).await??;
        anyhow::ensure!(
            record[0] == FAKE_SERVER_HELLO[0],
            "refused with an alert: {:?}",
            &record[..7]
        );
        Ok(stream)
    }

    /// Opens and closes tunnels sequentially.
    async fn open_tunnels_repeatedly(
        &self,
        tally: &MeasurementRecorder,
        gateway: SocketAddr,
        is_full: bool,
    ) -> anyhow::Result<()> {
        loop {
            let began = clock::now();
            if is_full {
                let name = self.names[1].clone();
                let mut stream = self.tls.connect(name, connect_nodelay(gateway).await?).await?;
                // Wait until the server has finished its handshake too.
                stream.read_exact(&mut [0; 1]).await?;
                stream.shutdown().await?;
            } else {
                self.exchange_hello(gateway, 0).await?;
            }
            tally.record_response(began);
        }
    }

    async fn download(&self, tally: &MeasurementRecorder, gateway: SocketAddr) -> anyhow::Result<()> {
        let mut stream = self.exchange_hello(gateway, 2).await?;
        let mut part = vec![0; PART_BYTES];
        loop {
            let count = stream.read(&mut part).await?;
            anyhow::ensure!(count > 0, "a tunnel broke off");
            tally.record_transfer(count as f64 / 1e9);
        }
    }
}

async fn measure_idle_memory(
    clients: &TunnelClient,
    gateways: &[GatewayUnderTest],
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let mut each = Vec::new();
    for gateway in gateways {
        let open = async |count| {
            let opened = (0..count).map(|_| clients.exchange_hello(gateway.listen, 0));
            let opened = stream::iter(opened)
                .buffer_unordered(CONCURRENCY)
                .try_collect::<Vec<_>>();
            let opened = opened.await.with_context(|| gateway.contender.to_string())?;
            tokio::time::sleep(SETTLE_TIME).await;
            anyhow::Ok((opened, MemoryUsage::read(&[gateway.process.pid])?.own))
        };
        // Exclude one-time allocations by opening some tunnels first.
        let (_first, before) = open(IDLE / 10).await?;
        let (_others, after) = open(IDLE).await?;
        each.push((gateway.contender, vec![(after - before) / 1024.0 / IDLE as f64]));
    }
    let figure = format!("memory of an idle tunnel, {IDLE} open");
    report.add_metric(
        figure,
        "KiB",
        each.into_iter().collect(),
        &[PerformanceTarget::Absolute(1.0)],
        Vec::new(),
    );
    Ok(())
}

async fn measure_bulk_throughput(
    bench: &BenchContext,
    clients: &TunnelClient,
    gateways: &[GatewayUnderTest],
    (relay, relay_pid): (SocketAddr, u32),
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let (mut rounds, mut floor) = (SamplesByProxy::new(), SamplesByProxy::new());
    for _ in 0..bench.args.rounds {
        let tally = MeasurementRecorder::default();
        let load = run_clients((0..STREAMS).map(|_| clients.download(&tally, relay)));
        let sample = measure_under_load(&[relay_pid], bench.window_duration(), &tally, load).await?;
        floor.entry(Isthmus).or_default().push(sample);
        for gateway in gateways {
            let tally = MeasurementRecorder::default();
            let load = run_clients((0..STREAMS).map(|_| clients.download(&tally, gateway.listen)));
            let sample = bench
                .measure_sample(gateway.contender, &[gateway.process.pid], &tally, load)
                .await?;
            rounds.entry(gateway.contender).or_default().push(sample);
        }
    }
    let name = |what: &str| format!("bulk through the gateway, {STREAMS} streams: {what}");
    let control = machine::read_congestion_control();
    let paced = (control == "bbr").then(|| {
        "congestion control is bbr, which paces loopback: set net.ipv4.tcp_congestion_control to cubic".to_owned()
    });
    let cpu = extract_sample_values(&rounds, |sample| sample.cpu_us / 1e6);
    report.add_metric(name("CPU"), "s per GB", cpu, &[], paced.into_iter().collect());
    report.add_throughput(&name("speed"), "Gbit/s", &rounds, 8.0);
    rounds.retain(|who, _| *who == Isthmus);
    report.add_cpu_ratio(&name("CPU over a relay that only splices"), &rounds, &floor, 1.05);
    Ok(())
}
