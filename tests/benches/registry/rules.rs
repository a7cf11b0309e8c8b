//! What a real sidecar that calls one service pays for the services and rules that it does not use.

use std::{ops::Range, path::Path, time::Duration};

use admin_client::RegistryAdminClient;
use bench::BenchAgent;
use lab::LabRegion;
use mesh::{
    ops::MetricsRegistry,
    renew::{ObtainIdentityOptions, obtain_identity},
    runtime::{Shutdown, TaskSupervisor, clock},
};
use proto::registry::v1 as pb;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    RegistryBenchArgs,
    growth::{Costs, print_growth, start_regions},
    process::{read_anonymous_mb, read_thread_seconds, read_written_bytes},
    report::{BenchTargetBound::AtMost, RegistryBenchReport},
    sidecar::SubscribedProxy,
};

const TARGET_SERVICES: usize = 5_000;
const SERVICES_PER_NAMESPACE: usize = 25;
const PEERS: usize = 10;
const CHANGES: u32 = 20;
/// Long enough for a process to return its free memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// Each peer's status is committed once in this time.
const IDLE_TIME: Duration = Duration::from_secs(32);
const MEMORY: &str = "sidecar memory (MB)";
const IDLE_WRITES: &str = "sidecar writes while idle (bytes a minute)";
const CHANGE_WRITES: &str = "sidecar writes for an unused change (bytes)";

pub(crate) async fn bench_unused_rules(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut labs = start_regions(args, dir, bench::SETTINGS, PEERS).await?;
    let region = &labs[0].regions[0];
    let admin = region.admin().await.map_err(anyhow::Error::msg)?;
    let (mut costs, mut added) = (Vec::new(), 0);
    for size in [2, args.services / 10, args.services] {
        println!("{size} services");
        add_services(region, &admin, std::mem::replace(&mut added, size)..size).await?;
        costs.push(measure_sidecar(args, region, &admin, &dir.join(size.to_string()), size).await?);
    }
    println!("{added} services, each with a cluster IP as in Kubernetes");
    apply(&admin, (0..added).map(build_selector).collect()).await?;
    costs.push(measure_sidecar(args, region, &admin, &dir.join("selectors"), added).await?);
    print_growth("services", added, TARGET_SERVICES, [&costs[1], &costs[2]]);
    for (figure, unit, value, bar) in [
        (
            "sidecar memory over an empty region",
            "times",
            costs[2].get(MEMORY) / costs[0].get(MEMORY),
            1.3,
        ),
        (
            "the same with cluster IPs",
            "times",
            costs[3].get(MEMORY) / costs[0].get(MEMORY),
            1.3,
        ),
        (
            "sidecar writes for an unused change",
            "bytes",
            costs[2].get(CHANGE_WRITES),
            0.0,
        ),
        (
            "sidecar writes in an idle minute",
            "bytes",
            costs[2].get(IDLE_WRITES),
            0.0,
        ),
    ] {
        report.add_registry_only_metric(figure, unit, &[value], AtMost(bar));
    }
    for lab in &mut labs {
        lab.kill_all().await;
    }
    Ok(())
}

async fn measure_sidecar(
    args: &RegistryBenchArgs,
    region: &LabRegion,
    admin: &RegistryAdminClient,
    dir: &Path,
    services: usize,
) -> anyhow::Result<Costs> {
    let proxy = SubscribedProxy::start(args, region, dir, ["svc-0.team-0".to_owned()]).await?;
    let (pid, mut costs) = (proxy.child.pid(), Costs::default());
    sleep(SETTLE_TIME).await;
    let start = (read_thread_seconds(pid)?, read_written_bytes(pid)?);
    sleep(IDLE_TIME).await;
    let (idle, began) = ((read_thread_seconds(pid)?, read_written_bytes(pid)?), clock::now());
    costs.add(MEMORY, read_anonymous_mb(pid)?);
    costs.add(
        "registry node memory (MB)",
        read_anonymous_mb(region.nodes[0].process.pid())?,
    );
    costs.add(IDLE_WRITES, (idle.1 - start.1) * 60.0 / IDLE_TIME.as_secs_f64());
    for change in 1..=CHANGES {
        apply(admin, build_rules(services - 1, change + 1).into()).await?;
        sleep(Duration::from_millis(200)).await;
    }
    let background = (idle.0 - start.0) * began.elapsed().div_duration_f64(IDLE_TIME);
    let cpu = read_thread_seconds(pid)? - idle.0 - background;
    costs.add("sidecar CPU for an unused change (ms)", cpu * 1e3 / f64::from(CHANGES));
    costs.add(CHANGE_WRITES, (read_written_bytes(pid)? - idle.1) / f64::from(CHANGES));
    costs.time_commands(args, region).await?;
    proxy.child.kill().await;
    Ok(costs)
}

