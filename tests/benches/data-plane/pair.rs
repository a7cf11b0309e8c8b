//! Benchmarks a sidecar pair with 1 KB HTTP/1.1 responses at 1, 32 and 256 connections, and with unary gRPC calls.

use std::path::Path;

use crate::{
    BenchContext,
    contender::ProxyImplementation::{Envoy, Haproxy},
    load::{self, MeasurementRecorder, measure_under_load},
    report::{DataPlaneReport, PerformanceTarget, SamplesByProxy},
    sidecars::{self, HOST},
};

/// Connection counts, each with the maximum CPU per request relative to HAProxy and to Envoy.
const LEVELS: [(usize, f64, f64); 3] = [(1, 0.65, 0.35), (32, 0.75, 0.25), (256, 0.75, 0.25)];
/// Number of concurrent gRPC calls.
pub(crate) const STREAMS: usize = 32;

pub(crate) async fn bench_http_sidecars(
    bench: &BenchContext,
    dir: &Path,
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let requests = [load::encode_get_request(HOST, "/")];
    for (connections, ..) in LEVELS {
        let tally = MeasurementRecorder::default();
        let straight = load::run_http_load(&tally, bench.backend.http, &requests, connections);
        let alone = measure_under_load(&[], bench.window_duration(), &tally, straight).await?;
        println!(
            "load generator and backend without a proxy, {connections} connections: {:.1} us a request, {:.0} requests/s",
            alone.load_cpu_us, alone.rate
        );
    }
    let pairs = sidecars::start_sidecar_pairs(bench, dir).await?;
    for (connections, over_haproxy, over_envoy) in LEVELS {
        let mut rounds = SamplesByProxy::new();
        for _ in 0..bench.args.rounds {
            for pair in &pairs {
                let tally = MeasurementRecorder::default();
                let load = load::run_http_load(&tally, pair.http, &requests, connections);
                let sample = bench.measure_sample(pair.contender, &pair.pids(), &tally, load).await?;
                rounds.entry(pair.contender).or_default().push(sample);
            }
        }
        let name = |what: &str| format!("pair, HTTP/1.1, {connections} connections: {what}");
        let bars = [
            PerformanceTarget::RelativeTo(Haproxy, over_haproxy),
            PerformanceTarget::RelativeTo(Envoy, over_envoy),
        ];
        report.add_cpu_time(&name("CPU of a request"), &rounds, &bars);
        report.add_wakeups(&name("wake-ups"), &rounds);
        report.add_throughput(&name("requests"), "per second", &rounds, 1.0);
        report.add_latencies(name, &rounds);
    }
    Ok(())
}

/// Benchmarks unary gRPC calls.
pub(crate) async fn bench_grpc_sidecars(
    bench: &BenchContext,
    dir: &Path,
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let pairs = sidecars::start_sidecar_pairs(bench, dir).await?;
    let mut rounds = SamplesByProxy::new();
    for _ in 0..bench.args.rounds {
        for pair in &pairs {
            let tally = MeasurementRecorder::default();
            let authority = format!("{HOST}:90");
            let load = crate::grpc::run_grpc_load(&tally, pair.grpc, &authority, STREAMS);
            let sample = bench.measure_sample(pair.contender, &pair.pids(), &tally, load).await?;
            rounds.entry(pair.contender).or_default().push(sample);
        }
    }
    let name = |what: &str| format!("pair, unary gRPC, {STREAMS} streams: {what}");
    report.add_cpu_time(
        &name("CPU of a call"),
        &rounds,
        &[
            PerformanceTarget::RelativeTo(Haproxy, 0.8),
            PerformanceTarget::RelativeTo(Envoy, 0.4),
        ],
    );
    report.add_wakeups(&name("wake-ups"), &rounds);
    report.add_throughput(&name("calls"), "per second", &rounds, 1.0);
    report.add_latencies(name, &rounds);
    Ok(())
}
