//! Checks that the metrics reference matches what the daemons expose: names, types, labels and help texts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use tests::{TestFederation, TestSidecar, TestSidecarSpec, eventually, http};

use super::ingress::fixture::TestIngress;

const PAGE: &str = "docs/reference/metrics.md";
const HEAD: &str = "\
# Metrics

The metrics that each daemon exposes on `/metrics`, in the Prometheus text format. This page is generated from running
daemons and checked by `cargo test --workspace --test stories -- metrics`. Durations are in seconds. If a histogram
compares the clocks of two machines, its description notes that.
An ingress and an egress gateway also expose the proxy's metrics for the parts that they share with it.

Within a region, these histograms follow a change from its proposal until a proxy applies it:

`isthmus_raft_queue_seconds` → `isthmus_raft_sync_seconds` → `isthmus_raft_commit_seconds` →
`isthmus_raft_apply_seconds` → `isthmus_watch_commit_to_published_seconds` → `isthmus_watch_commit_to_sent_seconds` →
`isthmus_watch_commit_to_applied_seconds` (measured by the registry; the proxy reports
`isthmus_view_commit_to_applied_seconds`).

Across regions, the order is `isthmus_federation_commit_to_exported_seconds` in the exporting region,
`isthmus_federation_import_seconds` and `isthmus_federation_commit_to_imported_seconds` in the importing region, and
`isthmus_federation_acknowledge_seconds` in the exporting region. The importing region then follows the steps above.
The total delay from a remote commit until a proxy applies it is `isthmus_federation_commit_to_imported_seconds` plus
`isthmus_view_commit_to_applied_seconds` in the importing region. Clock skew between the regions limits its accuracy.

| metric | kind | labels | shown by | what |
|---|---|---|---|---|
";

/// The prefix of metrics whose names Istio defines.
const ISTIO_PREFIX: &str = "istio_";

/// A metric as exposed on `/metrics`.
#[derive(Default)]
struct ExposedMetric {
    kind: String,
    labels: BTreeSet<String>,
    by: BTreeSet<&'static str>,
    help: String,
}

fn find_workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Parses one daemon's `/metrics` output and merges it into `exposed`.
fn collect_metrics(page: &str, by: &'static str, exposed: &mut BTreeMap<String, ExposedMetric>) {
    let mut helps: BTreeMap<&str, &str> = BTreeMap::new();
    let mut kinds: BTreeMap<&str, &str> = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            helps.insert(name, help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            kinds.insert(name, kind);
        }
    }
    for (name, kind) in &kinds {
        let entry = exposed.entry((*name).to_owned()).or_default();
        (*kind).clone_into(&mut entry.kind);
        entry.by.insert(by);
        helps.get(name).copied().unwrap_or_default().clone_into(&mut entry.help);
        let is_of = |line: &&str| {
            let full = line.split(['{', ' ']).next().unwrap_or_default();
            full.strip_prefix(name)
                .is_some_and(|rest| ["", "_bucket", "_sum", "_count"].contains(&rest))
        };
        for line in page.lines().filter(is_of) {
            let labels = line.split_once('{').and_then(|(_, rest)| rest.rsplit_once('}'));
            let labels = labels.map(|(labels, _)| labels.split("\",")).into_iter().flatten();
            let names = labels.filter_map(|label| Some(label.split_once('=')?.0.trim().to_owned()));
            entry.labels.extend(names.filter(|label| label != "le"));
        }
    }
}

async fn collect_ingress_metrics(ingress: &TestIngress<'_>) -> BTreeMap<String, ExposedMetric> {
    let (_, page) = http::fetch_admin_page(ingress.pages, "/metrics").await.unwrap();
    let mut exposed = BTreeMap::new();
    collect_metrics(&page, "ingress", &mut exposed);
    exposed.retain(|name, _| name.starts_with("isthmus_ingress_"));
    exposed
}

