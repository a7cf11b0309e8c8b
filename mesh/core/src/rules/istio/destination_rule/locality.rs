//! Parses Istio's `localityLbSetting`. Stored objects may hold any value in `enabled`, `failover`, `failoverPriority`
//! and the patterns, so a mistake there is a warning and leaves the rest of the rule in effect. Deterministic, no I/O.

use serde_json::Value;

use crate::{
    model::{RegionId, Zone},
    rules::{
        LocalityLbSettings, LocalityPattern, LocalityWeights, PriorityCriterion, PriorityKey, SpecField,
        TrafficDistribution,
    },
};

pub(super) fn read_locality_settings(field: &SpecField<'_>) -> LocalityLbSettings {
    let (distribute, failover) = (field.get("distribute"), field.get("failover"));
    failover.reject_if_combined(&distribute);
    let criteria = read_leniently(&field.get("failoverPriority"), read_criterion);
    let settings = LocalityLbSettings {
        distribute: distribute.read_items(read_distribute_item),
        failover: read_leniently(&failover, read_failover_item),
        otherwise: match criteria.is_empty() {
            true => TrafficDistribution::Nearest,
            false => TrafficDistribution::Prioritized(criteria.into()),
        },
    };
    let enabled = field.get("enabled");
    let is_enabled = enabled.raw().map_or(Some(true), Value::as_bool);
    if is_enabled.is_none() {
        enabled.warn("is ignored: write true or false, without quotes");
    }
    field.ignore(&[]);
    if is_enabled != Some(false) {
        return settings;
    }
    if settings != LocalityLbSettings::default() {
        enabled.warn_keep_checking("is false, so the other fields have no effect and requests go to all endpoints");
    }
    LocalityLbSettings {
        otherwise: TrafficDistribution::Spread,
        ..LocalityLbSettings::default()
    }
}

/// `zoneAwareLbSetting` asks for the same tiers: the client's zone, its region, and then other regions.
pub(super) fn read_zone_aware_settings(field: &SpecField<'_>) -> LocalityLbSettings {
    field.warn_keys(
        &["minClusterSize"],
        "has no effect: zones are preferred with any number of endpoints",
    );
    field
        .get("distribute")
        .reject_if_present("belongs in localityLbSetting");
    read_locality_settings(field)
}

fn read_distribute_item(item: &SpecField<'_>) -> Option<(LocalityPattern, LocalityWeights)> {
    let (from, to) = (item.get("from"), item.get("to"));
    from.reject_if_absent("is missing");
    let entries = to.entries();
    let shares = entries
        .iter()
        .filter_map(|(text, share)| Some((*text, share, share.integer::<u32>()?)));
    let shares: Vec<_> = shares.collect();
    if shares.iter().map(|(.., percent)| u64::from(*percent)).sum::<u64>() != 100 {
        to.reject("does not add up to 100");
    }
    let weights = shares
        .iter()
        .filter_map(|(text, share, percent)| Some((read_pattern(text, share)?, *percent)));
    let weights = weights.collect();
    let from = read_pattern(from.peek()?.as_str().unwrap_or_default(), &from)?;
    Some((from, weights))
}

/// Parses `region/zone/subzone`, in which trailing parts are optional and each part can be `*`.
fn read_pattern(text: &str, field: &SpecField<'_>) -> Option<LocalityPattern> {
    let parts: Vec<_> = text.split('/').collect();
    let is_valid = |part: &&str| *part == "*" || !part.is_empty() && !part.contains('*');
    if parts.len() > 3 || !parts.iter().all(is_valid) {
        field.warn_keep_checking("is ignored: it is not a locality; write region/zone/*, region/* or *");
        return None;
    }
    let part = |at: usize| {
        parts
            .get(at)
            .filter(|part| **part != "*")
            .map(|part| Box::<str>::from(*part))
    };
    if part(2).is_some() {
        field.warn_keep_checking("applies to the whole zone, because subzones are not supported");
    }
    Some(LocalityPattern {
        region: part(0),
        zone: part(1).map(|zone| Zone::normalize(&zone).into()),
    })
}