fn format_namespace(service: usize) -> String {
    format!("team-{}", service / SERVICES_PER_NAMESPACE)
}

/// Registers one workload for each namespace's services. The leases outlast the run.
async fn add_services(region: &LabRegion, admin: &RegistryAdminClient, services: Range<usize>) -> anyhow::Result<()> {
    let (tasks, all) = (
        TaskSupervisor::new(Shutdown::default()),
        Vec::from_iter(services.clone()),
    );
    for group in all.chunk_by(|one, other| format_namespace(*one) == format_namespace(*other)) {
        let namespace = format_namespace(group[0]);
        let names = group.iter().map(|at| format!("svc-{at}"));
        bench::grant_services_in(region, &namespace, bench::NAMESPACE, names).await?;
        let token = lab::join_token(admin, &namespace, bench::NAMESPACE).await;
        let token = token.map_err(anyhow::Error::msg)?;
        let options = ObtainIdentityOptions::new(None, Some(token), Vec::new());
        let identity = obtain_identity(options, &tasks, &MetricsRegistry::default()).await?;
        let workload = pb::Workload {
            namespace,
            services: group
                .iter()
                .map(|at| bench::build_service(format!("svc-{at}")))
                .collect(),
            ..bench::build_workload(format!("w-{}", group[0]), "")
        };
        BenchAgent::attach(
            &bench::open_channels(region.nodes[0].api, &identity, 1).await?[0],
            workload,
        )
        .await?;
    }
    tasks.shutdown().trigger();
    apply(admin, services.flat_map(|at| build_rules(at, 1)).collect()).await
}

async fn apply(admin: &RegistryAdminClient, objects: Vec<Value>) -> anyhow::Result<()> {
    for part in objects.chunks(500) {
        lab::apply_objects(admin, part).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

fn build_object(group: &str, kind: &str, service: usize, spec: &Value) -> Value {
    let metadata = json!({"name": format!("svc-{service}"), "namespace": format_namespace(service)});
    json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec})
}

fn build_rules(service: usize, version: u32) -> [Value; 3] {
    let host = format!("svc-{service}");
    let route = json!({"timeout": format!("{version}s"), "route": [{"destination": {"host": host, "subset": "v1"}}]});
    let subset = json!({"name": "v1", "labels": {"version": "v1.24.3"}});
    let pool = json!({"connectionPool": {"tcp": {"maxConnections": 100 + version}}});
    let allow = json!({"from": [{"source": {"namespaces": [bench::NAMESPACE, format!("team-{version}")]}}]});
    [
        (
            "networking.istio.io",
            "DestinationRule",
            json!({"host": host, "subsets": [subset], "trafficPolicy": pool}),
        ),
        (
            "networking.istio.io",
            "VirtualService",
            json!({"hosts": [host], "http": [route]}),
        ),
        (
            "security.istio.io",
            "AuthorizationPolicy",
            json!({"selector": {"matchLabels": {"app": host}}, "rules": [allow]}),
        ),
    ]
    .map(|(group, kind, spec)| build_object(group, kind, service, &spec))
}

fn build_selector(service: usize) -> Value {
    let spec = json!({
        "selector": {"app": format!("svc-{service}")}, "accounts": [bench::NAMESPACE], "ports": [{"port": 80}],
        "cluster": "bench-1", "clusterIPs": [format!("10.96.{}.{}", service / 250, service % 250 + 1)],
    });
    build_object("isthmus.dev", "ServiceSelector", service, &spec)
}
