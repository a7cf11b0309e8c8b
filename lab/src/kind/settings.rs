//! How a cluster was installed, and the chart values that follow from that. Deterministic, no I/O.

use std::path::PathBuf;

use admin_client::failure::{CliError, CliResult, OrFail};
use serde_json::{Value, json};

/// The ConfigMap in the namespace `default` that holds the settings.
pub(super) const CONFIG_MAP: &str = "isthmus-lab";
/// The sections of the chart's values in which the lab lowers the requests. With the defaults, its pods would not all
/// fit on a node with two cores.
const LOWERED_SECTIONS: [&str; 2] = ["sidecar", "cni"];
const LOWERED_RESOURCES: &str = r#"{"requests": {"cpu": "10m", "memory": "32Mi"}}"#;

/// The options of `isthmus kind up` that later installations repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct InstallSettings {
    /// The chart that Helm installs. Without one, `isthmus install` renders its own.
    pub(super) chart: Option<PathBuf>,
    /// Chart values as `KEY=VALUE`. The last one for a key wins.
    pub(super) values: Vec<String>,
    /// Whether the chart's `values-ha.yaml` applies.
    pub(super) is_highly_available: bool,
    /// Leaves `sidecar.resources` at the chart's default. Not stored.
    pub(super) has_default_sidecar_resources: bool,
}

impl InstallSettings {
    /// Reads the ConfigMap's key `settings`. Clusters that an earlier release created have none.
    pub(super) fn parse(stored: &str) -> CliResult<Self> {
        if stored.is_empty() {
            return Ok(Self::default());
        }
        let stored: Value = serde_json::from_str(stored).or_fail_with(format!("invalid ConfigMap {CONFIG_MAP}"))?;
        let values = stored["values"].as_array().into_iter().flatten();
        Ok(Self {
            chart: stored["chart"].as_str().map(PathBuf::from),
            values: values.filter_map(Value::as_str).map(str::to_owned).collect(),
            is_highly_available: stored["ha"] == true,
            has_default_sidecar_resources: false,
        })
    }

    pub(super) fn to_config_map(&self) -> Value {
        let chart = self.chart.as_ref().map(|chart| chart.to_string_lossy());
        let settings = json!({"chart": chart, "values": self.values, "ha": self.is_highly_available});
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": CONFIG_MAP, "namespace": "default"},
            "data": {"settings": settings.to_string()},
        })
    }

    pub(super) fn with_value(&self, assignment: &str) -> Self {
        let mut changed = self.clone();
        changed.values.push(assignment.to_owned());
        changed
    }

    pub(super) fn has_cni(&self) -> bool {
        let mut values = self.values.iter().rev();
        values.find_map(|value| value.strip_prefix("cni.enabled=")) == Some("true")
    }

    /// The lab's values, then the user's. `has_section` tells whether the chart has a top-level value, because an older
    /// chart rejects those that it does not know.
    pub(super) fn list_assignments(
        &self,
        region: &str,
        (repository, tag): (&str, &str),
        has_section: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let mut assignments = vec![
            format!("region={region}"),
            format!("image.repository={repository}"),
            format!("image.tag={tag}"),
            "gateway.service.type=NodePort".to_owned(),
            "federation.service.type=NodePort".to_owned(),
        ];
        let lowered = LOWERED_SECTIONS.into_iter().filter(|section| has_section(section));
        assignments.extend(lowered.map(|section| format!("{section}.resources={LOWERED_RESOURCES}")));
        assignments.extend(self.values.iter().cloned());
        if self.has_default_sidecar_resources {
            assignments.retain(|assignment| !assignment.starts_with("sidecar.resources"));
        }
        assignments
    }
}

/// Turns assignments in the syntax of `isthmus install --set` into a values file. Helm's own `--set` reads neither JSON
/// nor commas.
pub(super) fn build_helm_values(assignments: &[String]) -> CliResult<Value> {
    let mut values = json!({});
    for assignment in assignments {
        let (key, text) = assignment.split_once('=').ok_or_else(|| {
            CliError::usage(format!(
                "{assignment:?} is not KEY=VALUE; write for example gateway.replicas=3"
            ))
        })?;
        let mut place = &mut values;
        for name in key.split('.') {
            if !place.is_object() {
                *place = json!({});
            }
            place = &mut place[name];
        }
        // A tag can look like a number.
        let parsed = serde_json::from_str(text).ok().filter(|_| key != "image.tag");
        *place = parsed.unwrap_or_else(|| Value::from(text));
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_values(settings: &InstallSettings, has_sections: bool) -> Value {
        build_helm_values(&settings.list_assignments("eu", ("isthmus", "9577"), |_| has_sections)).unwrap()
    }

    #[test]
    fn settings_survive_the_config_map() {
        let mut settings = InstallSettings::default().with_value("log=info,mesh=debug");
        settings.chart = Some("/charts/old".into());
        let stored = settings.to_config_map();
        let read = InstallSettings::parse(stored["data"]["settings"].as_str().unwrap());
        assert_eq!(read.unwrap(), settings);
        assert_eq!(InstallSettings::parse("").unwrap(), InstallSettings::default());
    }

    #[test]
    fn older_chart_gets_only_values_that_it_has() {
        let settings = InstallSettings::default().with_value("gateway.replicas=1");
        let expected = json!({
            "region": "eu",
            "image": {"repository": "isthmus", "tag": "9577"},
            "gateway": {"replicas": 1, "service": {"type": "NodePort"}},
            "federation": {"service": {"type": "NodePort"}},
            "log": "info,mesh=debug",
        });
        assert_eq!(
            build_values(&settings.with_value("log=info,mesh=debug"), false),
            expected
        );
        assert!(build_helm_values(&["log".to_owned()]).is_err());
    }

    #[test]
    fn user_values_win_unless_default_sidecar_resources_are_required() {
        let mut settings = InstallSettings::default().with_value(r#"sidecar.resources={"requests": {"cpu": "1"}}"#);
        let values = build_values(&settings, true);
        assert_eq!(values["sidecar"]["resources"], json!({"requests": {"cpu": "1"}}));
        assert_eq!(values["cni"]["resources"]["requests"]["cpu"], "10m");
        settings.has_default_sidecar_resources = true;
        assert_eq!(build_values(&settings, true)["sidecar"], Value::Null);
    }

    #[test]
    fn last_cni_value_wins() {
        let enabled = InstallSettings::default().with_value("cni.enabled=true");
        assert!(enabled.has_cni());
        assert!(!enabled.with_value("cni.enabled=false").has_cni());
    }
}
