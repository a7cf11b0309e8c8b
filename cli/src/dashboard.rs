//! `isthmus dashboard`: live web pages with the same data as the other commands. Served on localhost with the
//! operator's credentials, so registry nodes need no browser login and `--context` works as usual.

mod assets;
mod auth;
mod failed_requests;
mod frame;
mod live;
mod page;
mod pages;
mod region;
mod widgets;

use std::{
    io::{IsTerminal, Write},
    net::Ipv4Addr,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::Arc,
};

use axum::{extract::State, middleware};
use mesh::{admin, net::listen::listen_tcp, runtime::Shutdown};
use tempfile::NamedTempFile;

use self::{failed_requests::FailedRequestTaps, pages::drills::AttachedDrills, region::DashboardRegionClient};
use crate::{
    args::{DashboardArgs, GlobalOptions},
    cmd::CommandContext,
    daemon,
    failure::{CliError, CliExitCode, CliResult},
    render::suggest_next,
};

pub(super) struct DashboardState {
    /// URL path prefix, which contains the access key.
    base: String,
    region: DashboardRegionClient,
    drills: AttachedDrills,
    failed_requests: FailedRequestTaps,
}

pub(super) async fn run(context: &CommandContext, args: DashboardArgs) -> CliResult {
    let stop = daemon::stop_on_signals()?;
    let mut redirect_file = None;
    serve_dashboard(&context.global, args.port, &stop, |region, url| {
        if !args.no_browser && std::io::stdout().is_terminal() {
            // If no browser opens, the user can copy the printed URL.
            redirect_file = open_browser(url).ok();
        }
        let text = format!("dashboard of region {region}: {url}\nCtrl-C stops it and ends the drills started from it");
        context.printer.print_text(&suggest_next(text, "doctor"))
    })
    .await
}

/// Opens the browser through a private redirect file, because the URL contains the key and process arguments are
/// visible to all users.
fn open_browser(url: &str) -> std::io::Result<NamedTempFile> {
    // Put the file in the home directory under a visible name: sandboxed browsers have a private /tmp and cannot read
    // hidden files.
    let home = std::env::home_dir().unwrap_or_else(std::env::temp_dir);
    let mut file = tempfile::Builder::new()
        .prefix("isthmus-dashboard-")
        .suffix(".html")
        .tempfile_in(home)?;
    write!(file, "<meta http-equiv=refresh content='0; url={url}'>")?;
    let mut opener = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    opener.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Use a separate process group, so Ctrl-C does not reach the browser.
    opener.arg(file.path()).process_group(0).spawn()?;
    Ok(file)
}

/// Serves the dashboard until shutdown. `on_ready` receives the region's name and the URL.
pub(crate) async fn serve_dashboard(
    global: &GlobalOptions,
    port: u16,
    stop: &Shutdown,
    on_ready: impl FnOnce(&str, &str) -> CliResult,
) -> CliResult {
    let region = DashboardRegionClient::open(global).await?;
    let listener = listen_tcp((Ipv4Addr::LOCALHOST, port).into())
        .map_err(|error| CliError::new(CliExitCode::Failed, error).with_hint("choose another port with --port"))?;
    let (key, address) = (auth::generate_access_key()?, listener.local_addr()?);
    let (drills, started) = AttachedDrills::new();
    let base = format!("/{key}/");
    let state = Arc::new(DashboardState {
        base,
        region,
        drills,
        failed_requests: FailedRequestTaps::default(),
    });
    on_ready(&state.region.name, &format!("http://{address}{}", state.base))?;
    let live = middleware::from_fn_with_state(stop.clone(), live::stream_page_updates);
    let routes = auth::require_access_key(pages::build_routes(Arc::clone(&state)).route_layer(live));
    let held = AttachedDrills::renew_all(&state.region, started, stop);
    let served = async {
        tokio::join!(admin::serve_admin(listener, routes, stop.clone()), held);
    };
    tokio::select! {
        () = served => {}
        () = state.region.run_doctor_loop() => {}
    }
    Ok(())
}

type DashboardStateExtractor = State<Arc<DashboardState>>;
