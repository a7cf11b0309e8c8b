//! What the registry has reported about this proxy's Kubernetes pod. A report from a node that is behind changes nothing.
//! The state is saved, so that it outlasts a restart of the container while the registry is down.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};

use mesh::{
    model::{FRONTED_ADDRESS_LABEL, NODE_LABEL, NODE_ZONE_LABEL},
    ops::{retry_save, write_atomically},
    runtime::clock,
};
use prost::Message;
use proto::registry::v1 as pb;
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};

use crate::{config::Config, telemetry::DEPLOYMENT_LABEL};

/// Name of the file in `data_dir`.
const FILE_NAME: &str = "pod";

/// The pod as Kubernetes describes it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ReportedPod {
    /// `None` until the first report.
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) addresses: Vec<IpAddr>,
    /// The ports that the pod's NetworkPolicies open to all clients of the inbound listener. `None` until reported.
    pub(super) open_ports: Option<pb::OpenPorts>,
    /// The Services whose EndpointSlices list the pod. `None` if the registry does not report them; selectors and the
    /// proxy's own health checks then decide.
    pub(super) memberships: Option<Vec<pb::PodMembership>>,
}

impl ReportedPod {
    /// The workload's current labels.
    pub(crate) fn workload_labels(&self, config: &Config) -> BTreeMap<String, String> {
        let configured = &config.workload.labels;
        let mut labels = self.labels.as_ref().unwrap_or(configured).clone();
        if let Some(name) = configured.get(DEPLOYMENT_LABEL) {
            labels
                .entry(DEPLOYMENT_LABEL.to_owned())
                .or_insert_with(|| name.clone());
        }
        if let Some(node) = configured.get(NODE_LABEL) {
            labels.insert(NODE_LABEL.to_owned(), node.clone());
        }
        // Tells routing that the client is behind the shared proxy.
        if let Some(pod) = config.application {
            labels.insert(FRONTED_ADDRESS_LABEL.to_owned(), pod.to_string());
        }
        labels
    }
}

/// Merges the reports of all registry nodes that the proxy attaches to.
pub(crate) struct PodStateTracker {
    state: pb::PodState,
    /// When the versions of the metadata and of the memberships were first received.
    metadata_since: Instant,
    memberships_since: Instant,
    /// Whether a registry node has been too far behind to know the pod before the first report.
    was_unknown: bool,
    file: PathBuf,
}

impl PodStateTracker {
    /// Starts from the saved state, if there is one.
    pub(crate) fn load(config: &Config) -> Self {
        let file = config.data_dir.join(FILE_NAME);
        let saved = config.workload.pod.as_ref().and_then(|_| std::fs::read(&file).ok());
        let saved = saved.and_then(|bytes| pb::PodState::decode(bytes.as_slice()).ok());
        let mut tracker = Self::new(saved.unwrap_or_default(), file, clock::now());
        // A pod gets a new address if its sandbox is recreated. The EndpointSlices listed the old one.
        let addresses = tracker.pod().addresses;
        if !config.pod_address().is_some_and(|own| addresses.contains(&own))
            && let Some(memberships) = &mut tracker.state.memberships
        {
            memberships.services.clear();
        }
        tracker
    }

    fn new(state: pb::PodState, file: PathBuf, now: Instant) -> Self {
        Self {
            state,
            metadata_since: now,
            memberships_since: now,
            was_unknown: false,
            file,
        }
    }

    pub(crate) fn pod(&self) -> ReportedPod {
        let (metadata, memberships) = (self.state.metadata.as_ref(), self.state.memberships.as_ref());
        let addresses = metadata.into_iter().flat_map(|metadata| &metadata.addresses);
        ReportedPod {
            labels: metadata.map(|metadata| metadata.labels.clone()),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            open_ports: metadata.and_then(|metadata| metadata.open_ports.clone()),
            memberships: memberships.map(|memberships| memberships.services.clone()),
        }
    }

    fn merge(&mut self, report: pb::PodState, now: Instant) {
        let state = &mut self.state;
        if !report.unavailable.is_empty() {
            // The memberships would get no more updates. The last labels are still better than those from injection.
            (state.memberships, state.unavailable) = (None, report.unavailable);
            // Nor would anybody report a new NetworkPolicy.
            if let Some(metadata) = &mut state.metadata {
                metadata.open_ports = Some(pb::OpenPorts::default());
            }
            return;
        }
        self.was_unknown |= state.metadata.is_none() && report.metadata.is_none();
        // Such a pod already serves by selectors. The node's watch of pods may catch up before that of EndpointSlices, so
        // it goes on until a slice lists it.
        let is_unlisted = report.memberships.as_ref().is_none_or(|it| it.services.is_empty());
        let keeps_selectors =
            self.was_unknown && state.memberships.is_none() && report.metadata.is_some() && is_unlisted;
        if let Some(mut metadata) = report.metadata {
            let held = state.metadata.as_ref().and_then(|held| held.version);
            if accept_version(metadata.version, held, &mut self.metadata_since, now) {
                // A registry node may report before it has listed the NetworkPolicies and the Kubernetes nodes.
                let mut last = state.metadata.take().unwrap_or_default();
                metadata.open_ports = metadata.open_ports.or(last.open_ports);
                if let Some((key, zone)) = last.labels.remove_entry(NODE_ZONE_LABEL) {
                    metadata.labels.entry(key).or_insert(zone);
                }
                state.metadata = Some(metadata);
                // A pod without an address is in no EndpointSlice.
                state.memberships.get_or_insert_default();
            }
            state.unavailable.clear();
        }
        if keeps_selectors {
            state.memberships = None;
        } else if let Some(memberships) = report.memberships {
            let held = state.memberships.as_ref().and_then(|held| held.version);
            if accept_version(memberships.version, held, &mut self.memberships_since, now) {
                state.memberships = Some(memberships);
            }
        }
    }

