//! Sidecar injection, shared by the webhook and `isthmus inject`. Works on raw JSON and only adds, so fields of any
//! Kubernetes version survive. Probes and hooks are rewritten to go through the proxy. Deterministic, no I/O.

mod annotations;
mod manifest;
mod patch;
mod pod;
mod resources;
pub(crate) mod sidecar;
mod spiffe;

use std::{fmt, net::IpAddr};

use mesh::{identity::system, rules::personal_data};
use serde_json::Value;
use thiserror::Error;

use self::{
    annotations::{CaptureOptions, INJECTED, InjectOptions},
    pod::ProbeRewrite,
};
pub use self::{
    manifest::{InjectedManifests, ManifestError, WorkloadInjectionResult},
    patch::{InjectionPatch, JsonPatchAdd},
    resources::SidecarResources,
};
use crate::{
    cluster::RegionTrust,
    pod::{get_json_array, iter_spec_list},
};

pub use crate::pod::PROXY;

#[doc(hidden)]
pub use crate::compat::inject::*;

/// Label on a pod or namespace: `enabled` or `disabled`. The pod's label wins.
pub const LABEL: &str = "isthmus.dev/inject";
/// Name of the first init container, which redirects the pod's connections unless the CNI plugin does.
pub const CAPTURE: &str = "isthmus-capture";
/// The proxy's user, whose connections are not captured.
pub const PROXY_UID: u32 = 2102;
/// The sidecar's port for probes.
pub(crate) const READY_PORT: u16 = 15021;

/// Sidecars of other meshes, whose ports and capture rules would conflict with ours.
const OTHER_SIDECARS: [&str; 2] = ["istio-proxy", "linkerd-proxy"];

/// Cluster-wide configuration of injected sidecars.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectionConfig {
    pub region: String,
    pub cluster: String,
    pub trust_domain: String,
    /// The region's root certificates as PEM.
    pub roots_pem: String,
    /// The image with the binary `isthmus`.
    pub image: String,
    /// `host:port` of the registry's API.
    pub registry: Vec<String>,
    /// The resources of the injected containers, unless a pod's annotations override them.
    pub resources: SidecarResources,
    /// Whether the CNI plugin applies the capture rules, so that pods need no privileged init container.
    pub cni: bool,
}

impl InjectionConfig {
    /// The configuration for a cluster that runs its own registry.
    #[must_use]
    pub fn new(trust: &RegionTrust, image: String) -> Self {
        Self {
            region: trust.region.to_string(),
            cluster: trust.cluster.to_string(),
            trust_domain: trust.trust_domain.to_string(),
            roots_pem: trust.roots.clone(),
            image,
            registry: vec![format!("isthmus-registry.{}:15012", system::NAMESPACE)],
            resources: SidecarResources::default(),
            cni: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum InjectionOutcome {
    /// The patch that adds the sidecar, or adapts it to containers that were added after it.
    Injected(InjectionPatch),
    /// The pod is left unchanged.
    Skipped(SkipReason),
    /// A label or an annotation is invalid, and guessing could do harm.
    Refused(InjectAnnotationError),
}

/// Why a pod gets no sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The pod's label disables injection.
    Disabled,
    /// The pod is in `kube-system` or the mesh's own namespace.
    System,
    /// The pod already has the sidecar.
    Injected,
    /// The pod uses the host network, so capture rules would affect the whole node.
    HostNetwork,
    /// The pod has another mesh's sidecar.
    OtherMesh,
    /// The pod runs on Windows, and the proxy only on Linux.
    Windows,
}

impl SkipReason {
    /// The metric label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::System => "system_namespace",
            Self::Injected => "already_injected",
            Self::HostNetwork => "host_network",
            Self::OtherMesh => "other_mesh",
            Self::Windows => "windows",
        }
    }
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disabled => "has the label isthmus.dev/inject: disabled",
            Self::System => "is in a system namespace",
            Self::Injected => "already has the sidecar",
            Self::HostNetwork => "uses the host network",
            Self::OtherMesh => "has the sidecar of another mesh",
            Self::Windows => "runs on Windows",
        })
    }
}

/// An invalid injection label or annotation.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{key}: {value:?} is not valid; {remedy}")]
pub struct InjectAnnotationError {
    key: &'static str,
    value: String,
    remedy: &'static str,
}

