//! Combines the findings of all regions into a service's health. Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeMap};

use proto::admin::v1 as pb;

use super::{
    Mitigation, ProblemCause, RegionEvidence, ServiceEvidence, SingleActiveEvidence,
    findings::{Finding, RegionFindings, count_admitted, format_share, is_hanging, is_significant},
    state,
};
use crate::traffic::RequestStats;

/// Assesses one service.
#[must_use]
pub fn assess_service(mut evidence: ServiceEvidence) -> pb::ServiceHealth {
    evidence.extend_window_if_quiet();
    evidence.fail_unusual_client_errors();
    let assessment = ServiceAssessment::new(&evidence);
    let (problems, total) = (assessment.list_problems(), &assessment.total);
    let outcomes = total.outcomes();
    let state = if problems.iter().any(|problem| problem.affects_clients) {
        state::FAILING
    } else if !problems.is_empty() {
        state::DEGRADED
    } else if outcomes.succeeded > 0 || total.waiting.tcp.connections > 0 {
        state::HEALTHY
    } else {
        state::NO_DATA
    };
    pb::ServiceHealth {
        service: evidence.service.clone(),
        state: state.to_owned(),
        problems,
        outcomes: Some(outcomes),
        requests_per_second: assessment.rate(total.requests()),
        success_percent: total.success_percent(),
        p50_ms: percentile_ms(total, 0.5),
        p99_ms: percentile_ms(total, 0.99),
        regions: assessment.list_regions(),
    }
}

fn percentile_ms(stats: &RequestStats, quantile: f64) -> Option<f64> {
    Some(stats.times.percentile(quantile)?.as_secs_f64() * 1e3)
}

/// A service's evidence with its totals.
struct ServiceAssessment<'a> {
    evidence: &'a ServiceEvidence,
    total: RequestStats,
    /// The number of local clients' requests.
    local_total: u64,
}

impl<'a> ServiceAssessment<'a> {
    fn new(evidence: &'a ServiceEvidence) -> Self {
        let (mut total, mut local_total) = (RequestStats::default(), 0);
        for region in evidence.regions.values() {
            total.merge(&region.local);
            total.merge(&region.remote);
            local_total += region.local.slo_total(None);
        }
        Self {
            evidence,
            total,
            local_total,
        }
    }

    fn rate(&self, requests: u64) -> f64 {
        requests as f64 / self.evidence.window.as_secs_f64().max(1.0)
    }

