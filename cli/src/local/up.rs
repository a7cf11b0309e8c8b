//! `isthmus up`: runs a local region, with its registry node and gateway in one process. The first run writes the
//! configuration and creates the region; later runs reuse both.

mod settings;

use std::{fs, path::Path, pin::pin, time::Duration};

use admin_client::join_token;
use mesh::{
    identity::{
        system::{self, SystemRole},
        write_private_file,
    },
    runtime::{Readiness, Shutdown},
};
use serde::Serialize;
use tracing::warn;

use crate::{
    args::UpArgs,
    connect::{RegistryAdminClient, load_credentials},
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    regions::{LocalRegion, LocalRegions, REGISTRY_FILE},
    render::OutputPrinter,
};

/// Timeout for calls to the in-process registry.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the region until shutdown.
pub(crate) async fn run(args: &UpArgs, printer: OutputPrinter) -> CliResult {
    mesh::model::RegionId::parse(&args.region).map_err(|error| CliError::new(CliExitCode::Usage, error))?;
    let regions = LocalRegions::for_current_user()?;
    if let Some(dir) = &args.dir {
        check_dir_region(&args.region, &dir.join(REGISTRY_FILE))?;
    }
    let region = regions.ensure_dir(&args.region, args.dir.as_deref())?;
    let _running = lock_region(&region)?;
    let is_new = !region.registry_config_path().exists();
    if is_new {
        settings::write_region_config(&regions, &region, args.advertise.as_deref())?;
    }
    let extended = daemon::load_extended_registry_config(&region.registry_config_path())?;
    let registry = &extended.base;
    let gateway = daemon::load_gateway_config(&region.gateway_config_path())?;
    let advertised = registry.advertise.api.rsplit_once(':');
    let advertised = advertised.map(|(host, _)| host.trim_matches(['[', ']']));
    if args.advertise.is_some() && args.advertise.as_deref() != advertised {
        let (name, address) = (&region.name, &registry.advertise.api);
        let text = format!("region {name} was created with the address {address}");
        let (one, other) = (region.registry_config_path(), region.gateway_config_path());
        let hint = format!("change `advertise` in {} and {}", one.display(), other.display());
        return Err(CliError::refused(text).with_hint(hint));
    }
    daemon::init_logging(&(&args.log).into())?;
    lab::raise_file_limit()?;
    let stop = daemon::stop_on_signals()?;
    init_region(&region, registry).await?;
    let mut names = regions.list().into_iter().map(|region| region.name);
    let other = names.find(|name| *name != region.name);
    let up = StartupSummary {
        next: suggest_next_command(&region.name, other, is_new),
        registry: registry.advertise.api.clone(),
        status: format!("http://{}", registry.listen.http),
        dns: registry.listen.dns.to_string(),
        gateway: gateway.advertise.clone(),
        region,
    };
    Box::pin(serve_region(extended, gateway, up, stop, printer)).await
}

/// Initializes the region unless it already exists.
async fn init_region(region: &LocalRegion, config: &registry::Config) -> CliResult {
    // `node.json` is written last, so without it or its copy the node has never run.
    if config.data_dir.join("node.json").exists() || config.data_dir.join("identity/member.json").exists() {
        return Ok(());
    }
    if config.data_dir == region.dir.join("registry") {
        // Remove the leftovers of an interrupted first start.
        let _ = fs::remove_dir_all(&config.data_dir);
    }
    let formed = Box::pin(registry::init_region(config)).await;
    formed.map(drop).map_err(|error| {
        CliError::new(CliExitCode::Refused, error).context(format!("cannot create region {}", region.name))
    })
}

/// Fails if the directory holds another region's configuration.
fn check_dir_region(name: &str, settings: &Path) -> CliResult {
    if !settings.exists() {
        return Ok(());
    }
    let found = daemon::load_registry_config(settings)?.region;
    if found.as_str() == name {
        return Ok(());
    }
    let file = settings.display();
    let text = format!("{file} has the configuration of region {found}, not of {name}");
    Err(CliError::refused(text).with_hint("choose another directory with --dir"))
}

/// The summary that is printed once the region is running.
#[derive(Serialize)]
struct StartupSummary {
    #[serde(flatten)]
    region: LocalRegion,
    registry: String,
    gateway: String,
    dns: String,
    status: String,
    next: String,
}