/// The pod-specific proxy configuration of a running pod, as `KEY=VALUE` overrides.
pub(crate) fn proxy_config_overrides(pod: &Value, address: Option<&IpAddr>) -> Vec<String> {
    let account = pod["spec"]["serviceAccountName"].as_str().unwrap_or("default");
    let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
    let address = address.map(ToString::to_string).unwrap_or_default();
    let known = [
        ("workload.namespace", namespace.into()),
        ("workload.service_account", account.into()),
        ("workload.address", address.into()),
    ];
    let settings = known.into_iter().chain(pod::derive_workload_config(pod));
    settings.map(|(key, value)| format!("{key}={value}")).collect()
}

/// The arguments with which `isthmus` applies a pod's capture rules.
pub(crate) fn read_capture_arguments(pod: &Value) -> Result<Vec<String>, InjectAnnotationError> {
    Ok(sidecar::build_capture_arguments(&CaptureOptions::from_annotations(
        pod,
    )?))
}

/// Decides whether to inject a pod or pod template. `namespace` is empty if unknown. Only a `disabled` label opts out,
/// because the caller has already found injection enabled.
#[must_use]
pub fn inject_sidecar(pod: &Value, namespace: &str, mesh: &InjectionConfig) -> InjectionOutcome {
    let label = pod.pointer("/metadata/labels").and_then(|labels| labels.get(LABEL));
    match label.map(|label| label.as_str().unwrap_or_default()) {
        Some("disabled") => return InjectionOutcome::Skipped(SkipReason::Disabled),
        None | Some("enabled") => {}
        Some(other) => {
            return InjectionOutcome::Refused(InjectAnnotationError {
                key: LABEL,
                value: other.to_owned(),
                remedy: "write enabled or disabled",
            });
        }
    }
    if let Some(reason) = find_skip_reason(pod, namespace) {
        let update = (reason == SkipReason::Injected).then(|| build_update_patch(pod, mesh));
        return update
            .flatten()
            .map_or(InjectionOutcome::Skipped(reason), InjectionOutcome::Injected);
    }
    match InjectOptions::from_annotations(pod, &mesh.resources) {
        Ok(options) => InjectionOutcome::Injected(build_patch(pod, &options, mesh)),
        Err(error) => InjectionOutcome::Refused(error),
    }
}

pub(crate) fn find_skip_reason(pod: &Value, namespace: &str) -> Option<SkipReason> {
    let has = |names: &[&str]| {
        let mut containers = iter_spec_list(pod, "initContainers").chain(iter_spec_list(pod, "containers"));
        containers.any(|container| container["name"].as_str().is_some_and(|name| names.contains(&name)))
    };
    if [system::NAMESPACE, "kube-system"].contains(&namespace) {
        Some(SkipReason::System)
    } else if has(&[PROXY]) {
        Some(SkipReason::Injected)
    } else if pod.pointer("/spec/hostNetwork") == Some(&Value::Bool(true)) {
        Some(SkipReason::HostNetwork)
    } else if has(&OTHER_SIDECARS) {
        Some(SkipReason::OtherMesh)
    } else if is_windows_pod(&pod["spec"]) {
        Some(SkipReason::Windows)
    } else {
        None
    }
}

/// Whether a pod declares Windows, or can be scheduled only on Windows nodes.
fn is_windows_pod(spec: &Value) -> bool {
    const OS_LABELS: [&str; 2] = ["kubernetes.io/os", "beta.kubernetes.io/os"];
    let requires_windows = |term: &Value| {
        get_json_array(term, "matchExpressions").iter().any(|expression| {
            let values = get_json_array(expression, "values");
            OS_LABELS.iter().any(|label| expression["key"] == *label)
                && (expression["operator"] == "In" && values.iter().all(|value| value == "windows")
                    || expression["operator"] == "NotIn" && values.iter().any(|value| value == "linux"))
        })
    };
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let terms = get_json_array(required, "nodeSelectorTerms");
    spec["os"]["name"] == "windows"
        || OS_LABELS.iter().any(|label| spec["nodeSelector"][label] == "windows")
        || spec["nodeSelector"]["node.kubernetes.io/windows-build"].is_string()
        || !terms.is_empty() && terms.iter().all(requires_windows)
}

