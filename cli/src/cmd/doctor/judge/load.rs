//! Checks of disks, versions and the catalog. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{DiagnosisContext, DoctorCheckFindings, abbreviate_names, format_node_ids, gaps};
use crate::render::{format_millis, join_items, pluralize};

/// Sync latencies that trigger a warning and a failure. Slow syncs can cause elections.
const SYNC_SLOW_US: u64 = 100_000;
const SYNC_FAULT_US: u64 = 500_000;
/// A disk counts as nearly full if its free space is below this multiple of the registry's reserved space.
const NEARLY_FULL_FACTOR: u64 = 4;
/// A subscriber is lagging if an update stays unacknowledged for this long.
const LAG_MS: u64 = 30_000;

/// Checks free space and sync latency.
pub(super) fn check_disks(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    for report in &case.reports {
        let Some(disk) = &report.facts.disk else { continue };
        let (node, free, reserve) = (report.node, disk.free_mib, disk.reserve_mib);
        let space = format!("node {node}: {free} MiB free, {reserve} MiB in reserve");
        let next = "free some space on the volume of its data_dir; old logs of other programs are the usual cause";
        if free < reserve {
            findings.add_fault("disk-full", &format!("{space}; writes are refused"), next);
        } else if free < reserve.saturating_mul(NEARLY_FULL_FACTOR) {
            findings.add_warning("disk-nearly-full", &space, next);
        }
        if !disk.error.is_empty() {
            let text = format!("node {node} cannot write into its data_dir: {}", disk.error);
            let next = "check owner, mode and mount of data_dir, and the kernel's log";
            findings.add_fault("disk-unwritable", &text, next);
        } else if disk.sync_us >= SYNC_SLOW_US {
            let latency = format_millis(disk.sync_us / 1000);
            let text = format!("node {node} takes {latency} for a small durable write");
            let next = "put data_dir on a dedicated disk; check `iostat -x` there";
            match disk.sync_us >= SYNC_FAULT_US {
                true => findings.add_fault("disk-slow", &text, next),
                false => findings.add_warning("disk-slow", &text, next),
            }
        }
    }
    if findings.is_empty() {
        let disks = || case.reports.iter().filter_map(|report| report.facts.disk.as_ref());
        let slowest_ms = disks().map(|disk| disk.sync_us).max().unwrap_or(0) as f64 / 1e3;
        let least = disks().map(|disk| disk.free_mib).min().unwrap_or(0);
        let text = format!("a durable write takes {slowest_ms:.1}ms at most, {least} MiB are free");
        findings.add_ok(&text);
    }
}

/// Checks for version skew among nodes, proxies, gateways, peers and this binary.
pub(super) fn check_versions(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut running: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    // Skip components that report no version.
    let mut add = |version: &str, who: String| {
        if !version.is_empty() {
            running
                .entry(format_release_name(version).to_owned())
                .or_default()
                .insert(who);
        }
    };
    add(case.inputs.version, "this program".to_owned());
    for report in &case.reports {
        add(&report.facts.version, format_node_ids([report.node]));
        for subscriber in &report.facts.subscribers {
            add(&subscriber.version, subscriber.name.clone());
        }
    }
    for peer in &case.authoritative_report().facts.peers {
        add(&peer.version, format!("region {}", peer.region));
    }
    if running.len() < 2 {
        findings.add_ok(&format!("all run {}", running.into_keys().next().unwrap_or_default()));
    } else {
        let describe = |(version, who)| format!("{version}: {}", abbreviate_names(who));
        let text = join_items(running.iter().map(describe), "; ");
        let next = "finish the upgrade: registry nodes first, one after the other, then gateways, then proxies";
        findings.add_warning("version-skew", &text, next);
    }
    gaps::check_unenforced_rules(case, findings);
}

/// Names the releases that a reported version may mean: release 0.2.0 reports itself as 0.1.0.
fn format_release_name(version: &str) -> &str {
    match version {
        "0.1.0" => "0.1.0 or 0.2.0",
        other => other,
    }
}

/// Reports IDs that two processes use. Merges all nodes' reports, since each sees only its own streams.
fn check_duplicate_ids(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut claimed: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for contest in case.reports.iter().flat_map(|report| &report.facts.contests) {
        let addresses = contest.addresses.iter().map(String::as_str);
        claimed.entry(&contest.who).or_default().extend(addresses);
    }
    for (who, addresses) in claimed {
        let addresses = join_items(addresses, " and ");
        let text = format!("two processes use the id {who}, at {addresses}: each removes the other's endpoints");
        let next = "change the id (workload.id, or a gateway's id) in the configuration of one, and restart it";
        findings.add_fault("duplicate-id", &text, next);
    }
}

/// Checks for missing gateways, duplicate IDs, unverified or missing endpoints, lagging subscribers, and stalled or
/// conflicting rules.
pub(super) fn check_catalog(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let facts = case.authoritative_report().facts;
    if facts.exports > 0 && !facts.peers.is_empty() && facts.ready_gateways == 0 {
        let services = pluralize(facts.exports, "service");
        let text =
            format!("{services} exported, but no gateway of this region is ready: other regions cannot reach them");
        let next = "start one: isthmus gateway --config FILE; `journalctl -u isthmus-gateway` shows why it exited";
        findings.add_fault("no-gateway", &text, next);
    }
    case.add_node_findings("no-gateway", findings);
    case.add_node_findings("proxy-lost", findings);
    check_duplicate_ids(case, findings);
    if facts.unverified_endpoints > 0 {
        let endpoints = pluralize(facts.unverified_endpoints, "endpoint");
        let text = format!("{endpoints} unverified and still in service: their leases expired together");
        let next = "check the network between proxies and registry; `isthmus status` names the next command";
        findings.add_warning("mass-loss-held", &text, next);
    }
    for report in &case.reports {
        let slow = report.facts.subscribers.iter().filter(|one| one.lag_ms >= LAG_MS);
        let slow: BTreeSet<_> = slow.map(|subscriber| &subscriber.name).collect();
        if !slow.is_empty() {
            let (node, slow) = (report.node, abbreviate_names(&slow));
            let text = format!("subscribers of node {node} lag behind: {slow}");
            let next =
                "check CPU and logs of those proxies and gateways; until they catch up they route with an older view";
            findings.add_warning("subscriber-lag", &text, next);
        }
    }
    // The check of services names each of them, if the registry assesses them.
    if !facts.unserved.is_empty() && !matches!(case.inputs.health, Some(Ok(_))) {
        let services = abbreviate_names(&facts.unserved.iter().collect());
        let text = format!("no endpoint is ready in any region: {services}");
        let next =
            "`isthmus endpoints SERVICE` shows their state; the log of each proxy shows which health check fails";
        findings.add_fault("no-endpoint", &text, next);
    }
    for seen in &facts.stalled {
        let next = "correct the object or apply what it needs, or undo the change with isthmus rollback KIND NAME";
        findings.add_warning("rule-stalled", seen, next);
    }
    if !facts.overruled.is_empty() {
        let services = abbreviate_names(&facts.overruled.iter().collect());
        let text = format!("local callers use different rules than another region that runs the service: {services}");
        let next = "`isthmus get` shows the objects of both regions; keep an intended difference, such as a canary, and copy the rest from there";
        findings.add_warning("rules-differ", &text, next);
    }
    if findings.is_empty() {
        let drills = match facts.drills.len() {
            0 => String::new(),
            drills => format!("; {drills} drill(s) running, see isthmus drill list"),
        };
        let revision = facts.position.as_ref().map_or(0, |position| position.revision);
        findings.add_ok(&format!("revision {revision}{drills}"));
    }
}
