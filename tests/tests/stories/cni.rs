//! The CNI plugin and its agent as real processes. The test plays the container runtime and the API server. Its own
//! network namespace is the pod's, and the agent runs in another one, the node's.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::{
        fs::{PermissionsExt, chown, symlink},
        process::CommandExt,
    },
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use test_support::require;
use tests::{TestFederation, eventually, find_isthmus_binary, run_isthmus};

use super::capture::{ExternalHost, run_in_netns, run_ip_command};

const POD_ADDRESS: &str = "192.0.2.1";
const API_PORT: u16 = 6443;
const PROXY_UID: u32 = 2102;

#[test]
fn the_cni_plugin_captures_pods_and_never_depends_on_its_agent() {
    require!(NetworkNamespace, Tool("ip"), Tool("nft"), Tool("curl"), Tool("nsenter"));
    run_in_netns(
        "cni::the_cni_plugin_captures_pods_and_never_depends_on_its_agent",
        check_plugin,
    );
}

#[tokio::main]
async fn check_plugin() {
    // Disable IPv6, as some nodes do. The file is missing if the kernel has none.
    let _ = fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
    run_ip_command("link set lo up");
    run_ip_command("link add out type veth peer name nowhere");
    run_ip_command(&format!("address add {POD_ADDRESS}/24 dev out"));
    run_ip_command("link set out up");
    let node = ExternalHost::new();
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    create_node_directories(root);
    serve_pods(root);

    let network = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]});
    let conflist = root.join("net.d/10-pods.conflist");
    let read_conflist = || serde_json::from_slice::<Value>(&fs::read(&conflist).unwrap()).unwrap();
    let agent = start_agent(&node, root);
    for what in [
        "the plugin is chained",
        "it is chained again after the network's installer has run",
    ] {
        fs::write(&conflist, network.to_string()).unwrap();
        eventually(what, async || read_conflist()["plugins"][1]["type"] == "isthmus-cni").await;
    }
    let plugin = read_conflist()["plugins"][1].clone();
    add_pod(root, &plugin, "plain");
    assert!(
        !show_rules().contains("redirect"),
        "a pod without a sidecar gets no rules"
    );
    add_pod(root, &plugin, "pay");
    assert!(show_rules().contains("tcp dport 25 return"), "{}", show_rules());

    drop(agent);
    assert!(run_isthmus(["capture", "remove"]).status.success());
    add_pod(root, &plugin, "plain");
    add_pod(root, &plugin, "pay");
    let world = TestFederation::start_peered(["west"]).await;
    let west = world.west_region();
    let token = west.connect_admin().await.create_join_token("shop", "pay").await;
    let _sidecar = start_sidecar(root, &west.api_addresses(), &token);
    let expect_readiness = async |what: &str, expected: &str| {
        let is_expected = |page: String| if page.starts_with(expected) { Ok(()) } else { Err(page) };
        eventually(what, async || is_expected(fetch_readiness())).await;
    };
    expect_readiness(
        "the sidecar says what is missing",
        "waiting for capture rules (the CNI plugin",
    )
    .await;

    let mut agent = start_agent(&node, root);
    expect_readiness("the next agent applies the rules", "ready").await;
    kill_process(Pid::from_child(&agent.0), Signal::TERM).unwrap();
    eventually("the agent stops", async || agent.0.try_wait().unwrap().is_some()).await;
    assert!(agent.0.wait().unwrap().success());
    assert_eq!(read_conflist(), network);
    assert!(!root.join("bin/isthmus-cni.d").exists());
    assert_eq!(run_plugin(root, "DEL", "pay", &plugin), "", "pods can still be stopped");
}

/// A child process that is killed on drop.
struct TestProcess(Child);

impl Drop for TestProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn create_node_directories(root: &Path) {
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
    for name in ["net.d", "bin", "netns", "data"] {
        fs::create_dir(root.join(name)).unwrap();
    }
    fs::write(root.join("bin/bridge"), "").unwrap();
    chown(root.join("data"), Some(PROXY_UID), None).unwrap();
    symlink(format!("/proc/{}/ns/net", std::process::id()), root.join("netns/cni-1")).unwrap();
}