    /// Merges, publishes and saves each report. Returns when the lease task has ended.
    pub(crate) async fn run(self, reports: watch::Receiver<pb::PodState>, pod: watch::Sender<ReportedPod>) {
        // A slow disk must not delay the next report.
        let (unsaved, states) = watch::channel(pb::PodState::default());
        let saving = save_states(self.file.clone(), states);
        tokio::join!(self.follow_reports(reports, pod, unsaved), saving);
    }

    async fn follow_reports(
        mut self,
        mut reports: watch::Receiver<pb::PodState>,
        pod: watch::Sender<ReportedPod>,
        unsaved: watch::Sender<pb::PodState>,
    ) {
        while reports.changed().await.is_ok() {
            let (report, before) = (reports.borrow_and_update().clone(), self.state.clone());
            self.merge(report, clock::now());
            if self.state == before {
                continue;
            }
            let (reason, now) = (&self.state.unavailable, self.pod());
            if !reason.is_empty() && *reason != before.unavailable {
                warn!("using selectors and the proxy's own health checks instead of EndpointSlices: {reason}");
            } else if now.memberships.is_some() && before.memberships.is_none() {
                info!("following the pod's labels and EndpointSlices");
            }
            pod.send_if_modified(|held| std::mem::replace(held, now.clone()) != now);
            unsaved.send_replace(self.state.clone());
        }
    }
}

/// Whether an offered version is at least as recent as the one held since `since`, and if it is a new one, records when
/// it arrived. A lower version counts if the node listed the objects later: a list does not show the versions of
/// deleted objects, and restoring etcd lowers all versions.
fn accept_version(
    offered: Option<pb::ObservedVersion>,
    held: Option<pb::ObservedVersion>,
    since: &mut Instant,
    now: Instant,
) -> bool {
    let (offered, held) = (offered.unwrap_or_default(), held.unwrap_or_default());
    let is_listed_later = Duration::from_millis(offered.listed_ms_ago) < now.duration_since(*since);
    let is_accepted = offered.resource_version >= held.resource_version || is_listed_later;
    if is_accepted && offered.resource_version != held.resource_version {
        *since = now;
    }
    is_accepted
}

