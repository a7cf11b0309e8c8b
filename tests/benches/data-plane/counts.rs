//! Counts the instructions, allocations and system calls of a request with Valgrind's Callgrind. They vary less than CPU time,
//! but include work that runs on timers, so a busy machine raises them. Instructions in the kernel are not counted.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::Context as _;
use tokio::process::Command;

use crate::{
    BenchContext,
    contender::{ProxyBinary, ProxyImplementation},
    grpc,
    load::{self, MeasurementRecorder},
    pair::STREAMS,
    report::DataPlaneReport,
    sidecars::{self, HOST, SidecarPair},
};

/// Callgrind slows code down by a factor of about 50, and HAProxy begins with a TLS handshake for each stream.
const WARMUP: Duration = Duration::from_secs(8);
const WINDOW: Duration = Duration::from_secs(3);
/// These enter the kernel only under Valgrind, which hides the vDSO.
const CLOCKS: [&str; 2] = ["clock_gettime", "gettimeofday"];
const EVENTS: [&str; 3] = ["instructions", "allocations", "system calls"];

/// One count for each of [`EVENTS`].
type EventCounts = [f64; 3];

#[derive(Clone, Copy)]
enum CountedLoad {
    Http { connections: usize },
    Grpc,
}

impl CountedLoad {
    const ALL: [Self; 3] = [
        Self::Http { connections: 1 },
        Self::Http { connections: 32 },
        Self::Grpc,
    ];

    fn name(self) -> String {
        match self {
            Self::Http { connections } => format!("pair, HTTP/1.1, {connections} connections"),
            Self::Grpc => format!("pair, unary gRPC, {STREAMS} streams"),
        }
    }

    /// Returns the number of responses.
    async fn run(self, pair: &SidecarPair, length: Duration) -> anyhow::Result<f64> {
        let tally = MeasurementRecorder::default();
        match self {
            Self::Http { connections } => {
                let requests = [load::encode_get_request(HOST, "/")];
                let load = load::run_http_load(&tally, pair.http, &requests, connections);
                tally.count_for(length, load).await
            }
            Self::Grpc => {
                let authority = format!("{HOST}:90");
                let load = grpc::run_grpc_load(&tally, pair.grpc, &authority, STREAMS);
                tally.count_for(length, load).await
            }
        }
    }
}

pub(crate) async fn count_request_costs(
    bench: &BenchContext,
    dir: &Path,
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let profiles = bench.args.dir.join("callgrind");
    fs::create_dir_all(&profiles)?;
    let mut counts = BTreeMap::new();
    // Envoy takes minutes to start under Valgrind.
    for program in bench
        .programs
        .iter()
        .filter(|it| it.contender != ProxyImplementation::Envoy)
    {
        let runner = "valgrind --tool=callgrind --collect-systime=yes --compress-strings=no --fair-sched=yes";
        let output = format!("--callgrind-out-file={}/%p", profiles.display());
        let program = ProxyBinary {
            runner: runner.split(' ').map(str::to_owned).chain([output]).collect(),
            ..program.clone()
        };
        let pair = sidecars::start_verified_pair(bench, &program, dir).await?;
        let mut each = Vec::new();
        for (at, load) in CountedLoad::ALL.into_iter().enumerate() {
            load.run(&pair, WARMUP).await?;
            // Callgrind's `zero` would keep the warm-up's system calls.
            dump_counts(&pair).await?;
            let responses = load.run(&pair, WINDOW).await?;
            dump_counts(&pair).await?;
            let mut sum = EventCounts::default();
            for (pid, side) in pair.pids().into_iter().zip(["client", "server"]) {
                // Callgrind numbers its dumps from 1. They are kept for `callgrind_annotate`.
                let kept = profiles.join(format!("{}-{at}-{side}.out", pair.contender));
                fs::rename(profiles.join(format!("{pid}.{}", 2 * at + 2)), &kept)?;
                let counted = parse_profile(&fs::read_to_string(&kept)?).context("the profile has no totals")?;
                sum = std::array::from_fn(|event| sum[event] + counted[event] / responses);
            }
            each.push(sum);
        }
        counts.insert(pair.contender, each);
    }
    for (at, load) in CountedLoad::ALL.into_iter().enumerate() {
        for (event, name) in EVENTS.into_iter().enumerate() {
            let values = counts.iter().map(|(who, each)| (*who, vec![each[at][event]]));
            report.add_metric(
                format!("{}: {name}", load.name()),
                "each",
                values.collect(),
                &[],
                Vec::new(),
            );
        }
    }
    Ok(())
}

/// Makes Callgrind in both proxies write its counts and start from zero.
async fn dump_counts(pair: &SidecarPair) -> anyhow::Result<()> {
    for pid in pair.pids() {
        let output = Command::new("vgdb")
            .args([&format!("--pid={pid}"), "dump"])
            .output()
            .await;
        let output = output.context("cannot run vgdb; install valgrind")?;
        anyhow::ensure!(
            output.status.success(),
            "vgdb: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}

/// Whether `function` belongs to the C library's allocator or to mimalloc, whose entry points change between its
/// versions. HAProxy's own pools do not.
fn is_in_allocator(function: &str) -> bool {
    ["malloc", "calloc", "realloc"].contains(&function) || function.trim_start_matches('_').starts_with("mi_")
}

/// Reads a profile whose events are `Ir sysCount sysTime`.
fn parse_profile(profile: &str) -> Option<EventCounts> {
    let (mut caller, mut callee) = ("", "");
    let (mut is_clock, mut allocations, mut clock_reads) = (false, 0.0, 0.0);
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            caller = name;
            is_clock = CLOCKS.iter().any(|clock| name.contains(clock));
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            if !is_in_allocator(caller) && is_in_allocator(callee) && callee.contains("alloc") {
                allocations += calls.split(' ').next()?.parse::<f64>().ok()?;
            }
            // The next line repeats the callee's costs.
            lines.next();
        } else if let Some(totals) = line.strip_prefix("totals: ") {
            let mut totals = totals.split(' ').map_while(|count| count.parse().ok());
            return Some([totals.next()?, allocations, totals.next()? - clock_reads]);
        } else if is_clock && !line.contains('=') {
            clock_reads += line.split(' ').nth(2).map_or(Ok(0.0), str::parse).ok()?;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_counts_calls_to_allocators_and_no_clock_reads() {
        let profile = "events: Ir sysCount sysTime\nfn=handle\n0 10\ncfn=malloc\ncalls=3 0\n0 90\n\
                       cfn=free\ncalls=3 0\n0 60\ncfn=mi_malloc_aligned\ncalls=2 0\n0 40\n\
                       fn=clock_gettime@@GLIBC_2.17\n0 5 4 1\n+1 3\n\ntotals: 200 11 1\n";
        assert_eq!(parse_profile(profile), Some([200.0, 5.0, 7.0]));
        assert_eq!(parse_profile("events: Ir\n"), None);
    }

    #[test]
    fn profile_counts_each_entry_into_mimalloc_once() {
        let profile = "fn=handle\ncfn=mi_wmalloc_small\ncalls=4 0\n0 9\ncfn=mi_realloc\ncalls=1 0\n0 9\n\
                       cfn=mi_free\ncalls=5 0\n0 9\nfn=mi_realloc\ncfn=_mi_theap_realloc_zero\ncalls=1 0\n0 9\n\
                       fn=_mi_theap_realloc_zero\ncfn=mi_malloc\ncalls=1 0\n0 9\ntotals: 200 0 0\n";
        assert_eq!(parse_profile(profile), Some([200.0, 5.0, 0.0]));
    }
}
