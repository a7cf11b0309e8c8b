//! How the controller runs the ingress of each Gateway.

use std::collections::BTreeMap;

use mesh::ops::ConfigValue;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::Value;

use crate::inject::SidecarResources;

/// The chart's `ingress` values. Every key has a default here, because `helm upgrade --reuse-values` omits new ones.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IngressSettings {
    pub(crate) enabled: bool,
    /// Pods for each Gateway; 0 leaves the number unset.
    pub(crate) replicas: u16,
    /// How long a stopping pod still accepts connections. Cloud load balancers need up to 20 s to notice.
    #[serde(rename = "drainDelaySeconds")]
    pub(crate) drain_delay_seconds: u16,
    pub(crate) service: IngressServiceSettings,
    /// Keys of the pods' `[ingress]` table.
    pub(crate) config: BTreeMap<String, Value>,
    /// The chart's `publicDns.services`. Their Gateways' pods get the addresses of their load balancers.
    #[serde(rename = "publicServices")]
    pub(crate) public_services: Vec<String>,
    #[serde(deserialize_with = "read_resources")]
    pub(crate) resources: SidecarResources,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct IngressServiceSettings {
    #[serde(rename = "type")]
    pub(crate) kind: IngressServiceType,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) external_traffic_policy: ExternalTrafficPolicy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum IngressServiceType {
    #[default]
    LoadBalancer,
    NodePort,
    #[serde(rename = "ClusterIP")]
    ClusterIp,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum ExternalTrafficPolicy {
    #[default]
    Local,
    Cluster,
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self {
            enabled: false,
            replicas: 1,
            drain_delay_seconds: 25,
            service: IngressServiceSettings::default(),
            config: BTreeMap::new(),
            public_services: Vec::new(),
            resources: SidecarResources::default(),
        }
    }
}

impl ConfigValue for IngressSettings {
    fn read(value: &toml::Value) -> Result<Self, String> {
        let expected = r#"write JSON such as {"enabled": true}"#;
        serde_json::from_str(&<String as ConfigValue>::read(value)?).map_err(|error| format!("{error}; {expected}"))
    }
}

fn read_resources<'de, D: Deserializer<'de>>(input: D) -> Result<SidecarResources, D::Error> {
    let parsed = Value::deserialize(input)?.to_string().parse();
    parsed.map_err(|error| D::Error::custom(format!("resources: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Config,
        install::{ChartValues, render_manifests},
    };

    fn render(settings: &[&str]) -> Vec<Value> {
        let mut values = ChartValues::default();
        for setting in ["region=eu"].iter().chain(settings) {
            values.set(setting).unwrap();
        }
        serde_saphyr::from_multiple(&render_manifests(&values).unwrap()).unwrap()
    }

    /// The controller's `--set` argument for the key `ingress`.
    fn find_setting(objects: &[Value]) -> Option<&str> {
        let is_controller = |it: &&Value| it["kind"] == "Deployment" && it["metadata"]["name"] == "isthmus-controller";
        let arguments = &objects.iter().find(is_controller)?["spec"]["template"]["spec"]["containers"][0]["args"];
        let mut arguments = arguments.as_array()?.iter();
        arguments.find_map(|argument| argument.as_str()?.strip_prefix("--set=ingress="))
    }

    #[test]
    fn default_values_suit_an_older_controller() {
        let has_key = |values: &[&str]| find_setting(&render(values)).unwrap().contains("drainDelaySeconds");
        assert!(!has_key(&["ingress.enabled=true"]));
        assert!(has_key(&["ingress.enabled=true", "ingress.drainDelaySeconds=90"]));
    }

    #[test]
    fn chart_passes_its_values_and_grants_permissions_only_when_enabled() {
        let is_role = |object: &Value| object["metadata"]["name"] == "isthmus-controller-ingress";
        let disabled = render(&[]);
        assert!(find_setting(&disabled).is_none() && !disabled.iter().any(is_role));

        let annotations = r#"ingress.service.annotations={"note": "it's \"quoted\""}"#;
        let enabled = render(&["ingress.enabled=true", "ingress.service.type=ClusterIP", annotations]);
        assert!(enabled.iter().any(is_role));
        let text = format!(
            "region = 'eu'\ncluster = 'eu'\ningress = {}",
            find_setting(&enabled).unwrap()
        );
        let settings = Config::parse(&text).unwrap().ingress;
        assert!(settings.enabled);
        assert_eq!(settings.service.kind, IngressServiceType::ClusterIp);
        assert_eq!(settings.service.annotations["note"], "it's \"quoted\"");
    }
}