/// Saves the latest state until its sender is dropped.
async fn save_states(file: PathBuf, mut states: watch::Receiver<pb::PodState>) {
    while states.changed().await.is_ok() {
        let save = || {
            let (path, bytes) = (file.clone(), states.borrow_and_update().encode_to_vec());
            async { tokio::task::spawn_blocking(move || write_atomically(&path, &bytes)).await? }
        };
        retry_save("the pod's state", save).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A report that the pod has the label `role` and is in the Service of that name.
    fn build_report(role: &str, pod_version: u64, slices_version: u64, listed_ms_ago: u64) -> pb::PodState {
        let version = |resource_version| pb::ObservedVersion {
            resource_version,
            listed_ms_ago,
        };
        pb::PodState {
            metadata: Some(pb::PodMetadata {
                version: Some(version(pod_version)),
                labels: [("role".to_owned(), role.to_owned())].into(),
                addresses: vec!["10.0.0.5".to_owned()],
                open_ports: None,
            }),
            memberships: Some(pb::PodMemberships {
                version: Some(version(slices_version)),
                services: vec![pb::PodMembership {
                    service: role.to_owned(),
                    ..pb::PodMembership::default()
                }],
            }),
            unavailable: String::new(),
        }
    }

    fn describe(pod: &ReportedPod) -> String {
        let services = pod.memberships.as_ref().map(|all| {
            let names: Vec<_> = all.iter().map(|membership| membership.service.as_str()).collect();
            names.join(",")
        });
        let role = pod.labels.as_ref().map_or("?", |labels| labels["role"].as_str());
        format!("{role} in [{}]", services.as_deref().unwrap_or("?"))
    }

    #[test]
    fn node_that_is_behind_rolls_nothing_back() {
        let start = clock::now();
        let mut tracker = PodStateTracker::new(pb::PodState::default(), PathBuf::new(), start);
        let mut merge = |seconds, report| {
            tracker.merge(report, start + Duration::from_secs(seconds));
            describe(&tracker.pod())
        };
        assert_eq!(merge(0, pb::PodState::default()), "? in [?]");
        assert_eq!(
            merge(1, build_report("replica", 10, 20, HOUR_MS)),
            "replica in [replica]"
        );
        assert_eq!(merge(2, pb::PodState::default()), "replica in [replica]", "not synced");
        assert_eq!(
            merge(3, build_report("primary", 9, 19, HOUR_MS)),
            "replica in [replica]"
        );
        // The two watches of a node are independent.
        assert_eq!(
            merge(4, build_report("primary", 11, 19, HOUR_MS)),
            "primary in [replica]"
        );
        assert_eq!(
            merge(5, build_report("primary", 11, 21, HOUR_MS)),
            "primary in [primary]"
        );
        assert_eq!(
            merge(60, build_report("replica", 2, 3, 1_000)),
            "replica in [replica]",
            "listed after the held state arrived"
        );
    }

    #[test]
    fn pod_that_started_unknown_keeps_its_services_until_a_slice_lists_it() {
        let (now, listed) = (clock::now(), build_report("web", 1, 1, 0));
        let (mut without_address, mut unlisted) = (listed.clone(), listed.clone());
        without_address.memberships = None;
        unlisted.memberships.as_mut().unwrap().services.clear();
        let mut tracker = PodStateTracker::new(pb::PodState::default(), PathBuf::new(), now);
        for (report, expected) in [
            (pb::PodState::default(), "? in [?]"),
            (without_address, "web in [?]"),
            (unlisted.clone(), "web in [?]"),
            (listed, "web in [web]"),
            (unlisted, "web in []"),
        ] {
            tracker.merge(report, now);
            assert_eq!(describe(&tracker.pod()), expected);
        }
    }

    #[test]
    fn registry_without_pod_reports_ends_memberships_but_not_labels() {
        let now = clock::now();
        let mut tracker = PodStateTracker::new(build_report("primary", 1, 1, 0), PathBuf::new(), now);
        let unavailable = pb::PodState {
            unavailable: "too old".to_owned(),
            ..pb::PodState::default()
        };
        tracker.merge(unavailable, now);
        assert_eq!(describe(&tracker.pod()), "primary in [?]");
        let without_address = pb::PodState {
            memberships: None,
            ..build_report("replica", 2, 2, 0)
        };
        tracker.merge(without_address, now);
        assert_eq!(describe(&tracker.pod()), "replica in []");
    }

    #[test]
    fn open_ports_outlast_a_node_that_is_starting_but_not_one_that_cannot_report() {
        let now = clock::now();
        let ports = pb::OpenPorts {
            ranges: vec![pb::PortRange { first: 1, last: 80 }],
        };
        let mut report = build_report("primary", 1, 1, 0);
        report.metadata.as_mut().unwrap().open_ports = Some(ports.clone());
        let mut tracker = PodStateTracker::new(report, PathBuf::new(), now);
        tracker.merge(build_report("primary", 2, 2, 0), now);
        assert_eq!(tracker.pod().open_ports, Some(ports));
        let unavailable = pb::PodState {
            unavailable: "too old".to_owned(),
            ..pb::PodState::default()
        };
        tracker.merge(unavailable, now);
        assert_eq!(tracker.pod().open_ports, Some(pb::OpenPorts::default()));
    }

    #[tokio::test]
    async fn state_outlasts_a_restart_at_the_same_address() {
        let directory = tempfile::tempdir().unwrap();
        let load = |address: &str| {
            let text = format!(
                "region = 'eu'\ncluster = 'eu'\nregistry = ['127.0.0.1:1']\ndata_dir = '{}'\n\
                 [workload]\npod = 'db-0'\nnamespace = 'shop'\naddress = '{address}'\n",
                directory.path().display()
            );
            PodStateTracker::load(&Config::parse(&text).unwrap())
        };
        let (reports, received) = watch::channel(pb::PodState::default());
        let (sender, published) = watch::channel(ReportedPod::default());
        reports.send_replace(build_report("primary", 1, 1, 0));
        drop(reports);
        load("10.0.0.5").run(received, sender).await;
        assert_eq!(describe(&published.borrow()), "primary in [primary]");
        assert_eq!(describe(&load("10.0.0.5").pod()), "primary in [primary]");
        assert_eq!(describe(&load("10.0.0.6").pod()), "primary in []");
    }

    #[test]
    fn report_without_a_zone_keeps_the_last_one() {
        let mut tracker = PodStateTracker::new(pb::PodState::default(), PathBuf::new(), clock::now());
        for (zone, expected) in [(Some("x"), "x"), (None, "x"), (Some("y"), "y")] {
            let mut report = pb::PodState::default();
            let labels = &mut report.metadata.get_or_insert_default().labels;
            labels.extend(zone.map(|zone| (NODE_ZONE_LABEL.to_owned(), zone.to_owned())));
            tracker.merge(report, clock::now());
            assert_eq!(tracker.pod().labels.unwrap()[NODE_ZONE_LABEL], expected);
        }
    }
}
