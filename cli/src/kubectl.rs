//! `--context`: reaches a Kubernetes cluster's registry through `kubectl port-forward`. Anyone who may create a token
//! for the `operator` service account can administer the region, and for `isthmus-viewer`, read it. No credentials
//! persist on this machine.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io::{self, IsTerminal, stderr, stdin},
    os::unix::fs::PermissionsExt,
    process::{Output, Stdio},
    time::Duration,
};

use kubernetes::cluster::{AUDIENCE, RegionTrust, TRUST};
use mesh::{
    identity::{
        LocalIdentity,
        system::{self, NAMESPACE},
    },
    ops::MetricsRegistry,
    renew::{ObtainIdentityError, ObtainIdentityOptions, obtain_identity},
    runtime::{Shutdown, TaskSupervisor},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    sync::Mutex,
    time::timeout,
};

use crate::{
    args::GlobalOptions,
    connect::BUNDLE_FILE,
    failure::{CliError, CliExitCode, CliResult, OrFail},
};

/// The registry's Service, to which `kubectl port-forward` connects.
const SERVICE: &str = "service/isthmus-registry";
pub(crate) const REGISTRY_PODS: &str = "--selector=app.kubernetes.io/name=isthmus-registry";
const PORT: u16 = 15012;
/// Timeout for each `kubectl` call, long enough for it to renew its token first.
const KUBECTL_TIMEOUT: Duration = Duration::from_secs(30);
const CANNOT_SPAWN: &str = "cannot run kubectl, which --context needs";

/// A port-forward to the registry with temporary credentials. Dropping it ends both.
pub(crate) struct KubectlTunnel {
    pub(crate) login: TokenLogin,
    _forward: PortForward,
}

/// An operator's temporary credentials, in exchange for a service account token.
pub(crate) struct TokenLogin {
    credentials: TempDir,
    /// The operator's temporary certificate. Renewed automatically, because a failover drill may last a day.
    identity: LocalIdentity,
    address: String,
    tasks: TaskSupervisor,
}

impl Drop for TokenLogin {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

/// A running `kubectl port-forward`. It ends when this is dropped or its standard output is closed.
pub(crate) struct PortForward {
    _process: Child,
    _stdout: Lines<BufReader<ChildStdout>>,
}

impl KubectlTunnel {
    /// Opens a tunnel to the cluster of a kubeconfig context.
    pub(crate) async fn open(context: &str) -> CliResult<Self> {
        log_in_on_terminal(context).await?;
        let trust = ["get", "configmap", TRUST, "--output=json"];
        let (trust, token, forward) = tokio::join!(
            run_kubectl(context, &trust),
            create_token(context),
            start_port_forward(context, SERVICE)
        );
        let trust = trust?;
        let (token, (forward, address)) = (token?, forward?);
        let trust = RegionTrust::from_config_map(&serde_json::from_str(&trust).or_fail()?).or_fail()?;

        let login = TokenLogin::obtain(&trust, &token, address)
            .await
            .map_err(|error| match error.exit {
                CliExitCode::Unreachable => error.with_hint(format!("isthmus --context {context} check")),
                _ => error,
            })?;
        Ok(Self {
            login,
            _forward: forward,
        })
    }
}

impl TokenLogin {
    pub(crate) async fn obtain(trust: &RegionTrust, token: &str, address: String) -> CliResult<Self> {
        let credentials = create_credentials_directory()?;
        let token_file = credentials.path().join("token");
        fs::write(&token_file, token)?;
        let mut pod = trust.pod_join_config().or_fail()?;
        pod.token_file = token_file;
        let mut settings = ObtainIdentityOptions::new(Some(credentials.path().to_owned()), None, vec![address.clone()]);
        settings.pod = Some(pod);
        let tasks = TaskSupervisor::new(Shutdown::default());
        let metrics = MetricsRegistry::default();
        let Ok(identity) = timeout(KUBECTL_TIMEOUT, obtain_identity(settings, &tasks, &metrics)).await else {
            let text = format!(
                "the registry of region {} issued no certificate within {KUBECTL_TIMEOUT:?}",
                trust.region
            );
            return Err(CliError::unreachable(text));
        };
        let identity = identity.map_err(|error| match error {
            ObtainIdentityError::PodRefused(_) => CliError::new(CliExitCode::Refused, error),
            _ => CliError::new(CliExitCode::Failed, error),
        })?;
        fs::write(credentials.path().join(BUNDLE_FILE), &trust.roots)?;
        Ok(Self {
            credentials,
            identity,
            address,
            tasks,
        })
    }

    pub(crate) fn identity(&self) -> &LocalIdentity {
        &self.identity
    }