fn build_patch(pod: &Value, options: &InjectOptions, mesh: &InjectionConfig) -> InjectionPatch {
    let mut patch = InjectionPatch::default();
    let annotations = ["metadata", "annotations"];
    patch.insert(pod, &annotations, INJECTED, env!("CARGO_PKG_VERSION").into());
    // Only a label reaches the pod's endpoints.
    let tag = annotations::get_annotation(pod, personal_data::KEY).and_then(Value::as_str);
    if personal_data::is_tagged(tag) && pod["metadata"]["labels"][personal_data::KEY].is_null() {
        patch.insert(pod, &["metadata", "labels"], personal_data::KEY, "true".into());
    }
    // Set the default container, or `kubectl logs` and `exec` may pick the sidecar.
    let default = "kubectl.kubernetes.io/default-container";
    let main = iter_spec_list(pod, "containers")
        .next()
        .and_then(|first| first.get("name"));
    if let Some(main) = main.filter(|_| annotations::get_annotation(pod, default).is_none()) {
        patch.insert(pod, &annotations, default, main.clone());
    }
    let rewrites = pod::plan_probe_rewrites(pod, |port| options.capture.skip_inbound.is_captured(port));
    replace_probes(&mut patch, pod, &rewrites);
    if options.spiffe {
        spiffe::mount_in_containers(&mut patch, pod);
    }
    // Insert before the user's init containers, so they are in the mesh too. They start once the proxy is ready.
    let init = ["spec", "initContainers"];
    let capture = (!mesh.cni).then(|| sidecar::build_capture_container(options, mesh));
    let proxy = sidecar::build_proxy_container(pod, &rewrites, options, mesh);
    for (at, container) in capture.into_iter().chain([proxy]).enumerate() {
        patch.insert(pod, &init, &at.to_string(), container);
    }
    let shared_volume = options.spiffe.then(spiffe::build_volume);
    let volumes = sidecar::build_volumes(sidecar::DATA_VOLUME, sidecar::TOKEN_VOLUME);
    for volume in volumes.into_iter().chain(shared_volume).chain(options.volumes.clone()) {
        // A copy of a pod without its init containers still has the volumes.
        if !iter_spec_list(pod, "volumes").any(|existing| existing["name"] == volume["name"]) {
            patch.insert(pod, &["spec", "volumes"], "-", volume);
        }
    }
    patch
}

fn replace_probes(patch: &mut InjectionPatch, pod: &Value, rewrites: &[ProbeRewrite]) {
    for rewrite in rewrites {
        if let Some(replacement) = &rewrite.replacement
            && let [path @ .., key] = &rewrite.path.split('/').collect::<Vec<_>>()[..]
        {
            patch.insert(pod, path, key, replacement.clone());
        }
    }
}

/// Adapts an injected pod to containers that a later webhook has added. Returns `None` if nothing has to change, or if
/// the sidecar has another image, which may not know the arguments.
fn build_update_patch(pod: &Value, mesh: &InjectionConfig) -> Option<InjectionPatch> {
    let init = get_json_array(&pod["spec"], "initContainers");
    let is_own = |container: &Value| container["name"] == PROXY && container["image"] == mesh.image;
    let at = init.iter().position(is_own)?;
    let capture = CaptureOptions::from_annotations(pod).ok()?;
    let rewrites = pod::plan_probe_rewrites(pod, |port| capture.skip_inbound.is_captured(port));
    let mut patch = InjectionPatch::default();
    if rewrites.iter().any(|rewrite| rewrite.replacement.is_some()) {
        replace_probes(&mut patch, pod, &rewrites);
        let arguments = sidecar::replace_checks_argument(&init[at], &rewrites);
        patch.insert(pod, &["spec", "initContainers", &at.to_string()], "args", arguments);
    }
    if spiffe::has_mount(&init[at]) {
        spiffe::mount_in_containers(&mut patch, pod);
    }
    // The CNI plugin captures from the start, so a container that runs before the proxy would have no network.
    if at > 0 && !init.iter().any(|container| container["name"] == CAPTURE) {
        let mut updated = pod.clone();
        patch.apply(&mut updated);
        let mut init = get_json_array(&updated["spec"], "initContainers").to_vec();
        init[..=at].rotate_right(1);
        patch.insert(pod, &["spec"], "initContainers", init.into());
    }
    (patch != InjectionPatch::default()).then_some(patch)
}

#[cfg(test)]
pub(crate) mod tests;
