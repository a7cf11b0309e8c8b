//! Shares the proxy's Workload API socket and certificate files with a pod's containers.

use serde_json::{Value, json};

use super::{CAPTURE, InjectionPatch, PROXY};
use crate::pod::{get_json_array, iter_spec_list};

const VOLUME: &str = "isthmus-spiffe";
const DIRECTORY: &str = "/var/run/secrets/isthmus-spiffe";
const SOCKET: &str = "api.sock";
const VARIABLE: &str = "SPIFFE_ENDPOINT_SOCKET";

pub(super) fn build_volume() -> Value {
    json!({"name": VOLUME, "emptyDir": {"medium": "Memory"}})
}

pub(super) fn build_proxy_mount() -> Value {
    json!({"name": VOLUME, "mountPath": DIRECTORY})
}

/// The containers run as any user, so the mount decides who has access.
pub(super) fn build_proxy_settings(federates_with: &[String]) -> [(&'static str, toml::Value); 4] {
    [
        ("spiffe.socket", format!("{DIRECTORY}/{SOCKET}").into()),
        ("spiffe.directory", DIRECTORY.into()),
        ("spiffe.access", "all".into()),
        ("spiffe.federates_with", federates_with.to_vec().into()),
    ]
}

pub(super) fn has_mount(container: &Value) -> bool {
    has_item(container, "volumeMounts", VOLUME)
}

fn has_item(container: &Value, list: &str, name: &str) -> bool {
    get_json_array(container, list).iter().any(|item| item["name"] == name)
}

/// Adds the mount and the variable to the application's containers. Call it before inserting any container.
pub(super) fn mount_in_containers(patch: &mut InjectionPatch, pod: &Value) {
    for list in ["initContainers", "containers"] {
        for (at, container) in iter_spec_list(pod, list).enumerate() {
            if container["name"] == PROXY || container["name"] == CAPTURE || has_mount(container) {
                continue;
            }
            let at = at.to_string();
            let mount = json!({"name": VOLUME, "mountPath": DIRECTORY, "readOnly": true});
            patch.insert(pod, &["spec", list, &at, "volumeMounts"], "-", mount);
            if !has_item(container, "env", VARIABLE) {
                let variable = json!({"name": VARIABLE, "value": format!("unix://{DIRECTORY}/{SOCKET}")});
                patch.insert(pod, &["spec", list, &at, "env"], "-", variable);
            }
        }
    }
}