    /// Returns `global` with the registry's address and these credentials.
    pub(crate) fn override_options(&self, global: &GlobalOptions) -> GlobalOptions {
        GlobalOptions {
            credentials: self.credentials.path().to_owned(),
            registry: vec![self.address.clone()],
            ..global.clone()
        }
    }
}

/// Only its owner may enter it: with the token in it, any other user of this machine could administer the region.
fn create_credentials_directory() -> io::Result<TempDir> {
    let private = Permissions::from_mode(0o700);
    tempfile::Builder::new().permissions(private).tempdir()
}

pub(crate) async fn list_ready_registry_pods(context: &str) -> CliResult<Vec<String>> {
    let output =
        r#"--output=jsonpath={range .items[*]}{.metadata.name}={.status.conditions[?(@.type=="Ready")].status} {end}"#;
    let pods = run_kubectl(context, &["get", "pods", REGISTRY_PODS, output]).await?;
    Ok(pods
        .split(' ')
        .filter_map(|pod| pod.strip_suffix("=True"))
        .map(str::to_owned)
        .collect())
}

pub(crate) fn build_kubectl_command(context: &str) -> Command {
    let mut command = Command::new("kubectl");
    command.args(["--context", context, "--namespace", NAMESPACE]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    // Some credential plugins need a terminal even for a cached token. Piped input is this command's own.
    if !stdin().is_terminal() {
        command.stdin(Stdio::null());
    }
    command.kill_on_drop(true);
    command
}

/// Lets a context's credential plugin prompt on the terminal, once. The other calls of kubectl hide its prompts, run
/// concurrently and time out, so they need the token that the plugin has then cached.
async fn log_in_on_terminal(context: &str) -> CliResult {
    static LOGGED_IN: Mutex<BTreeSet<String>> = Mutex::const_new(BTreeSet::new());
    let mut logged_in = LOGGED_IN.lock().await;
    if !stderr().is_terminal() || logged_in.contains(context) {
        return Ok(());
    }
    let view = [
        "config",
        "view",
        "--minify",
        "--output=jsonpath={.users[*].user.exec.command}",
    ];
    let plugin = build_kubectl_command(context).args(view).output().await;
    if !plugin.or_fail_with(CANNOT_SPAWN)?.stdout.is_empty() {
        let mut request = build_kubectl_command(context);
        request.args(["get", "--raw=/version"]);
        request.stdout(Stdio::null()).stderr(Stdio::inherit());
        if !request.status().await?.success() {
            let text = format!("kubectl --context {context} cannot log in, or cannot reach the API server");
            return Err(CliError::failed(text).with_hint(format!("kubectl --context {context} auth whoami")));
        }
    }
    logged_in.insert(context.to_owned());
    Ok(())
}

fn kubectl_timeout_error(context: &str) -> CliError {
    let text = format!("kubectl --context {context} timed out after {KUBECTL_TIMEOUT:?}");
    CliError::unreachable(text).with_hint(advise_on_unreachable_api_server(Some(context)))
}

/// The next step when a cluster's API server does not respond.
pub(crate) fn advise_on_unreachable_api_server(context: Option<&str>) -> String {
    let flag = context
        .map(|context| format!(" --context {context}"))
        .unwrap_or_default();
    format!("check the network and the API server with `kubectl{flag} cluster-info`; running pods keep their traffic")
}

/// Why a `kubectl` command failed, judged by its error output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KubectlFailure {
    UnknownContext,
    NotLoggedIn,
    Forbidden,
    NotInstalled,
    Unreachable,
    Other,
}

impl KubectlFailure {
    fn classify(stderr: &str) -> Self {
        let has = |phrases: &[&str]| phrases.iter().any(|phrase| stderr.contains(phrase));
        let outages = [
            "Unable to connect",
            "connection to the server",
            "(ServiceUnavailable)",
            "(Timeout)",
            "(InternalError)",
        ];
        if has(&["context"]) && has(&["does not exist", "context was not found"]) {
            Self::UnknownContext
        } else if has(&["(Unauthorized)", "must be logged in", "getting credentials"]) {
            Self::NotLoggedIn
        } else if has(&["is forbidden"]) {
            Self::Forbidden
        } else if has(&["(NotFound)"]) {
            Self::NotInstalled
        } else if has(&outages) {
            Self::Unreachable
        } else {
            Self::Other
        }
    }

