//! Describes what the clients' proxies compare while a route has a problem. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{
    model::{EndpointId, View},
    route::{ExplanationRow, TierKey, report::TierFigures},
};

use super::find_endpoint;

/// Further lines for the verdict: one for each tier of `rows` that proxies report.
pub(super) fn describe_comparison(
    view: &View,
    rows: &[ExplanationRow],
    reported: &[(EndpointId, TierFigures)],
) -> String {
    let endpoints = rows
        .iter()
        .filter_map(|row| Some((&row.endpoint, find_endpoint(view, row)?)));
    let (endpoints, mut tiers) = (BTreeMap::from_iter(endpoints), BTreeMap::<_, Vec<_>>::new());
    for (id, figures) in reported {
        let Some(endpoint) = endpoints.get(id) else { continue };
        let tier = match &endpoint.locality.region {
            region if Some(region) != view.region() => TierKey::Peer(region.clone()),
            _ if figures.is_same_zone => TierKey::Zone,
            _ => TierKey::Region,
        };
        tiers.entry((&endpoint.service, tier)).or_default().push(*figures);
    }

    let mut text = String::new();
    for ((service, tier), figures) in tiers {
        text += &format!("\n  {service}, {tier}: {}.", describe_tier(&figures));
    }
    if !text.is_empty() {
        text.insert_str(0, "\nthe proxies that see a problem estimate, on average:");
    }
    text
}

fn describe_tier(proxies: &[TierFigures]) -> String {
    let mean = |read: fn(&TierFigures) -> Option<u16>| {
        let rates = Vec::from_iter(proxies.iter().filter_map(read).map(f64::from));
        (!rates.is_empty()).then(|| rates.iter().sum::<f64>() / rates.len() as f64 / 10.0)
    };
    let share = mean(|it| Some(it.share)).unwrap_or_default();
    let outcomes = match mean(|it| Some(it.estimates?[0])).zip(mean(|it| Some(it.estimates?[1]))) {
        Some((lost, late)) => format!("{lost:.1}% lost, {late:.1}% late"),
        None => "not tried yet".to_owned(),
    };
    let condition = "traffic returns once its probes do about as well as the other tiers";
    let way_back = match proxies.iter().filter_map(|it| it.hold_seconds).max() {
        None => String::new(),
        Some(0) => format!("; {condition}"),
        Some(seconds) => format!("; held down for {seconds} s after repeated failures, then {condition}"),
    };
    format!("{outcomes}; gets {share:.1}% with trials and probes{way_back}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_that_has_not_tried_a_tier_counts_only_for_its_share() {
        let proxies = ["ep=zone,0,,,", "ep=zone,20,998,1,30"].map(|entry| TierFigures::decode(entry).unwrap().1);
        assert_eq!(
            describe_tier(&proxies[..1]),
            "not tried yet; gets 0.0% with trials and probes"
        );
        let both = describe_tier(&proxies);
        assert!(
            both.starts_with("99.8% lost, 0.1% late; gets 1.0% with trials and probes; held down for 30 s"),
            "{both}"
        );
    }
}
