//! What the workloads of a local region have in common: a join token from the operator's credentials, and a temporary
//! directory.

use std::{fs, path::Path};

use mesh::model::{Namespace, ServiceAccount};
use rustix::process::{Pid, test_kill_process};
use toml::Value;

use crate::{
    args::GlobalOptions,
    connect::{RegistryAdminClient, connect_registry, load_credentials},
    failure::{CliError, CliExitCode, CliResult},
    regions::{LocalRegion, create_private_dir},
};

/// Maximum length of a workload ID.
const ID_BYTES_MAX: usize = 63;

/// The settings that a proxy and an ingress share.
pub(super) struct LocalWorkload {
    pub(super) namespace: Namespace,
    pub(super) account: ServiceAccount,
    pub(super) labels: Vec<(String, String)>,
}

impl LocalWorkload {
    /// The start of the configuration. It ends inside the `[workload]` table. Of two labels with one key, the last counts.
    pub(super) fn to_toml(&self, gateway: &eastwest_gateway::Config, work_dir: &Path, token: &str) -> String {
        let labels = self.labels.iter().cloned().map(|(key, value)| (key, value.into()));
        format!(
            "# Removed when the workload ends. `isthmus init` explains all settings.\n\
             region = {}\ncluster = {}\nregistry = {}\ndata_dir = {}\n\n\
             [identity]\ntoken = {}\n\n\
             [admin]\nready = \"127.0.0.1:0\"\nmetrics = \"127.0.0.1:0\"\npages = \"127.0.0.1:0\"\n\n\
             [workload]\nid = {}\nnamespace = {}\nservice_account = {}\nlabels = {}\n",
            Value::from(gateway.region.as_str()),
            Value::from(gateway.cluster.as_str()),
            Value::from(gateway.registry.clone()),
            Value::from(&*work_dir.to_string_lossy()),
            Value::from(token),
            Value::from(&*work_dir.file_name().unwrap_or_default().to_string_lossy()),
            Value::from(self.namespace.as_str()),
            Value::from(self.account.as_str()),
            Value::Table(labels.collect()),
        )
    }
}

/// Connects to a local region as its operator.
pub(super) async fn connect_local_region(
    global: &GlobalOptions,
    region: &LocalRegion,
) -> CliResult<RegistryAdminClient> {
    let mut operator = global.clone();
    operator.credentials = region.credentials();
    let client = connect_registry(&operator, load_credentials(&operator.credentials)?).await;
    let hint = format!("start the region: isthmus up --region {}", region.name);
    client.map_err(|failure| match failure.exit {
        CliExitCode::Unreachable => failure.with_hint(hint),
        _ => failure,
    })
}

/// Parses the value of `--account`.
pub(super) fn parse_account(text: &str) -> CliResult<(Namespace, ServiceAccount)> {
    let Some((namespace, account)) = text.split_once('/') else {
        let text = format!("--account {text:?} is not NAMESPACE/ACCOUNT; write for example shop/pay");
        return Err(CliError::usage(text));
    };
    let invalid = |error| CliError::usage(format!("--account: {error}"));
    let namespace = Namespace::parse(namespace).map_err(invalid)?;
    Ok((namespace, ServiceAccount::parse(account).map_err(invalid)?))
}

/// Creates a temporary directory, whose name is the workload's ID, and removes those left by killed processes.
pub(super) fn create_work_dir(region: &LocalRegion, name: &str) -> CliResult<tempfile::TempDir> {
    let all = region.workloads_dir();
    create_private_dir(&all)?;
    for entry in fs::read_dir(&all)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.rsplit('-').next().and_then(|pid| Pid::from_raw(pid.parse().ok()?));
        if pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH)) {
            // Another process that is starting may remove the directory first.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let name = format!("{}-{name}-{}", region.name, std::process::id()).replace('.', "-");
    // Truncate at the front, because the PID at the end makes the name unique.
    let name = name[name.len().saturating_sub(ID_BYTES_MAX)..].trim_start_matches('-');
    Ok(tempfile::Builder::new().prefix(name).rand_bytes(0).tempdir_in(all)?)
}
