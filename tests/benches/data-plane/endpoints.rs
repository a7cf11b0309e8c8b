//! What the size of a service costs its callers: requests to one service of 5,000 endpoints, beside requests to services of
//! five each.
//!
//! Both go through the same caller's proxy. Of a large service that uses some endpoints at a time (`outbound.endpoints_max`), and
//! there are so many small services that both sides have about as many connections: the only difference is how many endpoints
//! there are to choose from. (Five endpoints alone would have five connections that carry many requests at once, and what that
//! saves has nothing to do with choosing.) All endpoints lead to one callee of this
//! program's own, which accepts whatever server name it is called by. Only the caller's proxy is measured.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use mesh::{
    identity::{ALPN_H2, ClientAuth, Identity},
    runtime::clock,
};
use tokio_rustls::TlsAcceptor;

use crate::{
    Bench,
    backend::{listen, serve_http2},
    contender::Contender::Isthmus,
    load::{self, Tally, beside},
    ours::{NAMESPACE, Region},
    process::Memory,
    report::{Bar, Report, Rounds},
};

const ENDPOINTS: usize = 5000;
const FEW: usize = 5;
/// Small services; with their endpoints about as many connections as a large one has.
const SERVICES: usize = 6;
const CONNECTIONS: usize = 32;
/// For the caller's proxy to open its connections.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn run(bench: &Bench, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let ours = bench.programs.first().context("our program comes first")?;
    let mut region = Region::form(bench, ours, dir).await?;
    let few: Vec<_> = (0..SERVICES).map(|at| format!("few-{at}")).collect();
    let serves: Vec<_> = few.iter().map(String::as_str).chain(["many"]).collect();
    let identity = region.identity(&serves).await?;
    let opened = Arc::new(AtomicUsize::new(0));
    let callee = callee(bench, &identity, Arc::clone(&opened)).await?;
    let workloads = (0..ENDPOINTS).map(|at| {
        let few = (at / FEW < SERVICES).then(|| format!("few-{}", at / FEW));
        std::iter::once("many".to_owned()).chain(few).collect()
    });
    region.register(&identity, callee, workloads).await?;
    let (outbound, caller) = region.proxy("caller", None).await?;
    let many = vec![load::get(&format!("many.{NAMESPACE}"), "/")];
    let few = (0..SERVICES).map(|at| load::get(&format!("few-{at}.{NAMESPACE}"), "/"));
    let sides = [many, few.collect()];
    for requests in &sides {
        open_all(outbound, requests, &opened).await?;
    }
    let mut rounds = [Rounds::new(), Rounds::new()];
    for _ in 0..bench.args.rounds {
        for (requests, rounds) in sides.iter().zip(&mut rounds) {
            let tally = Tally::default();
            let load = load::http(&tally, outbound, requests, CONNECTIONS);
            let sample = bench.sample(Isthmus, &[caller.pid], &tally, load).await?;
            rounds.entry(Isthmus).or_default().push(sample);
        }
    }
    let [many, few] = rounds;
    report.cpu(
        "caller's proxy, one service of 5,000 endpoints: CPU of a request",
        &many,
        &[],
    );
    report.cpu("caller's proxy, 6 services of 5 endpoints: CPU of a request", &few, &[]);
    report.ratio("5,000 endpoints over 5: CPU of a request", &many, &few, 1.02);
    Ok(())
}

/// What a proxy takes more when the same load goes to 30 services instead of one: counters, routes and connections.
pub(crate) async fn run_destinations(bench: &Bench, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let ours = bench.programs.first().context("our program comes first")?;
    let mut region = Region::form(bench, ours, dir).await?;
    let names: Vec<_> = (0..30).map(|at| format!("service-{at}")).collect();
    let identity = region
        .identity(&names.iter().map(String::as_str).collect::<Vec<_>>())
        .await?;
    let opened = Arc::new(AtomicUsize::new(0));
    let callee = callee(bench, &identity, Arc::clone(&opened)).await?;
    region
        .register(&identity, callee, names.iter().map(|name| vec![name.clone()]))
        .await?;
    let (outbound, caller) = region.proxy("caller", None).await?;
    tokio::time::sleep(crate::memory::SETTLED).await;
    let requests: Vec<_> = names
        .iter()
        .map(|name| load::get(&format!("{name}.{NAMESPACE}"), "/"))
        .collect();
    open_all(outbound, &requests[..1], &opened).await?;
    let before = Memory::of(&[caller.pid])?.resident;
    open_all(outbound, &requests, &opened).await?;
    let more = (Memory::of(&[caller.pid])?.resident - before) / 1e6;
    let figure = "caller's proxy: memory of 30 destinations, more than of one";
    report.add(
        figure,
        "MB",
        [(Isthmus, vec![more])].into(),
        &[Bar::Ours(3.0)],
        Vec::new(),
    );
    Ok(())
}

/// Accepts every server name; counts connections.
async fn callee(bench: &Bench, identity: &Identity, opened: Arc<AtomicUsize>) -> anyhow::Result<SocketAddr> {
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Required, ALPN_H2));
    let tasks = bench.tasks.clone();
    let serve = move |stream| {
        let (acceptor, tasks, opened) = (acceptor.clone(), tasks.clone(), Arc::clone(&opened));
        async move {
            let stream = acceptor.accept(stream).await?;
            opened.fetch_add(1, Ordering::Relaxed);
            serve_http2(tasks, stream).await
        }
    };
    listen(&bench.tasks, serve).await
}

/// Sends requests until none of them needs a new connection.
async fn open_all(outbound: SocketAddr, requests: &[Vec<u8>], opened: &AtomicUsize) -> anyhow::Result<()> {
    let tally = Tally::default();
    let settled = async {
        let until = clock::now() + PATIENCE;
        let mut before = opened.load(Ordering::Relaxed);
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let now = opened.load(Ordering::Relaxed);
            if now > 0 && now == before {
                return Ok(());
            }
            anyhow::ensure!(clock::now() < until, "connections go on being opened: {now} so far");
            before = now;
        }
    };
    beside(load::http(&tally, outbound, requests, CONNECTIONS), settled).await
}
