//! The resources of injected containers: the cluster's defaults, and a pod's overrides. Deterministic, no I/O.

use std::{collections::BTreeMap, str::FromStr};

use serde_json::{Value, json};

/// The suffixes of a Kubernetes quantity, as a base and an exponent.
const UNITS: [(&str, f64, i32); 14] = [
    ("", 1000.0, 0),
    ("m", 1000.0, -1),
    ("k", 1000.0, 1),
    ("M", 1000.0, 2),
    ("G", 1000.0, 3),
    ("T", 1000.0, 4),
    ("P", 1000.0, 5),
    ("E", 1000.0, 6),
    ("Ki", 1024.0, 1),
    ("Mi", 1024.0, 2),
    ("Gi", 1024.0, 3),
    ("Ti", 1024.0, 4),
    ("Pi", 1024.0, 5),
    ("Ei", 1024.0, 6),
];

/// A container's `resources`, as quantities by resource name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarResources {
    requests: BTreeMap<String, String>,
    limits: BTreeMap<String, String>,
}

impl Default for SidecarResources {
    /// A busy node divides CPU by requests, and a sidecar with 10m loses requests there. No limits, because CPU
    /// throttling adds latency.
    fn default() -> Self {
        let requests = [("cpu", "100m"), ("memory", "32Mi")];
        Self {
            requests: requests
                .map(|(name, amount)| (name.to_owned(), amount.to_owned()))
                .into(),
            limits: BTreeMap::new(),
        }
    }
}

impl FromStr for SidecarResources {
    type Err = String;

    /// Parses the JSON of a container's `resources`.
    fn from_str(text: &str) -> Result<Self, String> {
        type Sections = Option<BTreeMap<String, Option<BTreeMap<String, Value>>>>;
        let expected = r#"write JSON such as {"requests": {"cpu": "100m"}, "limits": {"memory": "256Mi"}}"#;
        let sections: Sections = serde_json::from_str(text).map_err(|_| format!("is not valid; {expected}"))?;
        let (mut requests, mut limits) = (BTreeMap::new(), BTreeMap::new());
        for (section, amounts) in sections.into_iter().flatten() {
            let parsed = match section.as_str() {
                "requests" => &mut requests,
                "limits" => &mut limits,
                _ => return Err(format!("{section} is unknown; {expected}")),
            };
            for (name, amount) in amounts.into_iter().flatten().filter(|(_, amount)| !amount.is_null()) {
                let amount = amount.as_str().map_or_else(|| amount.to_string(), str::to_owned);
                if parse_quantity(&amount).is_none() {
                    return Err(format!(
                        "{section}.{name}: {amount:?} is not a quantity such as \"100m\" or \"64Mi\""
                    ));
                }
                parsed.insert(name, amount);
            }
        }
        let resources = Self { requests, limits };
        match resources.limits.keys().find(|name| resources.is_over_limit(name)) {
            Some(name) => Err(format!(
                "requests.{name} is above limits.{name}; lower the request or raise the limit"
            )),
            None => Ok(resources),
        }
    }
}

impl SidecarResources {
    /// Applies a pod's own request and limit. Kubernetes rejects a request above the limit, so a default that is in the
    /// way moves to the pod's value.
    pub(super) fn set(&mut self, name: &str, request: Option<&str>, limit: Option<&str>) {
        let entry = |amount: &str| (name.to_owned(), amount.to_owned());
        self.requests.extend(request.map(entry));
        self.limits.extend(limit.map(entry));
        match (request, limit) {
            (Some(request), None) if self.is_over_limit(name) => self.limits.extend([entry(request)]),
            (None, Some(limit)) if self.is_over_limit(name) => self.requests.extend([entry(limit)]),
            _ => {}
        }
    }

    fn is_over_limit(&self, name: &str) -> bool {
        let amount = |amounts: &BTreeMap<String, String>| parse_quantity(amounts.get(name)?);
        matches!((amount(&self.requests), amount(&self.limits)), (Some(request), Some(limit)) if request > limit)
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut resources = json!({});
        for (section, amounts) in [("requests", &self.requests), ("limits", &self.limits)] {
            if !amounts.is_empty() {
                resources[section] = json!(amounts);
            }
        }
        resources
    }
}

/// The amount of a quantity such as `100m` or `64Mi`.
pub(super) fn parse_quantity(text: &str) -> Option<f64> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let (_, base, exponent) = UNITS.iter().find(|(known, ..)| *known == unit)?;
    Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * base.powi(*exponent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_are_read_as_helm_writes_them() {
        for (text, expected) in [
            (
                r#"{"limits": {"cpu": 1.5, "memory": null}}"#,
                json!({"limits": {"cpu": "1.5"}}),
            ),
            (r#"{"requests": null}"#, json!({})),
            ("null", json!({})),
        ] {
            assert_eq!(text.parse::<SidecarResources>().unwrap().to_json(), expected);
        }
        for (text, error) in [
            (r#"{"limit": {}}"#, "limit is unknown"),
            (r#"{"limits": {"memory": "64MB"}}"#, "limits.memory: \"64MB\""),
            (
                r#"{"requests": {"cpu": 1}, "limits": {"cpu": "500m"}}"#,
                "requests.cpu is above",
            ),
            ("100m", "is not valid"),
        ] {
            let found = text.parse::<SidecarResources>().unwrap_err();
            assert!(found.starts_with(error), "{found}");
        }
    }
}
