//! `isthmus join`: exchanges a token for this machine's certificate, and writes the configuration that the daemon's
//! systemd unit reads. Everything that can be checked without spending the token is checked first.

mod settings;

use std::{
    fs::{self, Permissions},
    io::{self, Write as _},
    net::IpAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use mesh::{
    identity::{JoinToken, SpiffeId, Svid, SystemRole, TokenKind, system::parse_system_role, write_private_file},
    input,
    model::WorkloadId,
    net::resolver::dial_peer,
    ops::{MetricsRegistry, format_error_chain},
    renew::{ObtainIdentityOptions, obtain_identity},
    runtime::{Shutdown, TaskSupervisor, clock},
};
use serde::Serialize;

use self::settings::{DaemonIdentity, MachineSettings};
use crate::{
    args::{DaemonKind, JoinArgs},
    cmd::CommandContext,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    machine::{self, CONFIG_DIR, NODE_TOKEN_FILE, UNIT_USER},
};

const CAPTURE_DROP_IN: &str = "/etc/systemd/system/isthmus-proxy.service.d/capture.conf";
/// For each registry node. It allows for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct JoinedMachine {
    region: String,
    identity: String,
    config: PathBuf,
    unit: String,
}

pub(crate) async fn run(context: &CommandContext, args: &JoinArgs) -> CliResult {
    let token = read_token(args, &context.global.registry)?;
    let captured_user = args.capture.as_deref().map(find_captured_user).transpose()?;
    let path = config_path(args.daemon);
    if path.exists() {
        let hint = "edit it; or, to join anew, stop the daemon and remove the file and its data directory";
        return Err(CliError::refused(format!("{} exists", path.display())).with_hint(hint));
    }

    let has_admin_ports = |daemon: &&DaemonKind| **daemon != DaemonKind::Registry && config_path(**daemon).exists();
    let settings = MachineSettings {
        args,
        token: &token,
        address: find_own_address(&token).await?,
        host: machine::read_host_label(),
        suffix: fastrand::u32(..),
        neighbors: DaemonKind::value_variants().iter().filter(has_admin_ports).count(),
    };
    let (data_dir, identity) = settings.parse(&settings.render(None)?)?;
    if fs::read_dir(&data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        let hint = "remove it if this machine's earlier identity and data are no longer needed";
        return Err(CliError::refused(format!("{} is not empty", data_dir.display())).with_hint(hint));
    }
    let mut file =
        create_config_file().or_fail_with(format!("cannot write in {CONFIG_DIR}; run this command as root"))?;

    let id = match identity {
        DaemonIdentity::Node => {
            // The region waits only minutes for a node that has joined, so the node redeems its token when it starts.
            token.check_not_expired(clock::wall()).map_err(CliError::refused)?;
            write_private_file(&data_dir, NODE_TOKEN_FILE, &token.encode()).or_fail()?;
            SystemRole::Registry.id(&token.trust_domain)
        }
        DaemonIdentity::Agent { directory, workload } => {
            redeem_token(&token, &directory, workload, context.global.timeout).await?
        }
    };
    machine::give_to_unit_user(&data_dir)?;

    file.write_all(settings.render(Some(&id))?.as_bytes())?;
    file.as_file().sync_all()?;
    let persisted = file.persist_noclobber(&path);
    persisted.or_fail_with(format!("cannot write {}", path.display()))?;
    if let Some(user) = captured_user {
        write_capture_drop_in(user).or_fail_with(format!("cannot write {CAPTURE_DROP_IN}"))?;
    }

    let joined = JoinedMachine {
        region: token.region.to_string(),
        identity: id.to_string(),
        config: path,
        unit: format!("isthmus-{}", args.daemon.as_str()),
    };
    context.print_output(&joined, |joined| {
        let (region, config, unit) = (&joined.region, joined.config.display(), &joined.unit);
        format!("wrote {config} for {id} in region {region}\nnext: systemctl enable --now {unit}")
    })
}

fn config_path(daemon: DaemonKind) -> PathBuf {
    format!("{CONFIG_DIR}/{}.toml", daemon.as_str()).into()
}

