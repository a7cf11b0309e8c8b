//! Monitors the capture rules, and makes the proxy unready while they are missing.
//!
//! The proxy may not read the firewall, so it tests it. `isthmus capture apply` adds one marker rule per direction, which redirects a
//! loopback address to 127.0.0.1. The probe connects to that address at the port of its own listener, and reaches no other socket.

use std::{
    fs, io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use mesh::{
    net::{listen::reset_on_close, platform::read_tracked_destination},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Readiness, ReadinessGuard, TaskSupervisor, clock},
};
use metrics::Gauge;
use tokio::net::{TcpListener, TcpStream};
use tracing::{debug, error, info, warn};

use crate::{addresses::Addresses, config::Config};

#[doc(hidden)]
pub use crate::compat::agent_capture::*;

const INTERVAL: Duration = Duration::from_secs(1);
/// Probe interval until the firewall's capture rules are first seen, for at most `STARTUP`. It is short because the
/// rules are often applied just after the proxy starts.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
const STARTUP: Duration = Duration::from_secs(30);
/// Timeout of one probe. A loopback connection takes this long only if the firewall drops it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// What `/ready` reports until required rules are first seen.
const REQUIRED_RULES: &str = "capture rules (the CNI plugin has not applied them; check this node's isthmus-cni pod)";

/// A marker address that only rules with protection against reused conntrack entries redirect.
#[doc(hidden)]
pub const CURRENT_RULES_MARKER: Ipv4Addr = Ipv4Addr::new(127, 151, 0, 0);

/// Which traffic a set of capture rules redirects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureDirection {
    /// Connections that the application opens.
    Outbound,
    /// Connections to the application.
    Inbound,
}

impl CaptureDirection {
    /// The loopback address that the firewall's marker rule redirects, which the proxy probes to detect its capture
    /// rules. It encodes the proxy's port, so that rules for another port do not count.
    #[must_use]
    pub fn marker_address(self, port: u16) -> Ipv4Addr {
        let [high, low] = port.to_be_bytes();
        match self {
            Self::Outbound => Ipv4Addr::new(127, 151, high, low),
            Self::Inbound => Ipv4Addr::new(127, 156, high, low),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        }
    }

    fn unready_reason(self) -> &'static str {
        match self {
            Self::Outbound => "outbound capture rules (removed from the firewall; run `isthmus capture apply`)",
            Self::Inbound => "inbound capture rules (removed from the firewall; run `isthmus capture apply --inbound`)",
        }
    }

    /// Path of a file that records that the capture rules were once detected, so that a restarted proxy still notices
    /// their removal.
    fn rules_seen_path(self, data_dir: &Path) -> PathBuf {
        data_dir.join(format!("capture-{}", self.name()))
    }
}

/// Evidence from a probe that the firewall's capture rules are installed, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CaptureRuleEvidence {
    /// Connection tracking is off, so the firewall redirects nothing.
    None,
    /// Connection tracking is on, but the marker rule that identifies the capture rules is missing. Releases before
    /// 0.3.0 installed no marker rule.
    Tracking,
    Marker,
}