impl StartupSummary {
    fn render_text(&self) -> String {
        format!(
            "region {} is up; Ctrl-C stops it\n  \
             registry   {}   status page {}\n  \
             gateway    {}\n  \
             DNS        {}\n  \
             directory  {}   configuration, data, operator credentials\n\
             next, in another terminal:\n  {}",
            self.region.name,
            self.registry,
            self.status,
            self.gateway,
            self.dns,
            self.region.dir.display(),
            self.next
        )
    }
}

/// Suggests the next command: peer a new region with an existing one, or else run a workload.
fn suggest_next_command(own: &str, other: Option<String>, is_new: bool) -> String {
    match other {
        Some(other) if is_new => format!("isthmus --in {own} peer join \"$(isthmus --in {other} peer token)\""),
        _ => {
            // Without `-d`, it would serve the current directory, which may hold the region's keys.
            let server = "python3 -m http.server -b 127.0.0.1 -d \"$(mktemp -d)\" 8080";
            format!("isthmus run --in {own} --service pay.shop --port 8080 -- {server}")
        }
    }
}

/// Locks the region, because a second process would conflict on its ports.
fn lock_region(region: &LocalRegion) -> CliResult<fs::File> {
    let file = fs::File::create(region.dir.join("lock"))?;
    file.try_lock().map_err(|error| match error {
        fs::TryLockError::WouldBlock => {
            CliError::refused(format!("region {} is already running in another process", region.name))
                .with_hint(format!("isthmus --in {} status", region.name))
        }
        fs::TryLockError::Error(error) => error.into(),
    })?;
    Ok(file)
}

/// Runs both daemons. The gateway depends on the registry, so it starts after it and stops before it.
async fn serve_region(
    registry: registry::ExtendedConfig,
    gateway: eastwest_gateway::Config,
    up: StartupSummary,
    stop: Shutdown,
    printer: OutputPrinter,
) -> CliResult {
    let failed = |error| CliError::new(CliExitCode::Failed, error).context("the registry failed");
    let registry_stop = Shutdown::default();
    let machine = registry::NodeEnvironment::real(&registry.base);
    let node = registry::start_extended(machine, registry, None, registry_stop.clone()).await;
    let node = node.map_err(failed)?;
    let ready = node.ready.clone();
    let mut node = pin!(node.wait_until_stopped());
    let ended = tokio::select! {
        // The registry exits before the gateway only if one of its tasks fails.
        ended = &mut node => return ended.map_err(failed),
        ended = Box::pin(serve_gateway(gateway, &up, ready, stop, printer)) => ended,
    };
    registry_stop.trigger();
    let closed = node.await.map_err(failed);
    ended.and(closed)
}

async fn serve_gateway(
    config: eastwest_gateway::Config,
    up: &StartupSummary,
    registry: Readiness,
    stop: Shutdown,
    printer: OutputPrinter,
) -> CliResult {
    let failed = |error| CliError::new(CliExitCode::Failed, error).context("the gateway failed");
    let starting = async {
        registry.wait().await;
        // A token is needed on first start, and after long downtime. A full disk must not stop the other starts.
        let token = match &config.identity.token_file {
            Some(file) if file.exists() => renew_gateway_token(file, up).await,
            Some(file) => renew_gateway_token(file, up).await.map(Ok)?,
            None => Ok(()),
        };
        let gateway = eastwest_gateway::start_with_environment(config, daemon::read_variable, stop.clone());
        let gateway = gateway.await.map_err(failed)?;
        match token {
            Ok(()) => gateway.ready.wait().await,
            Err(_) => warn!("no new token for the gateway; it registers once the registry accepts writes"),
        }
        CliResult::Ok(gateway)
    };
    let gateway = tokio::select! {
        () = stop.triggered() => return Ok(()),
        started = Box::pin(starting) => started?,
    };
    printer.show(up, StartupSummary::render_text)?;
    gateway.finish().await.map_err(failed)
}

async fn renew_gateway_token(file: &Path, up: &StartupSummary) -> CliResult {
    let operator = load_credentials(&up.region.credentials())?;
    let client = RegistryAdminClient::dial(std::slice::from_ref(&up.registry), operator, ADMIN_CALL_TIMEOUT).await?;
    let token = join_token(&client, system::NAMESPACE, SystemRole::Gateway.as_str()).await?;

    let (dir, name) = (file.parent().unwrap_or(file), file.file_name().unwrap_or_default());
    write_private_file(dir, &name.to_string_lossy(), &token).or_fail_with(format!("cannot write {}", file.display()))
}
