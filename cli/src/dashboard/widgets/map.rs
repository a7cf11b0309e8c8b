//! SVG map of the flows from the clients' regions to the regions that serve them. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use maud::{Markup, html};
use mesh::{
    health::is_failing,
    traffic::{RequestStats, TrafficCaller},
};
use proto::admin::v1::{Drill, Peer, ServiceHealth};

use super::health::{HealthState, format_rate};
use crate::{
    cmd::monitor::top::gather::RegionTraffic,
    dashboard::{frame::is_standing_evacuation, page},
    render::{format_millis, format_percent, format_serving_region, format_success, pluralize},
};

/// The period whose requests the map and the graph show: three reports of the proxies.
pub(crate) const FLOW_WINDOW: Duration = Duration::from_secs(15);
/// Maximum boxes per column.
const REGIONS_MAX: usize = 12;
/// In pixels: the map's width, a row's height, where flows begin and end, and the widest flow.
const WIDTH: f64 = 560.0;
const ROW: f64 = 84.0;
const FLOW_START: f64 = 126.0;
const FLOW_END: f64 = 342.0;
const FLOW_WIDTH_MAX: f64 = 30.0;

pub(crate) struct RegionMap<'a> {
    pub(crate) own: &'a str,
    pub(crate) peers: &'a [Peer],
    pub(crate) drills: &'a [Drill],
    pub(crate) services: &'a [ServiceHealth],
    pub(crate) traffic: &'a RegionTraffic,
    /// False if `traffic` is summed over callers, so that the clients' regions are unknown.
    pub(crate) has_callers: bool,
}

/// The requests of some clients to some endpoints, with the worst state among them.
#[derive(Clone, Default)]
pub(crate) struct TrafficFlow {
    pub(crate) rate: f64,
    pub(crate) counts: RequestStats,
    pub(crate) state: HealthState,
}

impl TrafficFlow {
    pub(crate) fn add(&mut self, rate: f64, counts: &RequestStats, state: HealthState) {
        self.rate += rate;
        self.counts.merge(counts);
        // The assessment can be a second older than the counts.
        let is_outdated = state == HealthState::Healthy && is_failing(counts);
        self.state = self.state.max(if is_outdated { HealthState::Degraded } else { state });
    }

    pub(crate) fn describe(&self) -> String {
        let (rate, success) = (format_rate(self.rate), format_success(self.counts.success_percent()));
        let tcp = match self.counts.waiting.tcp {
            tcp if tcp.connections == 0 => String::new(),
            tcp => format!(
                ", open connections: {}, {} bytes/s",
                tcp.connections, tcp.bytes_per_second
            ),
        };
        format!("{}, {rate}, success: {success}{tcp}", self.state.label())
    }
}