/// Starts a monitor for each direction that the configuration captures. `report` learns whether its rules were removed.
pub(crate) fn spawn_capture_monitors(
    config: &Config,
    addresses: &Addresses,
    ready: &Readiness,
    metrics: &MetricsRegistry,
    tasks: &TaskSupervisor,
    report: &(impl Fn(CaptureDirection, bool) + Clone + Send + 'static),
) {
    let outbound = (CaptureDirection::Outbound, config.outbound.capture, addresses.outbound);
    let inbound = (CaptureDirection::Inbound, config.inbound.capture, addresses.inbound);
    for (direction, is_captured, listener) in [outbound, inbound] {
        if !is_captured {
            let _ = fs::remove_file(direction.rules_seen_path(&config.data_dir)); // The file usually does not exist.
            continue;
        }
        let mut monitor = CaptureMonitor::new(direction, &config.data_dir, ready, metrics);
        if config.capture_required {
            monitor.require_rules();
        }
        let marker = direction.marker_address(listener.port());
        tasks.spawn_until_shutdown(
            "capture-monitor",
            ExitPolicy::StopProcess,
            monitor.run(marker, report.clone()),
        );
    }
}

/// Monitors the firewall's capture rules for one direction. They count as removed while probes find weaker evidence of
/// them than was seen before.
struct CaptureMonitor {
    direction: CaptureDirection,
    record: PathBuf,
    expected: CaptureRuleEvidence,
    last: Option<CaptureRuleEvidence>,
    /// Whether the rules must be there from the start. They then come from the CNI plugin.
    is_required: bool,
    ready: Readiness,
    unready: Option<ReadinessGuard>,
    missing: Gauge,
}

impl CaptureMonitor {
    fn new(direction: CaptureDirection, data_dir: &Path, ready: &Readiness, metrics: &MetricsRegistry) -> Self {
        let record = direction.rules_seen_path(data_dir);
        let was_seen = record.exists();
        Self {
            direction,
            record,
            expected: if was_seen {
                CaptureRuleEvidence::Marker
            } else {
                CaptureRuleEvidence::None
            },
            last: None,
            is_required: false,
            ready: ready.clone(),
            unready: was_seen.then(|| ready.hold(direction.unready_reason())),
            missing: metrics.gauge(
                "isthmus_capture_rules_missing",
                "1 while capture is enabled and its firewall rules are missing",
                &[("direction", direction.name())],
            ),
        }
    }

    fn require_rules(&mut self) {
        self.is_required = true;
        self.unready = Some(self.ready.hold(REQUIRED_RULES));
    }

    async fn run(mut self, marker: Ipv4Addr, report: impl Fn(CaptureDirection, bool)) {
        let started = clock::now();
        loop {
            let probed = tokio::time::timeout(PROBE_TIMEOUT, probe_capture_rules(marker)).await;
            match probed.unwrap_or(Ok(CaptureRuleEvidence::None)) {
                Ok(evidence) => {
                    let is_new = evidence == CaptureRuleEvidence::Marker && self.last != Some(evidence);
                    self.update(evidence);
                    report(self.direction, evidence < self.expected);
                    if is_new && self.direction == CaptureDirection::Outbound {
                        warn_if_rules_are_outdated().await;
                    }
                }
                Err(error) => debug!(%error, "cannot probe the capture rules"),
            }
            let is_starting = self.expected < CaptureRuleEvidence::Marker && started.elapsed() < STARTUP;
            tokio::time::sleep(if is_starting { STARTUP_INTERVAL } else { INTERVAL }).await;
        }
    }

    fn update(&mut self, evidence: CaptureRuleEvidence) {
        if self.last.replace(evidence) == Some(evidence) {
            return;
        }
        let direction = self.direction.name();
        if self.is_required && evidence < CaptureRuleEvidence::Marker {
            self.missing.set(1);
            error!(direction, "not ready: waiting for {REQUIRED_RULES}");
            self.unready.get_or_insert_with(|| self.ready.hold(REQUIRED_RULES));
            return;
        }
        let is_removed = evidence < self.expected;
        let is_missing = is_removed || evidence == CaptureRuleEvidence::None;
        self.missing.set(u8::from(is_missing));
        if is_removed {
            error!(
                direction,
                "capture rules were removed from the firewall: traffic bypasses the proxy and its policies; run `isthmus capture apply`"
            );
            let reason = self.direction.unready_reason();
            self.unready.get_or_insert_with(|| self.ready.hold(reason));
            return;
        }
        self.unready = None;
        match evidence {
            CaptureRuleEvidence::Marker => info!(direction, "capture rules are in place"),
            CaptureRuleEvidence::Tracking => warn!(
                direction,
                "cannot verify the capture rules: they are missing, or from an older release; run `isthmus capture apply`"
            ),
            CaptureRuleEvidence::None => warn!(direction, "no capture rules yet; run `isthmus capture apply`"),
        }
        if evidence == CaptureRuleEvidence::Marker
            && self.expected < evidence
            && let Err(error) = fs::write(&self.record, "")
        {
            warn!(%error, file = %self.record.display(), "cannot record that capture rules were seen");
        }
        self.expected = evidence;
    }
}

async fn warn_if_rules_are_outdated() {
    let probed = tokio::time::timeout(PROBE_TIMEOUT, probe_capture_rules(CURRENT_RULES_MARKER)).await;
    if matches!(probed, Ok(Ok(CaptureRuleEvidence::Tracking))) {
        warn!(
            "capture rules are from an older release: some DNS queries bypass the proxy; run `isthmus capture apply`"
        );
    }
}

async fn probe_capture_rules(marker: Ipv4Addr) -> io::Result<CaptureRuleEvidence> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let own = listener.local_addr()?;
    let (client, is_redirected) = match TcpStream::connect((marker, own.port())).await {
        Ok(client) => (client, true),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => (TcpStream::connect(own).await?, false),
        Err(error) => return Err(error),
    };
    // Close with a reset, so that no socket stays in TIME_WAIT.
    reset_on_close(&client);
    let (server, _) = listener.accept().await?;
    Ok(match read_tracked_destination(&server) {
        _ if is_redirected => CaptureRuleEvidence::Marker,
        Ok(_) => CaptureRuleEvidence::Tracking,
        Err(_) => CaptureRuleEvidence::None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_unready_while_previously_seen_rules_are_missing() {
        use CaptureRuleEvidence::{Marker, None, Tracking};
        for (why, probes) in [
            (
                "flushed and restored",
                &[(None, true), (Marker, true), (None, false), (Marker, true)][..],
            ),
            (
                "replaced by a stateful firewall",
                &[(Marker, true), (Tracking, false), (None, false)],
            ),
            (
                "rules of an older release",
                &[(Tracking, true), (None, false), (Tracking, true)],
            ),
        ] {
            let (directory, ready) = (tempfile::tempdir().unwrap(), Readiness::default());
            let mut monitor = CaptureMonitor::new(
                CaptureDirection::Inbound,
                directory.path(),
                &ready,
                &MetricsRegistry::default(),
            );
            for (evidence, is_ready) in probes {
                monitor.update(*evidence);
                assert_eq!(ready.pending().is_empty(), *is_ready, "{why}: {evidence:?}");
            }
        }
    }

    #[test]
    fn proxy_is_unready_until_required_rules_are_seen() {
        use CaptureRuleEvidence::{Marker, None, Tracking};
        let (directory, ready) = (tempfile::tempdir().unwrap(), Readiness::default());
        let metrics = MetricsRegistry::default();
        let mut monitor = CaptureMonitor::new(CaptureDirection::Outbound, directory.path(), &ready, &metrics);
        monitor.require_rules();
        assert_eq!(ready.pending(), [REQUIRED_RULES], "before the first probe");
        for (evidence, is_ready) in [(None, false), (Tracking, false), (Marker, true), (None, false)] {
            monitor.update(evidence);
            assert_eq!(ready.pending().is_empty(), is_ready, "{evidence:?}");
        }
    }

    #[test]
    fn a_restart_does_not_hide_removed_rules() {
        let (directory, ready, metrics) = (
            tempfile::tempdir().unwrap(),
            Readiness::default(),
            MetricsRegistry::default(),
        );
        let start = || CaptureMonitor::new(CaptureDirection::Outbound, directory.path(), &ready, &metrics);
        start().update(CaptureRuleEvidence::Marker);
        let mut restarted = start();
        restarted.update(CaptureRuleEvidence::Tracking);
        assert_eq!(ready.pending(), [CaptureDirection::Outbound.unready_reason()]);
        let page = metrics.render();
        assert!(
            page.contains("isthmus_capture_rules_missing{direction=\"outbound\"} 1"),
            "{page}"
        );
    }
}
