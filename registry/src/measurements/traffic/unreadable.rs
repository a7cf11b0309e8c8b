//! Objects that this node's proxies cannot parse, as reported in their heartbeats. Only the proxy knows, since it may
//! be older than the registry. Deterministic, no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use mesh::{
    model::WorkloadId,
    rules::access::unreadable::{REPORTED_MAX, sanitize_reason},
};
use proto::registry::v1 as pb;

/// Maximum proxies whose reports are kept, which bounds the memory to about 20 MB. Proxies of the same version report
/// the same objects, so more reports add little.
const PROXIES_MAX: usize = 1_000;

/// The latest list of unparsable objects from each proxy that reported any.
#[derive(Default)]
pub(super) struct UnreadableReports(BTreeMap<WorkloadId, (Instant, Vec<pb::UnreadableObject>)>);

impl UnreadableReports {
    /// Replaces a proxy's report. The new one expires after `valid`.
    pub(super) fn record(
        &mut self,
        proxy: &WorkloadId,
        report: &[pb::UnreadableObject],
        now: Instant,
        valid: Duration,
    ) {
        self.0.remove(proxy);
        if report.is_empty() {
            return;
        }
        if self.0.len() >= PROXIES_MAX {
            self.0.retain(|_, (expires, _)| *expires > now);
        }
        if self.0.len() < PROXIES_MAX {
            let objects = report.iter().take(REPORTED_MAX).map(|object| pb::UnreadableObject {
                object: sanitize_reason(&object.object),
                reason: sanitize_reason(&object.reason),
                fallback: sanitize_reason(&object.fallback),
                proxies: vec![proxy.to_string()],
            });
            self.0.insert(proxy.clone(), (now + valid, objects.collect()));
        }
    }

    /// One row for each proxy and object.
    pub(super) fn list(&self, now: Instant) -> Vec<pb::UnreadableObject> {
        let current = self.0.values().filter(|(expires, _)| *expires > now);
        current.flat_map(|(_, objects)| objects).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh::runtime::clock;

    use super::*;

    #[test]
    fn report_is_kept_until_withdrawn_or_expired() {
        let (mut reports, now) = (UnreadableReports::default(), clock::now().into_std());
        let (proxy, valid) = ("pay-1".parse().unwrap(), Duration::from_secs(10));
        let report = [pb::UnreadableObject {
            reason: "bad\u{1b}[2J".into(),
            ..pb::UnreadableObject::default()
        }];
        reports.record(&proxy, &report, now, valid);
        let listed = reports.list(now);
        assert_eq!((&*listed[0].reason, &*listed[0].proxies[0]), ("bad [2J", "pay-1"));
        assert!(reports.list(now + valid).is_empty());
        reports.record(&proxy, &[], now, valid);
        assert!(reports.list(now).is_empty());
    }
}