/// `registry`, if given, replaces the API addresses in a workload's token.
fn read_token(args: &JoinArgs, registry: &[String]) -> CliResult<JoinToken> {
    let text = match args.token.as_str() {
        "-" => String::from_utf8_lossy(&input::read_stream(io::stdin(), &input::CONFIG_SIZE)?).into_owned(),
        text => text.to_owned(),
    };
    let kind = match args.daemon {
        DaemonKind::Registry => TokenKind::Node,
        _ => TokenKind::Workload,
    };

    let mut token = JoinToken::decode(&text, kind).map_err(CliError::usage)?;
    if kind == TokenKind::Workload && !registry.is_empty() {
        token.addresses = registry.to_vec();
    }
    Ok(token)
}

fn find_captured_user(user: &str) -> CliResult<u32> {
    match user.parse().ok().or_else(|| machine::find_user_id(user)) {
        None => Err(CliError::usage(format!(
            "--capture {user}: no such user; create it first"
        ))),
        Some(id) if id == 0 || Some(id) == machine::find_user_id(UNIT_USER) => Err(CliError::usage(format!(
            "--capture {user}: run the application as a user other than root and {UNIT_USER}"
        ))),
        Some(id) => Ok(id),
    }
}

/// The address from which this machine reaches the registry.
async fn find_own_address(token: &JoinToken) -> CliResult<IpAddr> {
    let mut errors = Vec::new();
    for node in &token.addresses {
        match dial_peer(node, CONNECT_TIMEOUT).await {
            Ok(stream) => return Ok(stream.local_addr()?.ip()),
            Err(error) => errors.push(format_error_chain(&error)),
        }
    }
    let text = format!("cannot reach the registry of {}: {}", token.region, errors.join("; "));
    Err(CliError::unreachable(text).with_hint("open these ports, and try again with the same token"))
}

/// Creates a temporary file that the unit's user can read.
fn create_config_file() -> io::Result<tempfile::NamedTempFile> {
    if fs::create_dir(CONFIG_DIR).is_ok() {
        fs::set_permissions(CONFIG_DIR, Permissions::from_mode(0o755))?;
    }
    let file = tempfile::NamedTempFile::new_in(CONFIG_DIR)?;
    machine::let_unit_user_read(file.as_file())?;
    Ok(file)
}

/// Saves the first certificate in `directory`. `workload` is `None` for a gateway.
async fn redeem_token(
    token: &JoinToken,
    directory: &Path,
    workload: Option<WorkloadId>,
    timeout: Duration,
) -> CliResult<SpiffeId> {
    if directory.exists() {
        let text = format!("identity.directory {} exists; name a new one", directory.display());
        return Err(CliError::refused(text));
    }
    let role = workload.is_none().then_some(SystemRole::Gateway);
    let mut options = ObtainIdentityOptions::new(Some(directory.into()), Some(token.encode()), token.addresses.clone());
    options.workload = workload;

    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let obtained = tokio::time::timeout(timeout, Box::pin(obtain_identity(options, &tasks, &metrics))).await;
    tasks.shutdown().trigger();
    let timed_out = |_| {
        CliError::unreachable("the registry issued no certificate in time")
            .with_hint("check this machine's clock, and `isthmus doctor` where the token was created")
    };
    let obtained = obtained.map_err(timed_out)?;
    obtained.map_err(|error| CliError::new(CliExitCode::Refused, error))?;

    let unsaved = || CliError::failed(format!("cannot save the certificate in {}", directory.display()));
    let id = Svid::load(directory).or_fail()?.ok_or_else(unsaved)?.id().clone();
    if parse_system_role(&id) != role {
        fs::remove_dir_all(directory)?;
        let hint =
            "create a new token: a gateway needs the account isthmus-system/gateway, and the others a workload's";
        return Err(CliError::refused(format!("the token was for {id}, which cannot run this daemon")).with_hint(hint));
    }
    Ok(id)
}

/// Capture rules do not survive a reboot, so the unit applies them.
fn write_capture_drop_in(user: u32) -> io::Result<()> {
    let binary = std::env::current_exe()?;
    let text = format!(
        "[Service]\nExecStartPre=+{} capture apply --user {user}\n",
        binary.display()
    );
    mesh::ops::write_atomically(Path::new(CAPTURE_DROP_IN), text.as_bytes())
}
