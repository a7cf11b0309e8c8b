//! Memory of a pair: idle, with 256 busy connections, and with 1,000 open requests for 50 MB each that nobody reads.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use mesh::runtime::clock;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::{
    Bench,
    load::{self, Tally, beside, connect},
    process::{Memory, forget_peak, peak},
    report::{Bar, Report},
    sidecars::{self, HOST, Pair},
};

/// What a start took for a moment is given back within this.
pub(crate) const SETTLED: Duration = Duration::from_secs(6);
const CONNECTIONS: usize = 256;
const UNREAD: usize = 1000;
/// For buffers to fill.
const PATIENCE: Duration = Duration::from_secs(20);
/// A pair that takes more is stopped there: this is a benchmark, not an attack on the machine.
const PAIR_BYTES_MAX: f64 = 4e9;
const MB: f64 = 1e6;

pub(crate) async fn run(bench: &Bench, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let pairs = sidecars::start(bench, dir).await?;
    tokio::time::sleep(SETTLED).await;
    let (mut idle, mut busy) = (Vec::new(), Vec::new());
    for pair in &pairs {
        idle.push((pair.contender, Memory::of(&pair.pids())?));
    }
    for pair in &pairs {
        let (tally, requests) = (Tally::default(), [load::get(HOST, "/")]);
        let load = load::http(&tally, pair.http, &requests, CONNECTIONS);
        let weigh = async {
            tokio::time::sleep(bench.length()).await;
            Memory::of(&pair.pids())
        };
        let memory = beside(load, weigh).await;
        busy.push((pair.contender, memory.with_context(|| pair.contender.to_string())?));
    }
    for (when, memory, most) in [
        ("idle".to_owned(), idle, 30.0),
        (format!("{CONNECTIONS} busy connections"), busy, 50.0),
    ] {
        let each = |of: fn(&Memory) -> f64| memory.iter().map(move |(who, memory)| (*who, vec![of(memory) / MB]));
        let resident = each(|memory| memory.resident).collect();
        let figure = format!("memory of a pair, {when}: resident");
        report.add(figure, "MB", resident, &[Bar::Ours(most)], Vec::new());
        let figure = format!("memory of a pair, {when}: shared pages in parts");
        let proportional = each(|memory| memory.proportional).collect();
        report.add(figure, "MB", proportional, &[], Vec::new());
    }
    let (mut callers, mut callees) = (Vec::new(), Vec::new());
    for pair in &pairs {
        let peaks = unread(pair).await;
        let [caller, callee] = peaks.with_context(|| pair.contender.to_string())?;
        callers.push((pair.contender, vec![caller / MB]));
        callees.push((pair.contender, vec![callee / MB]));
    }
    for (side, peaks) in [("caller's", callers), ("callee's", callees)] {
        let figure = format!("{UNREAD} unread answers of 50 MB: peak of the {side} proxy");
        report.add(
            figure,
            "MB",
            peaks.into_iter().collect(),
            &[Bar::Ours(100.0)],
            Vec::new(),
        );
    }
    Ok(())
}

/// The most that either proxy takes.
async fn unread(pair: &Pair) -> anyhow::Result<[f64; 2]> {
    let pids = pair.pids();
    pids.iter().try_for_each(|pid| forget_peak(*pid))?;
    let request = load::get(HOST, "/large");
    let mut streams = Vec::new();
    for _ in 0..UNREAD {
        let mut stream = connect(pair.http).await?;
        stream.write_all(&request).await?;
        streams.push(stream);
    }
    let (until, mut before) = (clock::now() + PATIENCE, 0.0);
    while clock::now() < until {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = Memory::of(&pids)?.resident;
        if now > PAIR_BYTES_MAX {
            println!("{}: stopped at {:.0} MB, it would take more", pair.contender, now / MB);
            break;
        }
        if now <= before && begun(&streams)? == UNREAD {
            break;
        }
        before = now;
    }
    let begun = begun(&streams)?;
    if begun < UNREAD {
        println!("{}: {begun} of {UNREAD} answers have begun", pair.contender);
    }
    let [caller, callee] = pids;
    Ok([peak(caller)?, peak(callee)?])
}

/// How many answers have begun. One that is an error ends the measurement.
fn begun(streams: &[TcpStream]) -> anyhow::Result<usize> {
    let mut begun = 0;
    for stream in streams {
        let mut start = [0; 12];
        let count = rustix::net::recv(
            stream,
            &mut start,
            rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT,
        );
        // Nothing there yet.
        let Ok((count, _)) = count else { continue };
        anyhow::ensure!(
            count < start.len() || start == *b"HTTP/1.1 200",
            "not the backend's answer: {}",
            String::from_utf8_lossy(&start)
        );
        begun += 1;
    }
    Ok(begun)
}
