//! Applies manifests, and changes and awaits the workloads of one namespace.

use std::{net::IpAddr, time::Duration};

use admin_client::failure::{CliError, CliResult};
use serde_json::json;

use super::{
    cluster::KindCluster,
    command::{RunningCommand, ToolCommand, retry},
    manifest::fill_placeholders,
    pod::{PodEvent, PodStatus, WATCH_FORMAT, parse_pod_list},
};

/// How long pods may take to start or stop, on a machine that is busy with several clusters.
pub(super) const POD_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a change may take to have its effect. Includes the 30 s for which CoreDNS caches a response.
pub(super) const EFFECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The readiness gate of pods in the lab's manifests.
const READINESS_GATE: &str = "isthmus.dev/lab";

impl KindCluster {
    pub(super) fn namespace(&self, name: &'static str) -> LabNamespace {
        LabNamespace {
            cluster: self.clone(),
            name,
        }
    }

    pub(super) fn shop(&self) -> LabNamespace {
        self.namespace("shop")
    }

    /// Fills in a manifest. The images, `REGION`, `NODE` and `WILDCARD` need not be in `values`.
    pub(super) fn render(&self, template: &str, values: &[(&str, &str)]) -> CliResult<String> {
        let node = self.node();
        let mut all = vec![
            ("IMAGE", self.options.image.as_str()),
            ("SOFTWARE_IMAGE", self.options.software_image.as_str()),
            ("REGION", self.region.as_str()),
            ("NODE", node.as_str()),
        ];
        if template.contains("__WILDCARD__") {
            all.push(("WILDCARD", self.find_wildcard_address()?));
        }
        all.extend_from_slice(values);
        fill_placeholders(template, &all)
    }

    /// Runs `kubectl apply`, again if the webhook of a controller that has just started is not reachable yet.
    pub(super) fn apply(&self, manifest: &str) -> CliResult {
        retry(EFFECT_TIMEOUT, || {
            match self.kubectl("apply -f -").input(manifest).run() {
                Err(error) if error.to_string().contains("failed calling webhook") => Err(error),
                result => Ok(result.map(drop)),
            }
        })?
    }
}

#[derive(Clone)]
pub(super) struct LabNamespace {
    pub(super) cluster: KindCluster,
    pub(super) name: &'static str,
}

impl LabNamespace {
    pub(super) fn kubectl(&self, words: &str) -> ToolCommand {
        self.cluster.kubectl("--namespace").arg(self.name).words(words)
    }

    /// Reads fields of an object. The path must not contain spaces.
    pub(super) fn read_field(&self, object: &str, path: &str) -> CliResult<String> {
        self.kubectl(&format!("get {object} --output jsonpath={{{path}}}"))
            .run()
    }

    /// A command in the container `app` of a pod or workload.
    pub(super) fn exec(&self, target: &str, words: &str) -> ToolCommand {
        self.kubectl(&format!("exec {target} --container app -- {words}"))
    }

    /// Repeats a shell script in a pod until its output contains `expected`.
    pub(super) fn wait_for_output(&self, pod: &str, script: &str, expected: &str) -> CliResult {
        retry(EFFECT_TIMEOUT, || {
            let output = self.exec(pod, "timeout 20 sh -c").arg(script).run()?;
            match output.contains(expected) {
                true => Ok(()),
                false => Err(CliError::failed(format!(
                    "`{script}` in pod {pod} printed {output:?}, expected {expected:?}"
                ))),
            }
        })
    }

    pub(super) fn scale(&self, deployment: &str, replicas: usize) -> CliResult {
        let scale = format!("scale deployment/{deployment} --replicas {replicas}");
        self.kubectl(&scale).run().map(drop)
    }

    /// Replaces a Deployment's pods with a rolling update, and waits for its end.
    pub(super) fn restart(&self, deployment: &str) -> CliResult {
        let workload = format!("deployment/{deployment}");
        self.kubectl("rollout restart").arg(&workload).run()?;
        self.wait_for_rollout(&workload)
    }

    /// Like [`Self::restart`], and also waits until the old pods are gone.
    pub(super) fn roll(&self, deployment: &str) -> CliResult {
        self.restart(deployment)?;
        self.wait_for_terminating_pods()
    }

    /// Deletes the pods labeled `app=NAME`, with all commands that run in them, and waits for the new ones.
    pub(super) fn replace_pods(&self, deployment: &str) -> CliResult {
        self.kubectl(&format!("delete pods --selector app={deployment}"))
            .run()?;
        self.wait_for_rollout(&format!("deployment/{deployment}"))
    }

