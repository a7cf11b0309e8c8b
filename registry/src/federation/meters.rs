//! Federation metrics, labeled by peer. There are few regions, so cardinality stays low.

use mesh::model::Timestamp;

use crate::metrics::metric_handles;

metric_handles! {
    pub(super) struct PeerStreamMetrics {
        connected: gauge("isthmus_federation_connected", "1 while this node has a stream to the peer"),
        sessions: counter("isthmus_federation_streams_total", "streams opened to the peer"),
        round_trip: gauge("isthmus_federation_round_trip_seconds",
            "smoothed round-trip time of the stream to the peer"),
        clock_ahead: gauge("isthmus_federation_clock_ahead_seconds",
            "how far the clock of the peer's leader is ahead of this node's; negative if behind"),
        exported: histogram("isthmus_federation_commit_to_exported_seconds",
            "time from the proposal of a change here until it is sent to the peer"),
        exports: counter("isthmus_federation_exported_total", "updates sent to the peer"),
        acknowledged: histogram("isthmus_federation_acknowledge_seconds",
            "time from sending an update until the peer committed it"),
        imported: histogram("isthmus_federation_import_seconds",
            "time from receiving a peer's update to its commit here"),
        imports: counter("isthmus_federation_imported_total", "updates from the peer committed here"),
        commit_to_imported: histogram("isthmus_federation_commit_to_imported_seconds",
            "time from the proposal of a change in the peer's region to its commit here; compares the clocks of two regions"),
    }
}

impl PeerStreamMetrics {
    /// Records an update sent to the peer.
    pub(super) fn record_sent(&self, committed_at: Option<Timestamp>, now: Timestamp) {
        self.exports.increment(1);
        if let Some(committed_at) = committed_at {
            self.exported.record(now.since(committed_at).as_secs_f64());
        }
    }

    /// Records the local commit of a peer's update.
    pub(super) fn record_import(&self, arrived: tokio::time::Instant, committed_at: Option<Timestamp>, now: Timestamp) {
        self.imports.increment(1);
        self.imported.record(arrived.elapsed().as_secs_f64());
        if let Some(committed_at) = committed_at {
            self.commit_to_imported.record(now.since(committed_at).as_secs_f64());
        }
    }
}
