//! Replica configuration, including checks that timers and log retention are consistent. Reads no files.

use std::{path::PathBuf, sync::Arc, time::Duration};

use mesh::{model::NodeId, ops::ConfigSection};
use openraft::SnapshotPolicy;

/// The `[raft]` configuration. Timers must be the same on all nodes of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// The node's data directory, which holds `db/`, `log/` and `snapshots/`. Set by the daemon.
    pub data_dir: PathBuf,
    /// This node's Raft ID. Assigned when the node is created; never changes.
    pub node_id: NodeId,
    /// `heartbeat`: interval between leader heartbeats. Default 100 ms, since a region's nodes are a few milliseconds
    /// apart. Also the append timeout, so it must exceed three round trips plus a disk flush.
    pub heartbeat: Duration,
    /// `election_min`: minimum election timeout. Default 600 ms: six heartbeats, so one slow flush does not trigger an
    /// election.
    pub election_min: Duration,
    /// `election_max`: maximum election timeout. Default 1.2 s. Each follower picks a random timeout in the range, to
    /// avoid split votes.
    pub election_max: Duration,
    /// `snapshot_every`: entries between two snapshots. Default 10 000: bounds the replay at a start and the log on disk.
    pub snapshot_every: u64,
    /// `log_mib`: log size on disk that triggers a snapshot and purge. Default 64. A follower that is less than half of
    /// this behind catches up from the log.
    pub log_mib: u64,
    /// `disk_reserve_mib`: writes are rejected when free space in `data_dir` falls below this. Default 64. The database
    /// must never run out of space, because it has to be reopened after a failed write.
    pub disk_reserve_mib: u64,
    /// `replace_after`: how long a node must be unreachable before automatic removal. A voter is removed only once a
    /// replacement has joined; a learner needs none. Default 10 min, longer than a reboot. `0s` disables removal.
    pub replace_after: Duration,
}

impl RaftConfig {
    /// The default configuration for the node with this data directory and ID.
    #[must_use]
    pub fn new(data_dir: PathBuf, node_id: NodeId) -> Self {
        Self {
            data_dir,
            node_id,
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(1200),
            snapshot_every: 10_000,
            log_mib: 64,
            disk_reserve_mib: 64,
            replace_after: Duration::from_secs(600),
        }
    }

    /// Reads the `[raft]` table, recording errors in `section`. The daemon sets the data directory and node ID
    /// afterward.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Self {
        let defaults = Self::new(PathBuf::new(), NodeId(0));
        let settings = Self {
            heartbeat: section.get_or("heartbeat", defaults.heartbeat),
            election_min: section.get_or("election_min", defaults.election_min),
            election_max: section.get_or("election_max", defaults.election_max),
            snapshot_every: section.get_or("snapshot_every", defaults.snapshot_every),
            log_mib: section.get_or("log_mib", defaults.log_mib),
            disk_reserve_mib: section.get_or("disk_reserve_mib", defaults.disk_reserve_mib),
            replace_after: section.get_or("replace_after", defaults.replace_after),
            ..defaults
        };
        settings.check(section);
        section.finish_section();
        settings
    }

    pub(super) fn to_openraft_config(&self) -> Result<Arc<openraft::Config>, String> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: "isthmus".to_owned(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election_min),
            election_timeout_max: ms(self.election_max),
            // A long timeout, because one snapshot chunk that times out restarts the whole transfer.
            install_snapshot_timeout: 60_000,
            max_payload_entries: 1024,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            // The lag threshold must exceed the snapshot interval, or every snapshot would be sent to every follower.
            replication_lag_threshold: self.snapshot_every * 2,
            snapshot_max_chunk_size: 1 << 20,
            max_in_snapshot_log_to_keep: self.snapshot_every / 2,
            purge_batch_size: (self.snapshot_every / 2).min(1000),
            ..openraft::Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| error.to_string())
    }

    fn check(&self, section: &ConfigSection) {
        let timers = [self.heartbeat, self.election_min, self.election_max, self.replace_after];
        let [heartbeat, min, max, replace_after] = timers.map(|time| time.as_millis());
        if self.heartbeat < Duration::from_millis(10) {
            section.add_error("heartbeat", "is under 10ms; a flush of the disk alone can take longer");
        }
        if self.heartbeat > self.election_min / 3 {
            let problem = format!("{heartbeat}ms is over a third of election_min {min}ms");
            section.add_error("heartbeat", problem);
        }
        if self.election_max < self.election_min * 3 / 2 {
            let problem =
                format!("{max}ms is under 1.5 times election_min {min}ms; elections would often end in split votes");
            section.add_error("election_max", problem);
        }
        if self.election_max > Duration::from_secs(60) {
            let problem = "is over 60s; writes would be unavailable for that long after a leader fails";
            section.add_error("election_max", problem);
        }
        if !(100..=1_000_000).contains(&self.snapshot_every) {
            let problem = format!("{} is not between 100 and 1000000", self.snapshot_every);
            section.add_error("snapshot_every", problem);
        }
        if !self.replace_after.is_zero() && self.replace_after < self.election_max * 10 {
            let problem = format!(
                "{replace_after}ms is under ten times election_max {max}ms; a restart takes longer (0s = never)"
            );
            section.add_error("replace_after", problem);
        }
        if !(8..=65_536).contains(&self.log_mib) {
            section.add_error("log_mib", format!("{} is not between 8 and 65536", self.log_mib));
        }
        if self.disk_reserve_mib < 16 {
            section.add_error("disk_reserve_mib", "is under 16, one segment of the database");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_config_errors(text: &str) -> Vec<String> {
        let file = ConfigSection::parse(text).expect("TOML");
        let _ = RaftConfig::read(&file.section("raft"));
        file.finish().map_or_else(|faults| faults.0, |()| Vec::new())
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(collect_config_errors(""), Vec::<String>::new());
    }

    #[test]
    fn reports_all_inconsistent_timers() {
        let found = collect_config_errors(
            "[raft]\nheartbeat = '400ms'\nelection_min = '900ms'\nelection_max = '1s'\nsnapshot_every = 1\nelektion = 1\n",
        );
        for (fault, start) in found.iter().zip([
            "raft.heartbeat: 400ms is over a third of election_min 900ms",
            "raft.election_max: 1000ms is under",
            "raft.snapshot_every: 1 is not",
            "raft.elektion: is unknown",
        ]) {
            assert!(fault.starts_with(start), "{fault}");
        }
        assert_eq!(found.len(), 4, "{found:?}");
    }
}
