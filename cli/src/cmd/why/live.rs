//! Where requests really went in the last minute, beside where they should go. Never fails, and never waits long.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use mesh::traffic::{Callee, Caller};
use proto::admin::v1::WhyReply;
use serde::Serialize;

use crate::{
    cmd::{
        status,
        top::{
            gather::{Gathered, gather, lately},
            missing,
        },
    },
    connect::Client,
    failure::Outcome,
    render::{Table, thousands},
};

const MINUTE: Duration = Duration::from_secs(60);
/// The node waits a second for another one that is down.
const PATIENCE: Duration = Duration::from_secs(2);

/// What all callers in the region sent.
#[derive(Debug, Default, Serialize)]
pub(super) struct Live {
    /// Empty where there were no requests.
    shares: Vec<Share>,
    unanswered: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct Share {
    #[serde(flatten)]
    callee: Callee,
    planned_percent: f64,
    live_percent: f64,
    requests: u64,
}

/// None where the registry does not say in time.
pub(super) async fn ask(client: &Client, source: &str, reply: &WhyReply) -> Option<Live> {
    tokio::time::timeout(PATIENCE, measure(client, source, reply))
        .await
        .ok()?
        .ok()
}

async fn measure(client: &Client, source: &str, reply: &WhyReply) -> Outcome<Live> {
    let from = source.split_once('/').map_or(source, |(region, _)| region);
    let is_own = reply.position.as_ref().is_some_and(|position| position.region == from);
    // Of a peer's requests only those are known that came here.
    if !is_own && status::ask(client).await?.peers.iter().any(|peer| peer.region == from) {
        return Ok(Live::default());
    }
    let planned = planned(reply);
    let services: BTreeSet<_> = planned.iter().map(|(callee, _)| callee.service.to_string()).collect();
    let asked = services.iter().map(|service| gather(client, lately(MINUTE, service)));
    Ok(compare(planned, &try_join_all(asked).await?))
}

/// The percentage of each endpoint.
fn planned(reply: &WhyReply) -> Vec<(Callee, f64)> {
    let planned = reply.candidates.iter().filter_map(|candidate| {
        let endpoint = candidate.endpoint.as_ref()?;
        let service = format!("{}.{}", endpoint.service, endpoint.namespace).parse().ok()?;
        let version = endpoint.labels.get("version").map_or("", String::as_str);
        Some((Callee::new(service, version, &endpoint.region), candidate.percent))
    });
    planned.collect()
}

fn compare(planned: Vec<(Callee, f64)>, measured: &[Gathered]) -> Live {
    let mut both = BTreeMap::<Callee, (f64, u64)>::new();
    for (callee, percent) in planned {
        both.entry(callee).or_default().0 += percent;
    }
    for (edge, measured) in measured.iter().flat_map(|one| &one.edges) {
        if matches!(edge.caller, Caller::Account(..)) {
            both.entry(edge.callee.clone()).or_default().1 += measured.counts.requests();
        }
    }
    let all: u64 = both.values().map(|(_, requests)| requests).sum();
    both.retain(|_, (planned, requests)| all > 0 && (*planned > 0.0 || *requests > 0));
    let shares = both.into_iter().map(|(callee, (planned_percent, requests))| Share {
        callee,
        planned_percent,
        live_percent: requests as f64 / all as f64 * 100.0,
        requests,
    });
    Live {
        shares: shares.collect(),
        unanswered: measured.iter().flat_map(|one| one.unanswered.clone()).collect(),
    }
}

/// A paragraph, or nothing where there were no requests.
pub(super) fn text(live: Option<&Live>, region: &str) -> String {
    let Some(live) = live else {
        return "! no live shares: the registry did not report the requests; try `isthmus top`\n".to_owned();
    };
    if live.shares.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["PLANNED", "LIVE", "REQUESTS", "SERVICE", "VERSION", "SERVED BY"]);
    for share in &live.shares {
        let Callee {
            service,
            version,
            region,
        } = &share.callee;
        table.row([
            format!("{:.1}%", share.planned_percent),
            format!("{:.1}%", share.live_percent),
            thousands(share.requests),
            service.to_string(),
            version.to_string(),
            if region.is_empty() { "nobody" } else { region }.to_owned(),
        ]);
    }
    let missing = live.unanswered.iter().map(|node| format!("! {}\n", missing(node)));
    format!(
        "all requests of callers in {region}, last minute:\n{}{}\n",
        table.text(""),
        missing.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use mesh::traffic::Edge;

    use super::*;

    #[test]
    fn what_was_not_planned_is_shown_and_callers_of_other_regions_do_not_count() {
        let at = |region| Callee::new("pay.shop".parse().unwrap(), "v1", region);
        let mut minute = Gathered::default();
        for (caller, region, requests) in [
            ("shop/web", "eu", 30),
            ("shop/web", "us", 10),
            ("spiffe://us/ns/shop/sa/web", "eu", 500),
        ] {
            let (callee, caller) = (at(region), caller.parse().unwrap());
            let measured = minute.edges.entry(Edge { callee, caller }).or_default();
            measured.counts.times.put(1, requests);
        }
        let planned = vec![(at("eu"), 50.0), (at("eu"), 50.0), (at("ap"), 0.0)];
        assert!(compare(planned.clone(), &[]).shares.is_empty());
        let shares = compare(planned, &[minute]).shares;
        let shares: Vec<_> = shares
            .iter()
            .map(|share| (share.planned_percent, share.live_percent))
            .collect();
        assert_eq!(shares, [(100.0, 75.0), (0.0, 25.0)]);
    }
}