/// Serves a list of two pods, and watches without events. Writes the kubeconfig for it.
fn serve_pods(root: &Path) {
    let metadata = |name: &str| {
        let annotations =
            json!({"isthmus.dev/skip-ports": "25", "isthmus.dev/skip-inbound-ports": API_PORT.to_string()});
        json!({"namespace": "shop", "name": name, "uid": name, "annotations": annotations})
    };
    let sidecar = json!({"name": "isthmus-proxy", "started": false, "state": {"running": {}}});
    let plain = json!({"metadata": metadata("plain"), "spec": {"containers": []}});
    let pay = json!({"metadata": metadata("pay"), "spec": {"containers": [], "initContainers": [{"name": "isthmus-proxy"}]},
        "status": {"podIP": POD_ADDRESS, "initContainerStatuses": [sidecar]}});
    let list =
        json!({"apiVersion": "v1", "kind": "PodList", "metadata": {"resourceVersion": "1"}, "items": [plain, pay]});
    let listener = TcpListener::bind((POD_ADDRESS, API_PORT)).unwrap();
    thread::spawn(move || {
        let mut watches = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            if head.contains("watch=true") {
                watches.push(stream);
                continue;
            }
            let named = [("/pods/plain", &plain), ("/pods/pay", &pay)].into_iter();
            let body = named
                .filter(|(path, _)| head.contains(path))
                .fold(&list, |_, (_, pod)| pod);
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
        }
    });
    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{POD_ADDRESS}:{API_PORT}")}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "users": [{"name": "test", "user": {}}]});
    fs::write(root.join("kubeconfig"), kubeconfig.to_string()).unwrap();
}

fn start_agent(node: &ExternalHost, root: &Path) -> TestProcess {
    let mut agent = Command::new("nsenter");
    agent.args(["--net", "--target", &node.0.id().to_string()]);
    agent
        .arg(find_isthmus_binary())
        .args(["cni", "agent", "--node=a", "--ready=192.0.2.2:15029"]);
    for (flag, name) in [
        ("--conf-dir", "net.d"),
        ("--bin-dir", "bin"),
        ("--netns-dir", "netns"),
        ("--run-dir", "run"),
    ] {
        agent.arg(flag).arg(root.join(name));
    }
    agent.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    TestProcess(agent.env("KUBECONFIG", root.join("kubeconfig")).spawn().unwrap())
}

/// Runs the installed plugin as a runtime does, and returns its output.
fn run_plugin(root: &Path, command: &str, pod: &str, config: &Value) -> String {
    let input = root.join("input");
    fs::write(&input, config.to_string()).unwrap();
    let output = Command::new(root.join("bin/isthmus-cni"))
        .env_clear()
        .env("CNI_COMMAND", command)
        .env("CNI_NETNS", root.join("netns/cni-1"))
        .env(
            "CNI_ARGS",
            format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={pod};K8S_POD_UID={pod}"),
        )
        .stdin(fs::File::open(input).unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{command} {pod}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn add_pod(root: &Path, plugin: &Value, pod: &str) {
    let result = json!({"cniVersion": "1.0.0", "ips": [{"address": format!("{POD_ADDRESS}/24")}]});
    let mut config = plugin.clone();
    config["cniVersion"] = "1.0.0".into();
    config["prevResult"] = result.clone();
    assert_eq!(run_plugin(root, "ADD", pod, &config).trim(), result.to_string());
}

fn show_rules() -> String {
    String::from_utf8(run_isthmus(["capture", "show"]).stdout).unwrap()
}

/// Starts a proxy with a sidecar's user and listeners. It runs the agent's copy of the binary, which that user can read.
fn start_sidecar(root: &Path, registry: &[String], token: &str) -> TestProcess {
    let mut proxy = Command::new(root.join("bin/isthmus-cni.d/1/isthmus"));
    let fixed = "region=west cluster=west capture_required=true workload.id=pay-1 workload.namespace=shop \
        workload.service_account=pay inbound.listen=[::]:15006 inbound.capture=true outbound.capture=true \
        dns.upstreams=none admin.ready=[::]:15021";
    let variable = [
        format!("registry={registry:?}"),
        format!("data_dir={}", root.join("data").display()),
        format!("identity.token={token}"),
        format!("workload.address={POD_ADDRESS}"),
    ];
    let settings = fixed.split(' ').chain(variable.iter().map(String::as_str));
    proxy
        .arg("proxy")
        .args(settings.map(|setting| format!("--set={setting}")));
    TestProcess(proxy.env_clear().uid(PROXY_UID).stdout(Stdio::null()).spawn().unwrap())
}

fn fetch_readiness() -> String {
    let mut curl = Command::new("curl");
    let output = curl.args([
        "--silent",
        "--noproxy",
        "*",
        "--max-time",
        "60",
        "http://127.0.0.1:15021/ready",
    ]);
    String::from_utf8(output.output().unwrap().stdout).unwrap()
}
