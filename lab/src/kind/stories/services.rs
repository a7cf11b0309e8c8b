//! The story `services`: for each feature of a Service, a client with a sidecar and one without must reach the same,
//! expected pods. `tests/differential/kubernetes` makes this comparison without a kubelet.

mod comparison;

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;
use serde_json::json;

use self::comparison::{Comparison, FAILED};
use crate::kind::{
    command::{map_in_parallel, sleep_seconds},
    manifest::include_manifest,
    namespace::{EFFECT_TIMEOUT, LabNamespace},
    pod::PodStatus,
    story::StoryRun,
};

const SERVICES: &str = include_manifest!("services/services.yaml");
const PODS: &str = include_manifest!("services/pods.yaml");
const ENDPOINT_SLICE: &str = include_manifest!("services/endpoint-slice.yaml");
const SERVER: &str = include_manifest!("services/server.py");
const CLIENT: &str = include_manifest!("services/client.py");

const NAMESPACE: &str = "lab-services";
/// The client with a sidecar, and the one without.
const CLIENTS: [&str; 2] = ["meshed-client", "plain-client"];
const WEB: [&str; 2] = ["web-0", "web-1"];
/// Pods whose probe fails while they have the file `/tmp/unready`.
const PROBED: [&str; 4] = ["http-probe", "tcp-probe", "exec-probe", "grpc-probe"];
/// Pods that keep serving after they are deleted, until they have the file `/tmp/stop`.
const LEAVING: [&str; 2] = ["http-probe", "gated"];

pub(super) fn compare_clients(story: &StoryRun<'_>) -> CliResult {
    let namespace = story.create_namespace(NAMESPACE, SERVICES)?;
    let scripts = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "scripts", "namespace": NAMESPACE},
        "data": {"server.py": SERVER, "client.py": CLIENT},
    });
    let here = story.here();
    here.apply(&scripts.to_string())?;
    here.apply(&here.render(PODS, &[])?)?;
    namespace.set_readiness_gate("gated", "True")?;
    let pods = namespace.wait_for_pods(&[&CLIENTS[..], &WEB, &PROBED, &["gated", "plain"]].concat())?;
    let fixture = ServiceFixture { story, namespace, pods };
    fixture.compare_initial_state()?;
    fixture.compare_after_changes()?;
    fixture.compare_after_recovery()?;
    fixture.compare_during_termination()
}

/// The story's namespace and its pods, as they were when all had become ready.
struct ServiceFixture<'a> {
    story: &'a StoryRun<'a>,
    namespace: LabNamespace,
    pods: Vec<PodStatus>,
}

