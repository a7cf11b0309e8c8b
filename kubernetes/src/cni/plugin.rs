//! One run of the plugin, as the CNI specification defines it. Fails a pod only if the agent reports that the pod needs
//! rules and cannot get them.

use std::{
    io::{self, Read},
    time::Duration,
};

use mesh::identity::system;
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

use super::{
    PLUGIN,
    protocol::{CaptureRequest, CaptureResponse, receive_message, send_message},
};

const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const LATEST_VERSION: &str = "1.1.0";
const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// The longest that a hanging agent delays a pod.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Error codes of the specification.
const INVALID_VARIABLE: u32 = 4;
const INVALID_CONFIG: u32 = 7;
const TRY_AGAIN_LATER: u32 = 11;

/// The variables with which the runtime started the plugin; empty if unset.
#[derive(Clone, Debug)]
pub struct CniInvocation {
    /// `CNI_COMMAND`.
    pub command: String,
    /// `CNI_NETNS`.
    pub netns: String,
    /// `CNI_ARGS`.
    pub args: String,
}

/// Runs the plugin with the network configuration in `input`. Returns the result or error object to print.
pub async fn run_plugin(invocation: &CniInvocation, input: impl Read) -> Result<Option<Value>, Value> {
    let known = ["ADD", "CHECK", "DEL", "GC", "STATUS", "VERSION"];
    if !known.contains(&invocation.command.as_str()) {
        let text = format!(
            "CNI_COMMAND {:?} is not one of {}",
            invocation.command,
            known.join(", ")
        );
        return Err(build_error(LATEST_VERSION, INVALID_VARIABLE, &text));
    }
    let config: Value = serde_json::from_reader(io::BufReader::new(input.take(CONFIG_BYTES_MAX))).unwrap_or_default();
    let version = config["cniVersion"].as_str().unwrap_or(LATEST_VERSION);
    match invocation.command.as_str() {
        "ADD" => add_pod(invocation, &config, version).await.map(Some),
        "VERSION" => {
            // Results pass through unread, so any version that the runtime asks for is supported.
            let mut supported = VERSIONS.to_vec();
            supported.extend((!VERSIONS.contains(&version)).then_some(version));
            Ok(Some(json!({"cniVersion": version, "supportedVersions": supported})))
        }
        // The rules end with the network namespace, and the sidecar checks them. A failed STATUS would stop all pods.
        _ => Ok(None),
    }
}

async fn add_pod(invocation: &CniInvocation, config: &Value, version: &str) -> Result<Value, Value> {
    let result = &config["prevResult"];
    if !result.is_object() {
        let text = "the configuration has no prevResult; list the plugin after the network's own plugin";
        return Err(build_error(version, INVALID_CONFIG, text));
    }
    if let (Some(request), Some(socket)) = (parse_request(invocation), config["socket"].as_str())
        && let Ok(Ok(CaptureResponse::Failed(cause))) = timeout(AGENT_TIMEOUT, ask_agent(socket, &request)).await
    {
        let text = format!("cannot apply the capture rules: {cause}");
        return Err(build_error(version, TRY_AGAIN_LATER, &text));
    }
    Ok(result.clone())
}

/// Returns `None` for a container that is not a pod, and in namespaces that never get sidecars.
fn parse_request(invocation: &CniInvocation) -> Option<CaptureRequest> {
    let find = |key: &str| {
        let mut pairs = invocation.args.split(';').filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(name, value)| *name == key && !value.is_empty())?;
        Some(value.to_owned())
    };
    let is_system = |namespace: &str| [system::NAMESPACE, "kube-system"].contains(&namespace);
    Some(CaptureRequest {
        namespace: find("K8S_POD_NAMESPACE").filter(|namespace| !is_system(namespace))?,
        name: find("K8S_POD_NAME")?,
        uid: find("K8S_POD_UID"),
        netns: invocation.netns.clone().into(),
    })
}

async fn ask_agent(socket: &str, request: &CaptureRequest) -> io::Result<CaptureResponse> {
    let mut stream = UnixStream::connect(socket).await?;
    send_message(&mut stream, request).await?;
    receive_message(&mut stream).await
}

fn build_error(version: &str, code: u32, text: &str) -> Value {
    json!({"cniVersion": version, "code": code, "msg": format!("{PLUGIN}: {text}")})
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::net::UnixListener;

    use super::*;

    fn build_result() -> Value {
        json!({"cniVersion": "1.0.0", "ips": [{"address": "10.0.0.5/24"}], "future": [1]})
    }

    fn build_invocation(command: &str, namespace: &str) -> CniInvocation {
        CniInvocation {
            command: command.to_owned(),
            netns: "/var/run/netns/cni-1".to_owned(),
            args: format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME=pay;K8S_POD_UID=u1"),
        }
    }

    async fn add_test_pod(socket: &Path) -> Result<Option<Value>, Value> {
        let config = json!({"cniVersion": "1.0.0", "socket": socket, "prevResult": build_result()}).to_string();
        run_plugin(&build_invocation("ADD", "shop"), config.as_bytes()).await
    }

    #[tokio::test(start_paused = true)]
    async fn pods_start_while_the_agent_is_missing_hanging_or_dead() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        assert_eq!(add_test_pod(&socket).await, Ok(Some(build_result())), "missing");
        let listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(add_test_pod(&socket).await, Ok(Some(build_result())), "hanging");
        drop(listener);
        assert_eq!(add_test_pod(&socket).await, Ok(Some(build_result())), "dead");
    }

    #[tokio::test]
    async fn only_a_pod_that_cannot_get_its_rules_fails() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let error =
            json!({"cniVersion": "1.0.0", "code": 11, "msg": "isthmus-cni: cannot apply the capture rules: no nft"});
        for (response, expected) in [
            (json!("applied"), Ok(Some(build_result()))),
            (json!("not_needed"), Ok(Some(build_result()))),
            (json!("unknown"), Ok(Some(build_result()))),
            (json!("of a later release"), Ok(Some(build_result()))),
            (json!({"failed": "no nft"}), Err(error)),
        ] {
            let agent = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let request: CaptureRequest = receive_message(&mut stream).await.unwrap();
                send_message(&mut stream, &response).await.unwrap();
                request
            };
            let (printed, request) = tokio::join!(add_test_pod(&socket), agent);
            assert_eq!(printed, expected, "{response}");
            assert_eq!((request.name.as_str(), request.uid.as_deref()), ("pay", Some("u1")));
        }
    }

    #[test]
    fn the_agent_is_not_asked_about_system_pods() {
        for (namespace, is_asked) in [
            ("shop", true),
            ("kube-system", false),
            ("isthmus-system", false),
            ("", false),
        ] {
            let request = parse_request(&build_invocation("ADD", namespace));
            assert_eq!(request.is_some(), is_asked, "{namespace}");
        }
    }

    #[tokio::test]
    async fn other_commands_succeed_whatever_their_input() {
        let run =
            async |command: &str, input: &str| run_plugin(&build_invocation(command, "shop"), input.as_bytes()).await;
        for command in ["DEL", "CHECK", "GC", "STATUS"] {
            assert_eq!(run(command, "{").await, Ok(None), "{command}");
        }
        let versions = run("VERSION", r#"{"cniVersion": "1.2.0"}"#).await.unwrap().unwrap();
        assert_eq!(versions["supportedVersions"][7], "1.2.0");
        assert_eq!(run("ADD", "{}").await.unwrap_err()["code"], INVALID_CONFIG);
        assert_eq!(run("", "{}").await.unwrap_err()["code"], INVALID_VARIABLE);
    }
}