impl<'a> RegionMap<'a> {
    fn find_client_region(&self, caller: &TrafficCaller) -> &'a str {
        match caller {
            _ if !self.has_callers => "all regions",
            TrafficCaller::Foreign(id) => {
                let domain = id.trust_domain();
                let peer = self.peers.iter().find(|peer| peer.trust_domain == domain.as_str());
                peer.map_or("other", |peer| &peer.region)
            }
            TrafficCaller::Account(..) | TrafficCaller::Plain => self.own,
        }
    }

    /// The flows by the clients' region and the serving region.
    fn sum_flows(&self) -> BTreeMap<(&'a str, &'a str), TrafficFlow> {
        let services: BTreeMap<_, _> = self.services.iter().map(|one| (one.service.as_str(), one)).collect();
        let mut flows = BTreeMap::<_, TrafficFlow>::new();
        // Requests that hang have no rate, but still make a flow.
        let edges = self.traffic.edges.iter();
        for (edge, measured) in edges.filter(|(_, measured)| measured.counts.success_percent().is_some()) {
            let region = &*edge.callee.region;
            let service = services.get(edge.callee.service.to_string().as_str());
            let state = service.map(|service| HealthState::of_endpoints(service, region));
            let flow = flows
                .entry((self.find_client_region(&edge.caller), region))
                .or_default();
            flow.add(measured.rate, &measured.counts, state.unwrap_or_default());
        }
        flows
    }

    /// The state of a region's box and the line that explains it.
    fn assess_region(&self, region: &str, served: &TrafficFlow) -> (HealthState, String) {
        let peer = self.peers.iter().find(|peer| peer.region == region);
        if let Some(peer) = peer.filter(|peer| !peer.connected) {
            let since = peer.age_ms.map(|age| format!(" for {}", format_millis(age)));
            return (
                HealthState::Failing,
                format!("disconnected{}", since.unwrap_or_default()),
            );
        }
        let problems = self.services.iter();
        let problems = problems.filter_map(|service| service.problems.iter().find(|problem| problem.region == region));
        let problems: Vec<_> = problems.collect();
        if let Some(worst) = problems.iter().min_by_key(|problem| !problem.affects_clients) {
            let affected = pluralize(problems.len() as u64, "service");
            let has_one_cause = problems.iter().all(|problem| problem.cause == worst.cause);
            let cause = if has_one_cause { &worst.cause } else { "mixed causes" };
            return (HealthState::of_problem(worst), format!("{affected}: {cause}"));
        }
        let text = match served.counts.success_percent() {
            Some(percent) => format!("{} succeed", format_percent(percent)),
            None => "no requests".to_owned(),
        };
        (served.state, text)
    }

    pub(crate) fn render(&self) -> Markup {
        let flows = self.sum_flows();
        let total: f64 = flows.values().map(|flow| flow.rate).sum();
        let mut clients = self.order_regions(flows.keys().map(|(from, _)| *from));
        if clients.is_empty() {
            clients.push(self.own);
        }
        let known = self.peers.iter().map(|peer| peer.region.as_str()).chain([self.own]);
        let servers = self.order_regions(flows.keys().map(|(_, to)| *to).chain(known));
        let height = ROW * clients.len().max(servers.len()) as f64;
        let middle = |column: &[&str], region: &str| {
            let row = column.iter().position(|other| *other == region)?;
            Some((height / column.len() as f64 * (row as f64 + 0.5)).round())
        };
        let sum = |is_included: &dyn Fn(&(&str, &str)) -> bool| {
            let mut sum = TrafficFlow::default();
            for (_, flow) in flows.iter().filter(|(ends, _)| is_included(ends)) {
                sum.add(flow.rate, &flow.counts, flow.state);
            }
            sum
        };
        // The flows at one box lie side by side, in the order of their other ends.
        let offset = |column: &[&str], other: &str, rate_of: &dyn Fn(&str) -> Option<f64>| {
            let width = |region: &&str| rate_of(region).map_or(0.0, |rate| scale_flow_width(rate, total));
            let above: f64 = column.iter().take_while(|region| **region != other).map(width).sum();
            above + width(&other) / 2.0 - column.iter().map(width).sum::<f64>() / 2.0
        };
        let rate = |from: &str, to: &str| {
            flows
                .iter()
                .find(|(ends, _)| **ends == (from, to))
                .map(|(_, flow)| flow.rate)
        };
        html! {
            svg.map viewBox={ "0 -18 " (WIDTH) " " (height + 18.0) } role="img" aria-label="Requests from the clients' regions to the regions that serve them" {
                text x="2" y="-4" { "Clients in" }
                text x=(FLOW_END) y="-4" { "Served by" }
                @for ((from, to), flow) in &flows {
                    @if let (Some(start), Some(end)) = (middle(&clients, from), middle(&servers, to)) {
                        @let start = start + offset(&servers, to, &|to| rate(from, to));
                        @let end = end + offset(&clients, from, &|from| rate(from, to));
                        (render_flow(&format!("{from} → {}", format_serving_region(to)), flow, (start, end), total))
                    }
                }
                @for region in &clients {
                    g transform={ "translate(1 " (middle(&clients, region).unwrap_or(0.0)) ")" } {
                        rect.box y="-28" width=(FLOW_START - 1.0) height="56" rx="8" {}
                        text.name x="12" y="-4" { (region) }
                        text x="12" y="14" { (format_rate(sum(&|(from, _)| from == region).rate)) }
                    }
                }
                @for region in &servers {
                    (self.render_server(region, &sum(&|(_, to)| to == region), total, middle(&servers, region).unwrap_or(0.0)))
                }
            }
            (page::render_omitted(self.peers.len() + 1, REGIONS_MAX, "region"))
        }
    }

    /// This region first, and requests without an endpoint last.
    fn order_regions(&self, regions: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut regions: Vec<_> = regions.collect::<BTreeSet<_>>().into_iter().collect();
        regions.sort_by_key(|region| (*region != self.own, region.is_empty()));
        regions.truncate(REGIONS_MAX);
        regions
    }

    fn render_server(&self, region: &str, served: &TrafficFlow, total: f64, y: f64) -> Markup {
        let (state, text) = self.assess_region(region, served);
        let peer = self.peers.iter().find(|peer| peer.region == region);
        let drill = self
            .drills
            .iter()
            .find(|drill| drill.region == region && !region.is_empty());
        let is_disconnected = peer.is_some_and(|peer| !peer.connected);
        html! {
            g class={ (state.class()) @if is_disconnected { " disconnected" } } transform={ "translate(" (FLOW_END) " " (y) ")" } {
                rect.box y="-35" width=(WIDTH - FLOW_END - 2.0) height="70" rx="8" {}
                text.name x="12" y="-14" { (format_serving_region(region)) }
                @if let Some(drill) = drill {
                    text.state.drill x=(WIDTH - FLOW_END - 12.0) y="-14" text-anchor="end" {
                        @if is_standing_evacuation(drill) { "◆ evacuated" } @else { "◆ drill" }
                    }
                }
                text x="12" y="4" {
                    (format_rate(served.rate))
                    @if total > 0.0 { " · " (format_percent(served.rate / total * 100.0)) }
                    @if let Some(peer) = peer.filter(|peer| peer.connected) { " · RTT " (format_millis(peer.round_trip_us.div_ceil(1_000))) }
                }
                text.state x="12" y="23" { (state.symbol()) " " (text) }
            }
        }
    }
}