    fn into_error(self, context: &str, text: String) -> CliError {
        let next = match self {
            Self::UnknownContext => "kubectl config get-contexts".to_owned(),
            Self::NotLoggedIn => format!("log in to the cluster; `kubectl --context {context} auth whoami` tests it"),
            Self::Forbidden => format!(
                "an administrator grants read-only access with `kubectl create rolebinding NAME --namespace {NAMESPACE} \
                 --role {} --user USER`",
                system::VIEWER
            ),
            Self::NotInstalled => format!(
                "install it: isthmus install --region NAME | kubectl --context {context} apply -f -; \
                 if you have, run `isthmus --context {context} check`"
            ),
            Self::Unreachable => advise_on_unreachable_api_server(Some(context)),
            Self::Other => return CliError::failed(text),
        };
        CliError::failed(text).with_hint(next)
    }
}

/// Creates a token for the `operator` account or, if the user may not, for the read-only one.
async fn create_token(context: &str) -> CliResult<String> {
    let audience = format!("--audience={AUDIENCE}");
    let arguments = |account| ["create", "token", account, audience.as_str(), "--duration=10m"];
    let operator = arguments(system::SystemRole::Operator.as_str());
    let output = wait_for_kubectl(context, &operator).await?;
    if KubectlFailure::classify(&String::from_utf8_lossy(&output.stderr)) == KubectlFailure::Forbidden {
        return run_kubectl(context, &arguments(system::VIEWER)).await;
    }
    take_stdout(context, &operator, &output)
}

/// Runs `kubectl` and returns its standard output.
pub(crate) async fn run_kubectl(context: &str, arguments: &[&str]) -> CliResult<String> {
    log_in_on_terminal(context).await?;
    take_stdout(context, arguments, &wait_for_kubectl(context, arguments).await?)
}

async fn wait_for_kubectl(context: &str, arguments: &[&str]) -> CliResult<Output> {
    let output = timeout(KUBECTL_TIMEOUT, build_kubectl_command(context).args(arguments).output()).await;
    output
        .map_err(|_| kubectl_timeout_error(context))?
        .or_fail_with(CANNOT_SPAWN)
}

fn take_stdout(context: &str, arguments: &[&str], output: &Output) -> CliResult<String> {
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let text = format!("kubectl --context {context} {}: {}", arguments.join(" "), stderr.trim());
        return Err(KubectlFailure::classify(&stderr).into_error(context, text));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Forwards a free local port to the registry and returns its address.
pub(crate) async fn start_port_forward(context: &str, target: &str) -> CliResult<(PortForward, String)> {
    let arguments = ["port-forward", target, &format!(":{PORT}")];
    let mut child = build_kubectl_command(context)
        .args(arguments)
        .spawn()
        .or_fail_with(CANNOT_SPAWN)?;
    let mut stdout = BufReader::new(child.stdout.take().ok_or_else(|| kubectl_timeout_error(context))?).lines();
    let timed_out = |_| kubectl_timeout_error(context);
    let first = timeout(KUBECTL_TIMEOUT, stdout.next_line())
        .await
        .map_err(timed_out)??;
    if let Some(address) = first.as_deref().and_then(parse_forwarded_address) {
        let forward = PortForward {
            _process: child,
            _stdout: stdout,
        };
        return Ok((forward, address.to_owned()));
    }
    let output = timeout(KUBECTL_TIMEOUT, child.wait_with_output()).await;
    let output = output.map_err(timed_out)??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let text = format!("kubectl --context {context} port-forward {target}: {}", stderr.trim());
    if KubectlFailure::classify(&stderr) == KubectlFailure::Forbidden {
        let mut error = KubectlFailure::Forbidden.into_error(context, text);
        error.exit = CliExitCode::Unreachable;
        return Err(error);
    }
    let pods = format!("kubectl --context {context} --namespace {NAMESPACE} get pods");
    Err(CliError::unreachable(text).with_hint(pods))
}

/// Extracts the local address from `Forwarding from 127.0.0.1:43121 -> 15012`.
fn parse_forwarded_address(line: &str) -> Option<&str> {
    Some(line.strip_prefix("Forwarding from ")?.split_once(" -> ")?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_read_the_temporary_credentials() {
        let directory = create_credentials_directory().unwrap();
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o077, 0);
    }

    #[test]
    fn forwarded_address_is_parsed_from_kubectl_output() {
        assert_eq!(
            parse_forwarded_address("Forwarding from 127.0.0.1:43121 -> 15012"),
            Some("127.0.0.1:43121")
        );
        assert_eq!(
            parse_forwarded_address("error: unable to forward port because pod is not running"),
            None
        );
    }

    #[test]
    fn only_a_missing_object_gets_the_advice_to_install() {
        for (stderr, advice) in [
            (
                r#"Error from server (NotFound): namespaces "isthmus-system" not found"#,
                "install it",
            ),
            (
                "The connection to the server 127.0.0.1:6443 was refused",
                "cluster-info",
            ),
            (
                "Unable to connect to the server: context deadline exceeded",
                "cluster-info",
            ),
            (
                "Unable to connect to the server: getting credentials: exec: not found",
                "log in",
            ),
            ("error: You must be logged in to the server (Unauthorized)", "log in"),
            (
                r#"error: failed to create token: serviceaccounts "operator" is forbidden"#,
                "rolebinding",
            ),
            (r#"error: context "a" does not exist"#, "get-contexts"),
            (
                "Error in configuration: context was not found for specified context: a",
                "get-contexts",
            ),
        ] {
            let error = KubectlFailure::classify(stderr).into_error("a", "failed".to_owned());
            let text = error.to_string();
            assert!(error.exit == CliExitCode::Failed, "{stderr}");
            assert!(text.contains(advice), "{stderr}: {text}");
            assert_eq!(text.contains("install"), advice == "install it", "{stderr}: {text}");
        }
    }

    #[tokio::test]
    async fn unknown_context_reports_kubectl_error() {
        let failure = KubectlTunnel::open("no-such-context").await.map(drop).unwrap_err();
        assert!(failure.to_string().contains("kubectl"), "{failure}");
    }
}
