//! Saves a drill's measurements so that a new leader can continue. The nodes keep their own counters and send them
//! again, so a checkpoint needs to hold only the history, and what a node that dies would take with it. Deterministic,
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use proto::{
    admin::v1 as pb,
    federation::v1::{DrillTrafficReport, ServiceLoad},
};

use super::{
    DrillMonitor, LinkHistory, measurements::STORED_BYTES_MAX, placement::Placement, series::DrillSeries,
    source::SourceCounters,
};

/// The most services that a checkpoint holds separately. The others are summed.
const SERVICES_MAX: usize = 128;

/// Stored in the catalog: never reuse a tag.
#[derive(Clone, PartialEq, Message)]
struct MonitorCheckpoint {
    #[prost(uint64, tag = "1")]
    now_ms: u64,
    #[prost(btree_map = "string, message", tag = "2")]
    regions: BTreeMap<String, RegionCheckpoint>,
    #[prost(message, repeated, tag = "3")]
    steps: Vec<StepCheckpoint>,
    #[prost(message, optional, tag = "4")]
    series: Option<DrillSeries>,
    #[prost(uint64, optional, tag = "5")]
    shift_ms: Option<u64>,
    #[prost(uint64, tag = "6")]
    leaked: u64,
    #[prost(message, optional, tag = "7")]
    link: Option<LinkHistory>,
}

#[derive(Clone, PartialEq, Message)]
struct RegionCheckpoint {
    #[prost(message, repeated, tag = "1")]
    reports: Vec<DrillTrafficReport>,
    #[prost(uint64, optional, tag = "2")]
    heard_at_ms: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    complete_at_ms: Option<u64>,
    #[prost(bool, tag = "4")]
    is_relevant: bool,
    #[prost(message, repeated, tag = "5")]
    loads: Vec<ServiceLoad>,
}

#[derive(Clone, PartialEq, Message)]
struct StepCheckpoint {
    #[prost(btree_map = "string, message", tag = "1")]
    services: BTreeMap<String, Placement>,
}

impl DrillMonitor {
    /// At most 48 KiB. Services with a problem are the last to lose their details.
    pub(crate) fn checkpoint(&self) -> Vec<u8> {
        let ranked = self.rank_services().into_iter().map(|(service, _)| service);
        // Before the first report, only the loads name services.
        let loaded = self.tally.regions.values().flat_map(|region| region.loads.keys());
        let loaded = loaded.filter(|service| !self.tally.whole.all.contains_key(*service));
        let mut services: Vec<_> = ranked.chain(loaded).take(SERVICES_MAX).cloned().collect();
        let mut saved = self.build_checkpoint(&services.iter().cloned().collect());
        while saved.encoded_len() > STORED_BYTES_MAX && !services.is_empty() {
            services.truncate(services.len() / 2);
            saved = self.build_checkpoint(&services.iter().cloned().collect());
        }
        if saved.encoded_len() > STORED_BYTES_MAX {
            saved.regions.values_mut().for_each(|region| region.reports.clear());
            saved.series = None;
        }
        saved.encode_to_vec()
    }

    /// Returns `None` if the checkpoint is damaged.
    pub(crate) fn resume(checkpoint: &[u8]) -> Option<Self> {
        let saved = MonitorCheckpoint::decode(checkpoint).ok()?;
        let mut monitor = Self {
            link: saved.link?,
            ..Self::default()
        };
        let tally = &mut monitor.tally;
        (tally.now_ms, tally.shift_ms, tally.leaked) = (saved.now_ms, saved.shift_ms, saved.leaked);
        tally.steps = saved.steps.into_iter().map(|step| step.services).collect();
        tally.series = saved.series.unwrap_or_default();
        for (name, saved) in saved.regions {
            let region = tally.regions.entry(name).or_default();
            let reports = saved.reports.iter();
            region.sources = reports.map(|it| (it.source, SourceCounters::restore(it))).collect();
            (region.heard_at_ms, region.complete_at_ms) = (saved.heard_at_ms, saved.complete_at_ms);
            region.is_relevant = saved.is_relevant;
            region.set_loads(&saved.loads);
        }
        // The next poll sums again, with the drill's real specification.
        tally.summarize(&pb::DrillRun::default());
        Some(monitor)
    }

    fn build_checkpoint(&self, listed: &BTreeSet<String>) -> MonitorCheckpoint {
        let tally = &self.tally;
        let regions = tally.regions.iter().map(|(name, region)| {
            let saved = RegionCheckpoint {
                reports: region
                    .sources
                    .iter()
                    .map(|(id, it)| it.to_report(*id, listed))
                    .collect(),
                heard_at_ms: region.heard_at_ms,
                complete_at_ms: region.complete_at_ms,
                is_relevant: region.is_relevant,
                loads: listed.iter().filter_map(|it| region.loads.get(it)).cloned().collect(),
            };
            (name.clone(), saved)
        });
        let steps = tally.steps.iter().map(|step| StepCheckpoint {
            services: listed
                .iter()
                .filter_map(|it| Some((it.clone(), *step.get(it)?)))
                .collect(),
        });
        MonitorCheckpoint {
            now_ms: tally.now_ms,
            regions: regions.collect(),
            steps: steps.collect(),
            series: Some(tally.series.clone()),
            shift_ms: tally.shift_ms,
            leaked: tally.leaked,
            link: Some(self.link),
        }
    }
}