impl ServiceFixture<'_> {
    fn compare_initial_state(&self) -> CliResult {
        self.kubectl("label pod web-0 role=primary")?;
        self.kubectl("label pod web-1 role=replica")?;
        self.write_endpoint_slice("true")?;
        let namespace = &self.namespace;
        let node = namespace.read_address("pod/meshed-client", ".status.hostIP")?;
        let node_port = namespace.read_field("service/node-port", ".spec.ports[0].nodePort")?;
        let balanced = namespace.read_address("service/balanced", ".spec.clusterIP")?;
        let cluster_ips = namespace.read_field("service/web", ".spec.clusterIPs[*]")?;
        let cluster_ips: Vec<_> = cluster_ips.split_whitespace().collect();
        let full_name = format!("http,web-0.members.{NAMESPACE}.svc.cluster.local,8080");
        let (mixed, probed) = ([&WEB[..], &["plain"]].concat(), list_probe_service_pods());
        self.compare(vec![
            Comparison::new("ClusterIP", "http,web,80", &WEB),
            Comparison::new("ClusterIP, TCP", "tcp,web,9000", &WEB),
            Comparison::new("ClusterIP, UDP", "udp,web,9000", &WEB),
            Comparison::new("ClusterIP, DNS", "dns,web,0", &cluster_ips),
            Comparison::new("NodePort", "http,node-port,80", &WEB),
            Comparison::new("NodePort, on the node", &format!("http,{node},{node_port}"), &WEB),
            Comparison::new("LoadBalancer, its cluster IP", &format!("http,{balanced},80"), &WEB),
            Comparison::new("ExternalName", "http,alias,80", &WEB),
            Comparison::new("headless", "http,members,8080", &WEB),
            Comparison::new("headless, DNS", "dns,members,0", &self.list_addresses(&WEB)),
            Comparison::new("a StatefulSet pod's full name", &full_name, &["web-0"]),
            Comparison::new(
                "a StatefulSet pod's short name, TCP",
                "tcp,web-1.members,9000",
                &["web-1"],
            ),
            Comparison::new("session affinity", "http,sticky,80", &WEB).sticky(),
            Comparison::new("session affinity, TCP", "tcp,sticky,9000", &WEB).sticky(),
            Comparison::new("internalTrafficPolicy", "http,node-local,80", &self.list_local_pods()),
            Comparison::new("pods with and without a sidecar", "http,mixed,80", &mixed),
            Comparison::new("pods with and without a sidecar, TCP", "tcp,mixed,9000", &mixed),
            Comparison::new("a hand-written EndpointSlice", "http,manual,80", &["web-0", "plain"]),
            Comparison::new("a selector", "http,primary,80", &["web-0"]),
            Comparison::new("all probes and the readiness gate pass", "http,probes,80", &probed),
        ])
    }

    fn compare_after_changes(&self) -> CliResult {
        self.kubectl("label --overwrite pod web-0 role=replica")?;
        self.kubectl("label --overwrite pod web-1 role=primary")?;
        self.write_endpoint_slice("false")?;
        self.exec_in(&[&PROBED[..], &["plain"]].concat(), "touch /tmp/unready")?;
        self.namespace.set_readiness_gate("gated", "False")?;
        self.compare(vec![
            Comparison::new("the pods swap labels", "http,primary,80", &["web-1"]),
            Comparison::new("the pods swap labels, TCP", "tcp,primary,9000", &["web-1"]),
            Comparison::new("a hand-written address is not ready", "http,manual,80", &["web-0"]),
            Comparison::new("a pod without a sidecar is not ready", "http,mixed,80", &WEB),
            Comparison::new("all probes and the readiness gate fail", "http,probes,80", &WEB),
            Comparison::new("no pod is ready", "http,leaving,80", &[FAILED]),
        ])?;
        // Only now are the pods known to be unready.
        let addresses = self.list_addresses(&LEAVING);
        self.compare(vec![
            Comparison::new("publishNotReadyAddresses", "http,unready,80", &LEAVING),
            Comparison::new(
                "publishNotReadyAddresses, headless",
                "dns,unready-members,0",
                &addresses,
            ),
        ])
    }

    fn compare_after_recovery(&self) -> CliResult {
        self.kubectl(r#"patch service primary --patch {"spec":{"selector":{"role":"replica"}}}"#)?;
        self.exec_in(&PROBED, "rm /tmp/unready")?;
        self.namespace.set_readiness_gate("gated", "True")?;
        self.compare(vec![
            Comparison::new("the selector changes", "http,primary,80", &["web-0"]),
            Comparison::new("the probes pass again", "http,probes,80", &list_probe_service_pods()),
        ])
    }

    fn compare_during_termination(&self) -> CliResult {
        let call = "http,leaving,80";
        self.kubectl("delete pod http-probe --wait=false")?;
        self.compare(vec![Comparison::new("one pod terminates", call, &["gated"])])?;
        self.kubectl("delete pod gated --wait=false")?;
        // Without a ready pod, kube-proxy uses those that terminate and still serve.
        self.compare(vec![Comparison::new("all pods terminate", call, &LEAVING)])?;
        for pod in LEAVING {
            // The container can exit before the command has reported its status.
            self.namespace.exec(pod, "touch /tmp/stop").run_ignoring_failure();
        }
        self.compare(vec![Comparison::new("all pods have stopped", call, &[FAILED])])
    }

    /// Repeats each comparison until it passes or a change has had enough time, and reports its verdict.
    fn compare(&self, mut pending: Vec<Comparison>) -> CliResult {
        let (namespace, started) = (&self.namespace, clock::now());
        loop {
            let is_last_attempt = started.elapsed() > EFFECT_TIMEOUT;
            let reached = map_in_parallel(&CLIENTS, |client| call_from(namespace, client, &pending));
            let reached = reached.into_iter().collect::<CliResult<Vec<_>>>()?;
            let mut unsettled = Vec::new();
            for (index, comparison) in pending.into_iter().enumerate() {
                match comparison.judge(&reached[0][index], &reached[1][index]) {
                    (false, _) if !is_last_attempt => unsettled.push(comparison),
                    (has_passed, text) => self.story.verdict(has_passed, &text),
                }
            }
            if unsettled.is_empty() {
                return Ok(());
            }
            pending = unsettled;
            sleep_seconds(1);
        }
    }

    fn write_endpoint_slice(&self, is_plain_ready: &str) -> CliResult {
        let meshed = self.namespace.find_pod_address("web-0")?;
        let plain = self.namespace.find_pod_address("plain")?;
        let family = if meshed.is_ipv4() { "IPv4" } else { "IPv6" };
        let (meshed, plain) = (meshed.to_string(), plain.to_string());
        let values = [
            ("FAMILY", family),
            ("MESHED_ADDRESS", &meshed),
            ("PLAIN_ADDRESS", &plain),
            ("PLAIN_READY", is_plain_ready),
        ];
        let cluster = &self.namespace.cluster;
        cluster.apply(&cluster.render(ENDPOINT_SLICE, &values)?)
    }

    /// The pods' addresses in all families.
    fn list_addresses(&self, names: &[&str]) -> Vec<String> {
        let pods = self.pods.iter().filter(|pod| names.contains(&pod.name.as_str()));
        pods.flat_map(|pod| &pod.addresses).map(ToString::to_string).collect()
    }

    /// The pods of the Service `node-local` that share the clients' node. `plain` always does.
    fn list_local_pods(&self) -> Vec<&str> {
        let node = self.namespace.cluster.node();
        let local = self.pods.iter().filter(|pod| pod.node == node);
        let names = local.map(|pod| pod.name.as_str());
        names.filter(|name| WEB.contains(name) || *name == "plain").collect()
    }

    fn kubectl(&self, words: &str) -> CliResult {
        self.namespace.kubectl(words).run().map(drop)
    }

    fn exec_in(&self, pods: &[&str], words: &str) -> CliResult {
        let namespace = &self.namespace;
        let results = map_in_parallel(pods, |pod| namespace.exec(pod, words).run().map(drop));
        results.into_iter().collect()
    }
}

/// Makes all calls from one client, and returns one line for each.
fn call_from(namespace: &LabNamespace, client: &str, comparisons: &[Comparison]) -> CliResult<Vec<String>> {
    let calls: Vec<_> = comparisons.iter().map(Comparison::to_argument).collect();
    let command = namespace.exec(client, "python3 /scripts/client.py");
    let output = command.words(&calls.join(" ")).run()?;
    let reached: Vec<_> = output.lines().map(str::to_owned).collect();
    match reached.len() == calls.len() {
        true => Ok(reached),
        false => Err(CliError::failed(format!("unexpected output of {client}: {output}"))),
    }
}

fn list_probe_service_pods() -> Vec<&'static str> {
    [&WEB[..], &PROBED, &["gated"]].concat()
}