    fn named_regions(&self) -> impl Iterator<Item = (&'a str, &'a RegionEvidence)> + use<'a> {
        let regions = self.evidence.regions.iter().filter(|(name, _)| !name.is_empty());
        regions.map(|(name, region)| (name.as_str(), region))
    }

    fn list_problems(&self) -> Vec<pb::HealthProblem> {
        let mut findings: BTreeMap<_, _> = self
            .named_regions()
            .map(|(name, region)| (name, self.inspect_endpoints(name, region)))
            .collect();
        let unrouted = self.evidence.regions.get("").map(RegionEvidence::all_requests);
        let unrouted = unrouted.unwrap_or_default();
        let responsible = self.find_responsible_region(&unrouted, &findings);
        for (name, region) in self.named_regions() {
            let mut stats = region.all_requests();
            if responsible == Some(name) {
                stats.merge(&unrouted);
            }
            if name != self.evidence.own_region && self.may_be_long_polls(&stats) {
                stats.waiting.overdue = 0;
            }
            let found = findings.entry(name).or_default();
            found.add_spills(&stats);
            found.add_failed_requests(region, &stats, self.are_denials_intended(name));
            found.add_slowdown(region, &stats);
        }
        let each = findings.iter().flat_map(|(name, found)| {
            let causes = found.0.iter();
            causes.map(move |(cause, finding)| (*name, *cause, finding))
        });
        let failed: u64 = each.clone().map(|(.., finding)| finding.failed).sum();
        let largest = each.clone().map(|(.., finding)| finding.failed).max();
        let total = count_admitted(&self.total);
        // Without any endpoint, one failed request is no stray.
        let is_unserved = self.named_regions().all(|(_, region)| region.ready == 0) && unrouted.failures() > 0;
        let affects_clients = |cause: ProblemCause, finding: &Finding| {
            (is_unserved || self.evidence.lacks_writer) && cause == ProblemCause::NoEndpoints
                || is_significant(finding.failed, total)
                || is_significant(failed, total) && Some(finding.failed) == largest
        };
        let mut problems: Vec<_> = each
            .map(|(name, cause, finding)| (affects_clients(cause, finding), cause, name, finding))
            .collect();
        problems.sort_by_key(|(affects_clients, cause, name, _)| {
            (!affects_clients, *name != self.evidence.own_region, *cause)
        });
        let problems = problems.into_iter();
        problems
            .map(|(affects_clients, cause, name, finding)| pb::HealthProblem {
                region: name.to_owned(),
                cause: cause.as_str().to_owned(),
                text: [finding.evidence.join(", ")]
                    .into_iter()
                    .chain(self.describe_other_regions(name))
                    .collect::<Vec<_>>()
                    .join("; "),
                affects_clients,
                mitigation: finding.mitigation.map_or("", Mitigation::as_str).to_owned(),
            })
            .collect()
    }

    /// A few trials can all be long polls, and those outlast the others in the window. But the clients' own region then
    /// works, and holds at least as many requests for about as long.
    fn may_be_long_polls(&self, trials: &RequestStats) -> bool {
        self.evidence.regions.get(&self.evidence.own_region).is_some_and(|own| {
            let home = &own.local;
            let longest = home.waiting.ages.percentile(1.0).max(home.times.percentile(1.0));
            !self.is_real_traffic(trials.slo_total(None))
                && !is_hanging(home)
                && trials.waiting.overdue <= home.waiting.overdue
                && trials.waiting.ages.longer_than(longest.unwrap_or_default() * 2) == 0
        })
    }

    /// Whether a region's policies seem to reject the clients that they are meant to. They do not if no client is served
    /// at all, or if the clients were rejected on failing over from their own region.
    fn are_denials_intended(&self, name: &str) -> bool {
        let own = &self.evidence.own_region;
        let is_failover = name != own && self.evidence.regions.get(own).is_some_and(|it| it.is_origin);
        !is_failover && self.total.outcomes().succeeded > 0
    }

    /// Finds the problems that the catalog and the proxies' reports show.
    fn inspect_endpoints(&self, name: &str, region: &RegionEvidence) -> RegionFindings {
        let mut findings = RegionFindings::default();
        let own = self.evidence.regions.get(&self.evidence.own_region);
        let is_own = name == self.evidence.own_region;
        if let Some(text) = self.evidence.misconfiguration.as_ref().filter(|_| is_own) {
            findings.add(ProblemCause::Misconfigured, text.clone(), None);
        }
        let single = self.evidence.single_active.as_ref();
        if let Some(SingleActiveEvidence { active, others }) = single {
            if active.locality.region.as_str() != name {
                return findings;
            }
            for other in others {
                let [other, active] =
                    [other, active].map(|it| format!("{} ({} in {})", it.id, it.address, it.locality.region));
                let text = format!("{other} passes its check too, while clients use {active}");
                findings.add(ProblemCause::MultipleActive, text, None);
            }
        }
        // A peer's endpoints are a reserve while there are local ones.
        let is_relied_on = is_own || single.is_some() || own.is_none_or(|own| own.ready == 0);
        let is_replaced = is_relied_on && single.is_none() && self.describe_other_regions(name).is_some();
        let failover = is_replaced.then_some(Mitigation::Failover);
        if region.ready == 0 {
            if is_relied_on && (region.is_origin || region.endpoints > 0) {
                let text = match region.endpoints {
                    0 => "its last endpoint is gone".to_owned(),
                    _ if self.evidence.lacks_writer => {
                        "no endpoint is active in any region, so clients wait".to_owned()
                    }
                    endpoints => format!("0 of {endpoints} endpoints are ready"),
                };
                findings.add(ProblemCause::NoEndpoints, text, failover);
            }
            return findings;
        }
        // Proxies revise their reports only while they send requests.
        if self.local_total == 0 {
            return findings;
        }
        let is_served_locally = own.is_some_and(|own| own.local.outcomes().succeeded > 0);
        let is_needed = is_relied_on || !is_served_locally || self.is_real_traffic(region.local.slo_total(None));
        findings.add_avoided_endpoints(region, is_replaced, is_needed);
        if region.is_disconnected && findings.is_down() {
            findings.add(ProblemCause::Unreachable, "its registry is disconnected".into(), None);
        }
        if region.evacuated_percents > 0 && is_relied_on {
            let percent = region.evacuated_percents.div_ceil(region.ready);
            let text = match single {
                Some(_) => "it is evacuated, but keeps its traffic until a standby is promoted".to_owned(),
                None => format!("a drill or an evacuation moves {percent} % of its traffic"),
            };
            findings.add(ProblemCause::Evacuated, text, failover);
        }
        let demand = self.rate(self.local_total);
        if let Some(capacity) = region.capacity_rps.filter(|capacity| demand > *capacity as f64)
            && is_own
            && is_replaced
            && findings.0.is_empty()
        {
            let text = format!("clients send {demand:.0}/s, and the declared capacity is {capacity}/s");
            findings.add(ProblemCause::Overloaded, text, Some(Mitigation::Spill));
        }
        // As when the version that a rollout chose is down, and the old one still runs.
        let is_unused = is_own && is_replaced && !self.is_real_traffic(region.local.slo_total(None));
        if is_unused && region.ready < region.endpoints && findings.0.is_empty() {
            let (unready, all) = (region.endpoints - region.ready, region.endpoints);
            let text = format!("{unready} of {all} endpoints are not ready, and the others get no requests");
            findings.add(ProblemCause::NoEndpoints, text, failover);
        }
        findings
    }

    /// The region that should have served the requests to which the client's own proxy responded.
    fn find_responsible_region(
        &self,
        unrouted: &RequestStats,
        findings: &BTreeMap<&str, RegionFindings>,
    ) -> Option<&'a str> {
        let found_no_endpoint = unrouted.outcomes().unavailable > 0;
        let best = self.named_regions().min_by_key(|(name, region)| {
            let is_down = found_no_endpoint && findings.get(name).is_some_and(RegionFindings::is_down);
            let is_own = *name == self.evidence.own_region;
            Reverse((is_down, region.ready > 0, is_own, region.local.requests()))
        });
        best.map(|(name, _)| name)
    }

    /// Whether this many of the local clients' requests are more than trials and probes.
    fn is_real_traffic(&self, count: u64) -> bool {
        count > 0 && count * 20 >= self.local_total
    }

    /// Says which other regions serve local clients: `us serves 87 %`.
    fn describe_other_regions(&self, except: &str) -> Option<String> {
        if self.evidence.lacks_writer {
            return None;
        }
        let served = self.named_regions().filter(|(name, _)| *name != except);
        let mut served: Vec<_> = served
            .map(|(name, region)| (region.local.outcomes().succeeded, name))
            .filter(|(count, _)| self.is_real_traffic(*count))
            .collect();
        served.sort_by_key(|(count, _)| Reverse(*count));
        let describe =
            |(count, name): &(u64, &str)| format!("{name} serves {}", format_share(*count, self.local_total));
        (!served.is_empty()).then(|| served.iter().map(describe).collect::<Vec<_>>().join(", "))
    }

    fn list_regions(&self) -> Vec<pb::RegionHealth> {
        let rows = self.evidence.regions.iter().filter_map(|(name, region)| {
            let stats = region.all_requests();
            let (count, total) = match self.local_total {
                0 => (stats.slo_total(None), self.total.slo_total(None)),
                total => (region.local.slo_total(None), total),
            };
            let is_standby = region.is_origin && *name != self.evidence.own_region;
            (region.endpoints > 0 || is_standby || stats.slo_total(None) > 0).then(|| pb::RegionHealth {
                region: name.clone(),
                endpoints: region.endpoints,
                ready: match self.evidence.single_active {
                    Some(_) => region.endpoints,
                    None => region.ready,
                },
                percent: 100.0 * count as f64 / total.max(1) as f64,
                outcomes: Some(stats.outcomes()),
                p99_ms: percentile_ms(&stats, 0.99),
            })
        });
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by(|a, b| b.percent.total_cmp(&a.percent));
        rows
    }
}