/// Reads a list, with a warning for each item that `read` cannot use.
fn read_leniently<T>(field: &SpecField<'_>, read: fn(&Value) -> Result<T, &'static str>) -> Vec<T> {
    let value = field.raw();
    if value.is_some_and(|value| !value.is_array()) {
        field.warn("is ignored: write a list");
    }
    let items = value.and_then(Value::as_array).into_iter().flatten();
    let read = |item: &Value| {
        let warn = |why| field.warn(format!("{item} is ignored: {why}"));
        read(item).map_err(warn).ok()
    };
    items.filter_map(read).collect()
}

fn read_failover_item(item: &Value) -> Result<(RegionId, RegionId), &'static str> {
    let region = |key: &str| RegionId::parse(item[key].as_str()?).ok();
    let pair = region("from").zip(region("to")).filter(|(from, to)| from != to);
    pair.ok_or("write two different regions, such as {from: eu, to: us}")
}

fn read_criterion(item: &Value) -> Result<PriorityCriterion, &'static str> {
    let text = item.as_str().unwrap_or_default();
    let (key, value) = text
        .split_once('=')
        .map_or((text, None), |(key, value)| (key, Some(value)));
    let key = match key {
        "" => return Err("write a label key, or key=value"),
        "topology.kubernetes.io/region" | "failure-domain.beta.kubernetes.io/region" => PriorityKey::Region,
        "topology.kubernetes.io/zone" | "failure-domain.beta.kubernetes.io/zone" => PriorityKey::Zone,
        "topology.istio.io/network" if value.is_some() => {
            return Err("networks have no names; write topology.istio.io/cluster=NAME");
        }
        // Other clusters are always reached through gateways, so each cluster is a network.
        "topology.istio.io/cluster" | "topology.istio.io/network" => PriorityKey::Cluster,
        "topology.istio.io/subzone" => return Err("subzones are not supported"),
        "kubernetes.io/hostname" => return Err("the node of an endpoint is not known"),
        label => PriorityKey::Label(label.into()),
    };
    let value = value.map(|value| match key {
        PriorityKey::Zone => Zone::normalize(value).into_boxed_str(),
        _ => value.into(),
    });
    Ok(PriorityCriterion { key, value })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rules::testing::{assert_finding, build_test_object, collect_findings};

    const PATH: &str = "spec.trafficPolicy.loadBalancer.localityLbSetting";

    fn rule(setting: &Value) -> Value {
        let spec = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"localityLbSetting": setting}}});
        build_test_object("networking.istio.io/v1", "DestinationRule", &spec)
    }

    #[test]
    fn weights_that_add_up_to_100_only_by_overflow_are_rejected() {
        let setting = json!({"distribute": [{"from": "*", "to": {"eu/*": u32::MAX, "us/*": 101}}]});
        assert_finding(&rule(&setting), "refused", &format!("{PATH}.distribute[0].to"), "100");
    }

    #[test]
    fn supported_settings_have_no_findings() {
        for setting in [
            json!({"enabled": false}),
            json!({"enabled": true, "distribute": [{"from": "eu/a/*", "to": {"eu/a/*": 70, "us": 30}}]}),
            json!({"failover": [{"from": "eu", "to": "us"}]}),
            json!({"failoverPriority": ["topology.istio.io/network", "topology.kubernetes.io/zone", "version=v1"]}),
        ] {
            assert_eq!(collect_findings(&rule(&setting)), [""; 0], "{setting}");
        }
    }

    #[test]
    fn what_cannot_be_honored_is_a_warning() {
        let from = |from: &str| json!({"distribute": [{"from": from, "to": {"*": 100}}]});
        for (setting, path, text) in [
            (from("eu/a/rack-1"), "distribute[0].from", "whole zone"),
            (from("eu*"), "distribute[0].from", "region/*"),
            (json!({"enabled": "false"}), "enabled", "without quotes"),
            (
                json!({"enabled": false, "failoverPriority": ["version"]}),
                "enabled",
                "no effect",
            ),
            (json!({"failover": "us"}), "failover", "write a list"),
            (json!({"failover": [{"from": "eu"}]}), "failover", "{from: eu, to: us}"),
            (
                json!({"failoverPriority": ["kubernetes.io/hostname"]}),
                "failoverPriority",
                "node",
            ),
            (
                json!({"failoverPriority": ["topology.istio.io/subzone"]}),
                "failoverPriority",
                "subzones",
            ),
        ] {
            assert_finding(&rule(&setting), "warned", &format!("{PATH}.{path}"), text);
        }
    }
}
