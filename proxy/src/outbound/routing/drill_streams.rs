//! Counts the TCP connections and long streams that a full evacuation leaves behind, and those that a drain moves.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mesh::{
    model::{Endpoint, ServiceName},
    traffic::{TrafficCallee, WaitingRequests},
};

use crate::telemetry::StreamGauges;

/// The streams to the evacuated endpoints of one destination.
struct EvacuatedStreams {
    /// Any one of the endpoints.
    endpoint: Arc<Endpoint>,
    gauge: WaitingRequests,
    drained: u32,
    /// The service's streams to other endpoints before the first one was drained.
    elsewhere_before: u32,
}

/// The streams of one connection in one pass.
pub(super) struct ConnectionStreams {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) count: u32,
    /// This pass closes them.
    pub(super) is_drained: bool,
}

#[derive(Default)]
pub(super) struct StreamCounter(BTreeMap<TrafficCallee, EvacuatedStreams>);

impl StreamCounter {
    /// Takes all connections of one pass. Returns the current gauges, and the last ones of the evacuations that have ended.
    pub(super) fn update(
        &mut self,
        connections: Vec<ConnectionStreams>,
        is_evacuated: impl Fn(&Endpoint) -> bool,
    ) -> (StreamGauges, StreamGauges) {
        let mut ended = StreamGauges::new();
        self.0.retain(|callee, streams| {
            let is_current = is_evacuated(&streams.endpoint);
            if !is_current {
                ended.insert(callee.clone(), streams.gauge.clone());
            }
            streams.gauge.open_streams = 0;
            is_current
        });
        let mut elsewhere = HashMap::<ServiceName, u32>::new();
        for ConnectionStreams {
            endpoint,
            count,
            is_drained,
        } in connections.into_iter().filter(|it| it.count > 0)
        {
            if !is_evacuated(&endpoint) {
                *elsewhere.entry(endpoint.service.clone()).or_default() += count;
                continue;
            }
            let version = endpoint.labels.get("version").unwrap_or_default();
            let callee = TrafficCallee::new(endpoint.service.clone(), version, endpoint.locality.region.as_str());
            let streams = self.0.entry(callee).or_insert_with(|| EvacuatedStreams {
                endpoint,
                gauge: WaitingRequests::default(),
                drained: 0,
                elsewhere_before: 0,
            });
            match is_drained {
                true => streams.drained = streams.drained.saturating_add(count),
                false => streams.gauge.open_streams += count,
            }
        }
        let mut current = StreamGauges::new();
        for (callee, streams) in &mut self.0 {
            let elsewhere = elsewhere.get(&callee.service).copied().unwrap_or(0);
            if streams.drained == 0 {
                streams.elsewhere_before = elsewhere;
            }
            let reopened = elsewhere.saturating_sub(streams.elsewhere_before).min(streams.drained);
            streams.gauge.reopened_streams = streams.gauge.reopened_streams.max(reopened);
            current.insert(callee.clone(), streams.gauge.clone());
        }
        (current, ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn streams_are_open_then_reopened_and_outlast_the_evacuation_once() {
        let mut world = ProxyTestMesh::new();
        let mut endpoints = Vec::new();
        for region in ["eu", "us"] {
            let application = world.start_application(region).await;
            endpoints.push(Arc::new(
                world.start_workload(region, "pay.shop", region, application).endpoint,
            ));
        }
        let mut counter = StreamCounter::default();
        let mut pass = |evacuated: &str, counts: [u32; 2], is_drained| {
            let connections = endpoints.iter().zip(counts).map(|(endpoint, count)| ConnectionStreams {
                endpoint: Arc::clone(endpoint),
                count,
                is_drained,
            });
            let (current, ended) = counter.update(connections.collect(), |it| it.locality.region.as_str() == evacuated);
            [current, ended].map(|gauges| gauges.values().next().map(|it| (it.open_streams, it.reopened_streams)))
        };
        assert_eq!(pass("eu", [2, 5], false), [Some((2, 0)), None]);
        assert_eq!(pass("eu", [2, 5], true), [Some((0, 0)), None]);
        assert_eq!(pass("eu", [1, 6], false), [Some((1, 1)), None]);
        assert_eq!(pass("", [1, 6], false), [None, Some((1, 1))]);
        assert_eq!(pass("", [1, 6], false), [None, None]);
        world.tasks.shutdown().trigger();
    }
}