fn format_reference_row(name: &str, exposed: &ExposedMetric) -> String {
    let labels: Vec<_> = if name.starts_with(ISTIO_PREFIX) {
        vec!["[Istio's](telemetry.md)".to_owned()]
    } else {
        exposed.labels.iter().map(|label| format!("`{label}`")).collect()
    };
    let by: Vec<_> = exposed.by.iter().copied().collect();
    format!(
        "| `{name}` | {} | {} | {} | {} |",
        exposed.kind,
        labels.join(", "),
        by.join(", "),
        exposed.help
    )
}

/// Checks the reference's row for a proxy metric that only another story triggers.
pub(super) async fn assert_proxy_metric_is_documented(proxy: &TestSidecar, name: &str) {
    let (_, page) = http::fetch_admin_page(proxy.pages, "/metrics").await.unwrap();
    let mut exposed = BTreeMap::new();
    collect_metrics(&page, "proxy", &mut exposed);
    let row = format_reference_row(name, &exposed[name]);
    let reference = fs::read_to_string(find_workspace_root().join(PAGE)).unwrap();
    assert!(
        reference.lines().any(|line| line == row),
        "{PAGE} lacks this row: {row}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_reference_matches_exposed_metrics() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let (west, east) = (world.west_region(), world.east_region());
    let pay = west.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    west.connect_admin().await.export_service("pay.shop", &[]).await;
    let web = east.start_client_sidecar(TestSidecarSpec::new("web")).await;
    eventually("a request crosses the regions", async || {
        web.call_service("pay.shop").await.map(drop)
    })
    .await;
    // Trigger the metrics that only appear after an error.
    let _ = web.send_get("no-such-service.shop").await;
    east.connect_admin().await.set_tenant("shop", 0.02, 1.0).await.unwrap();
    eventually("the quota is spent", async || {
        web.send_get("pay.shop").await.is_ok_and(|reply| reply.status == 429)
    })
    .await;

    let pages = [
        ("registry", west.first_node().http),
        ("registry", east.first_node().http),
        ("gateway", west.gateway().pages),
        ("proxy", web.pages),
        ("proxy", pay.pages),
    ];
    let mut exposed = BTreeMap::new();
    for (by, address) in pages {
        let (status, page) = http::fetch_admin_page(address, "/metrics").await.unwrap();
        assert_eq!(status, 200, "{by}");
        collect_metrics(&page, by, &mut exposed);
    }
    exposed.extend(collect_ingress_metrics(&TestIngress::start(west).await).await);
    assert!(exposed.len() > 40, "{:?}", exposed.keys());
    let odd: Vec<_> = exposed
        .iter()
        .filter(|(name, exposed)| violates_metric_conventions(name, exposed))
        .map(|(name, _)| name)
        .collect();
    assert!(
        odd.is_empty(),
        "not named or described as Prometheus' users expect: {odd:?}"
    );

    let mut rows: BTreeMap<String, String> = exposed
        .iter()
        .map(|(name, exposed)| (name.clone(), format_reference_row(name, exposed)))
        .collect();
    let old = fs::read_to_string(find_workspace_root().join(PAGE)).unwrap_or_default();
    // Keep the reference's rows for metrics that this test does not trigger.
    for line in old.lines().filter(|line| line.starts_with("| `ist")) {
        let name = line.split('`').nth(1).unwrap().to_owned();
        rows.entry(name).or_insert_with(|| line.to_owned());
    }
    let mut page = HEAD.to_owned();
    for row in rows.values() {
        writeln!(page, "{row}").unwrap();
    }
    if page != old {
        let new = Path::new(env!("CARGO_TARGET_TMPDIR")).join("metrics.md");
        fs::write(&new, page).unwrap();
        panic!(
            "{PAGE} does not match the exposed metrics: review the difference, then cp {} {PAGE}",
            new.display()
        );
    }
}

fn violates_metric_conventions(name: &str, exposed: &ExposedMetric) -> bool {
    if name.starts_with(ISTIO_PREFIX) {
        return exposed.help.is_empty();
    }
    let counter = exposed.kind == "counter";
    let histogram = exposed.kind == "histogram";
    !(name.starts_with("isthmus_") || name.starts_with("process_"))
        || counter != name.ends_with("_total")
        || histogram && !name.ends_with("_seconds")
        || exposed.help.is_empty()
}
