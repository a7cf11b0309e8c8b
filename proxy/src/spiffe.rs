//! Gives the application an X509-SVID and the trust bundles, through the SPIFFE Workload API and as files. The key is
//! not the proxy's own. The API also serves JWT-SVIDs.

mod credentials;
mod files;
pub(crate) mod jwt;
mod messages;
mod renewal;
mod server;
mod settings;

use std::path::Path;

use mesh::{
    identity::LocalIdentity,
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Readiness, TaskSupervisor},
};
use tokio::sync::watch;

pub use self::settings::{FileAccess, SpiffeConfig};
use crate::error::Error;

pub(crate) struct SpiffeDeps<'a> {
    pub(crate) identity: &'a LocalIdentity,
    pub(crate) nodes: &'a RegistryNodes,
    pub(crate) data_dir: &'a Path,
    pub(crate) tasks: &'a TaskSupervisor,
    pub(crate) metrics: &'a MetricsRegistry,
    pub(crate) ready: &'a Readiness,
}

/// Starts what `config` asks for. The proxy is unready until the application has its first certificate.
pub(crate) fn start_spiffe(config: &SpiffeConfig, deps: &SpiffeDeps<'_>) -> Result<(), Error> {
    if !config.is_enabled() {
        return Ok(());
    }
    let failed = |key, path: &Path, source| Error::Spiffe {
        key,
        path: path.to_owned(),
        source,
    };
    let (tasks, (publisher, credentials)) = (deps.tasks, watch::channel(None));
    if let Some(path) = &config.directory {
        files::create_directory(path, config.access).map_err(|source| failed("directory", path, source))?;
    }
    if let Some(path) = &config.socket {
        let listener = server::bind_socket(path, config.access).map_err(|source| failed("socket", path, source))?;
        let server = server::WorkloadApiServer {
            credentials,
            jwts: jwt::JwtSource::start(deps.identity, deps.nodes, deps.metrics, tasks),
            users: config.users.clone(),
            tasks: tasks.clone(),
            metrics: deps.metrics.clone(),
        };
        tasks.spawn_until_shutdown("workload-api", ExitPolicy::StopProcess, server.serve(listener));
    }
    let renewer = renewal::ApplicationSvidRenewer {
        identity: deps.identity.clone(),
        nodes: deps.nodes.clone(),
        saved_in: deps.data_dir.join("application-identity"),
        config: config.clone(),
        metrics: deps.metrics.clone(),
        publisher,
    };
    let unready = deps.ready.hold("application certificate");
    tasks.spawn_until_shutdown("application-identity", ExitPolicy::StopProcess, renewer.run(unready));
    Ok(())
}