    pub(super) fn wait_for_rollout(&self, workload: &str) -> CliResult {
        let status = format!("rollout status {workload} --timeout {}s", POD_TIMEOUT.as_secs());
        self.kubectl(&status).run().map_err(|error| self.diagnose(&error))?;
        Ok(())
    }

    pub(super) fn wait_for_rollouts(&self) -> CliResult {
        let workloads = self.kubectl("get statefulsets,daemonsets,deployments --output name");
        let workloads = workloads.run()?;
        workloads.lines().try_for_each(|name| self.wait_for_rollout(name))
    }

    pub(super) fn list_pods(&self) -> CliResult<Vec<PodStatus>> {
        parse_pod_list(&self.kubectl("get pods --output json").run()?)
    }

    /// Waits until the named pods exist and are ready, and returns them in the same order.
    pub(super) fn wait_for_pods(&self, names: &[&str]) -> CliResult<Vec<PodStatus>> {
        let ready = retry(POD_TIMEOUT, || {
            let pods = self.list_pods()?;
            let find = |name: &&str| {
                let found = pods.iter().find(|pod| pod.name == *name && pod.is_ready);
                let unready = || CliError::failed(format!("pod {name} is not ready"));
                found.cloned().ok_or_else(unready)
            };
            names.iter().map(find).collect()
        });
        ready.map_err(|error| self.diagnose(&error))
    }

    /// Waits until no pod is terminating.
    pub(super) fn wait_for_terminating_pods(&self) -> CliResult {
        retry(POD_TIMEOUT, || {
            match self.list_pods()?.iter().find(|pod| pod.is_terminating) {
                Some(pod) => Err(CliError::failed(format!("pod {} is still terminating", pod.name))),
                None => Ok(()),
            }
        })
    }

    /// A running pod's address in the cluster's primary family.
    pub(super) fn find_pod_address(&self, pod: &str) -> CliResult<IpAddr> {
        self.read_address(&format!("pod/{pod}"), ".status.podIP")
    }

    pub(super) fn read_address(&self, object: &str, path: &str) -> CliResult<IpAddr> {
        let text = self.read_field(object, path)?;
        let invalid = |_| CliError::failed(format!("{path} of {object} is {text:?}, not an IP address"));
        text.parse().map_err(invalid)
    }

    /// Sets the condition of a pod's readiness gate to `True` or `False`.
    pub(super) fn set_readiness_gate(&self, pod: &str, status: &str) -> CliResult {
        let patch = json!({"status": {"conditions": [{"type": READINESS_GATE, "status": status}]}});
        let command = self.kubectl(&format!("patch pod {pod} --subresource status --patch"));
        command.arg(patch.to_string()).run().map(drop)
    }

    /// Starts to watch the pods labeled `app=NAME`, and waits for the first one.
    pub(super) fn watch_pods(&self, app: &str) -> CliResult<PodWatch> {
        let get = self.kubectl(&format!("get pods --selector app={app} --watch --output"));
        let command = get.arg(WATCH_FORMAT).spawn()?;
        retry(EFFECT_TIMEOUT, || match command.lines().is_empty() {
            true => Err(command.error("listed no pods")),
            false => Ok(()),
        })?;
        Ok(PodWatch { command })
    }

    /// Adds the unready pods' logs and the latest warnings to an error, because the cleanup deletes them.
    fn diagnose(&self, error: &CliError) -> CliError {
        let mut text = error.to_string();
        let mut append = |command: ToolCommand| {
            let output = command.timeout(Duration::from_secs(20)).run().unwrap_or_default();
            let lines: Vec<_> = output.lines().collect();
            for line in &lines[lines.len().saturating_sub(12)..] {
                text += &format!("\n{line}");
            }
        };
        append(self.kubectl("get pods --no-headers"));
        append(self.kubectl("get events --no-headers --field-selector type=Warning --sort-by .lastTimestamp"));
        let pods = self.list_pods().unwrap_or_default();
        for pod in pods.iter().filter(|pod| !pod.is_ready).take(3) {
            let logs = self.kubectl("logs --all-containers --prefix --ignore-errors --tail 4");
            append(logs.arg(&pod.name));
        }
        CliError::failed(text)
    }
}

/// A running `kubectl get pods --watch`.
pub(super) struct PodWatch {
    command: RunningCommand,
}

impl PodWatch {
    pub(super) fn events(&self) -> Vec<PodEvent> {
        let lines = self.command.lines();
        let events = lines.iter().map(|line| PodEvent::parse(line.at_ms, &line.text));
        events.collect()
    }
}
