//! Reaches the API server through `kubectl proxy`, on a Unix socket that only this user can open.

use std::{fs::Permissions, os::unix::fs::PermissionsExt, path::PathBuf, process::Stdio, sync::Arc};

use http::{HeaderValue, Request, Response, header::HOST};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kube::{Client, client::Body};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::UnixStream,
    process::{Child, Command},
};
use tower::BoxError;

/// Stops kubectl when standard input closes, so that it cannot outlive this process, even after SIGKILL.
const SUPERVISOR: &str = r#"kubectl proxy --unix-socket="$1/socket" --context="$2" &
exec >&-
read -r _
kill $!
rm -r "$1""#;

struct KubectlProxy {
    socket: PathBuf,
    _supervisor: Child,
}

/// Returns `None` if kubectl is missing, or rejects the kubeconfig.
pub(super) async fn connect_through_kubectl(context: Option<&str>) -> Option<Client> {
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir().ok()?;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SUPERVISOR, "sh"]);
    command.arg(directory.path()).arg(context.unwrap_or_default());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    // In its own group, Ctrl-C does not end the supervisor before it has stopped kubectl.
    let mut supervisor = command.process_group(0).spawn().ok()?;
    let socket = directory.keep().join("socket");

    // kubectl prints one line when it listens.
    let mut lines = BufReader::new(supervisor.stdout.as_mut()?).lines();
    lines.next_line().await.ok()??;
    let proxy = Arc::new(KubectlProxy {
        socket,
        _supervisor: supervisor,
    });
    let service = tower::service_fn(move |request| Arc::clone(&proxy).send(request));
    Some(Client::new(service, "default"))
}

impl KubectlProxy {
    /// Reads the whole response, so it cannot carry a watch.
    async fn send(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let stream = UnixStream::connect(&self.socket).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        request
            .headers_mut()
            .insert(HOST, HeaderValue::from_static("localhost"));
        let exchange = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            Ok(Response::from_parts(head, Body::from(body.collect().await?.to_bytes())))
        };
        Ok(tokio::try_join!(exchange, connection)?.0)
    }
}