/// The width is proportional to the rate, but small flows stay visible.
fn scale_flow_width(rate: f64, total: f64) -> f64 {
    (rate / total.max(f64::MIN_POSITIVE) * FLOW_WIDTH_MAX).max(3.0)
}

fn render_flow(name: &str, flow: &TrafficFlow, (start, end): (f64, f64), total: f64) -> Markup {
    let bend = (FLOW_START + FLOW_END) / 2.0;
    let path = format!("M{FLOW_START} {start:.1}C{bend} {start:.1} {bend} {end:.1} {FLOW_END} {end:.1}");
    html! {
        g class={ "flow " (flow.state.class()) @if flow.rate == 0.0 { " idle" } } data-key=(name) {
            title { (name) ": " (flow.describe()) }
            path d=(path) stroke-width=(format!("{:.1}", scale_flow_width(flow.rate, total))) {}
            @if flow.rate > 0.0 { path.motion d=(path) {} }
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficEdge};

    use super::*;
    use crate::cmd::monitor::top::gather::TrafficStats;
    use crate::dashboard::widgets::health::tests::build_service_health;

    #[test]
    fn flow_with_failing_requests_is_never_healthy() {
        let (mut flow, mut counts) = (TrafficFlow::default(), RequestStats::default());
        counts.times.add_to_bucket(10, 100);
        flow.add(1.0, &counts, HealthState::Healthy);
        assert_eq!(flow.state.label(), "healthy");
        counts.failed.insert("503".into(), 15);
        flow.add(1.0, &counts, HealthState::Healthy);
        assert_eq!(flow.state.label(), "degraded");
    }

    #[test]
    fn map_shows_hanging_requests_failover_and_disconnected_region() {
        let mut traffic = RegionTraffic::default();
        for (caller, region, finished, overdue) in [
            ("shop/web", "eu", 0, 12),
            ("shop/web", "us", 30, 0),
            ("spiffe://us.test/ns/shop/sa/web", "us", 10, 0),
        ] {
            let mut measured = TrafficStats::default();
            measured.counts.times.add_to_bucket(10, finished);
            (measured.counts.waiting.overdue, measured.rate) = (overdue, finished.into());
            let edge = TrafficEdge {
                callee: TrafficCallee::new("pay.shop".parse().unwrap(), "", region),
                caller: caller.parse().unwrap(),
            };
            traffic.edges.insert(edge, measured);
        }
        let peers = [("ap", false), ("us", true)].map(|(region, connected)| Peer {
            region: region.into(),
            trust_domain: format!("{region}.test"),
            connected,
            age_ms: Some(20_000),
            ..Peer::default()
        });
        let map = RegionMap {
            own: "eu",
            peers: &peers,
            drills: &[],
            services: &[build_service_health("pay.shop", HealthState::Failing)],
            traffic: &traffic,
            has_callers: true,
        };
        let shown = map.render().into_string();
        for part in [
            "eu → eu: failing, 0.0/s",
            "eu → us: healthy, 30.0/s",
            "us → us: healthy, 10.0/s",
            "stroke-width=\"22.5\"",
            "✕ 1 service: hanging",
            "✕ disconnected for 20s",
        ] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
    }
}
