//! `isthmus reload` and `isthmus drain`: send a command to the local proxy.

use std::{net::SocketAddr, time::Duration};

use admin_client::http_request;
use http::{Method, StatusCode};

use crate::{
    failure::{CliError, CliResult},
    render::print_stdout,
};

/// Request timeout, long enough for the proxy to wait several seconds for its registry.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request to the proxy's admin endpoint `path`.
pub(crate) async fn run(admin: SocketAddr, method: Method, path: &str) -> CliResult {
    let response = http_request(method, admin, path, REQUEST_TIMEOUT).await;
    let (status, body) = response.map_err(|failure| {
        let hint = "give the address of its `admin.pages` with --admin; registry nodes and gateways reload on SIGHUP";
        let failure = failure.context(format!("no response from a proxy at {admin}"));
        failure.with_hint(hint)
    })?;
    let body = String::from_utf8_lossy(&body);
    let body = body.trim_end();
    match status {
        StatusCode::OK | StatusCode::ACCEPTED => print_stdout(body),
        StatusCode::CONFLICT => Err(CliError::refused(body)),
        StatusCode::NOT_FOUND if path == "/reload" => {
            let failure = CliError::failed(format!("the process at {admin} does not reload its configuration"));
            Err(failure.with_hint("`isthmus hot-restart` applies its file; routes and certificates need no restart"))
        }
        StatusCode::METHOD_NOT_ALLOWED => Err(CliError::failed("this daemon is too old to end a drain; restart it")),
        _ => Err(CliError::failed(format!("{admin} answered {status}: {body}"))),
    }
}
