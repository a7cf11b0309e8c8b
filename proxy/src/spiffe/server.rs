//! Serves the SPIFFE Workload API on a Unix socket.

use std::{fs, io, os::unix::fs::FileTypeExt, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use hyper::{body::Incoming, server::conn::http2};
use mesh::{
    net::http_client::read_limited_body,
    ops::MetricsRegistry,
    runtime::{
        HyperExecutor, TaskSupervisor,
        handover::{SharedListener, inherit_unix_listener},
    },
};
use tokio::{
    net::{UnixListener, UnixSocket, UnixStream},
    sync::watch,
};
use tokio_stream::wrappers::WatchStream;
use tonic::{Status, body::Body};
use tracing::{debug, warn};

use super::{
    FileAccess,
    credentials::ApplicationCredentials,
    files,
    jwt::{self, JwtSource},
    messages,
};
use crate::{
    http::grpc::{encode_grpc_frame, set_grpc_status},
    local_grpc::{build_grpc_response, serve_local_grpc},
};

/// Enough for an application with one connection for each worker process.
const CONNECTIONS_MAX: usize = 1_024;
const STREAMS_MAX: u32 = 32;
const BACKLOG: u32 = 128;
const SERVED: &str = "this socket serves only the X.509 and JWT methods of the SPIFFE Workload API";
/// The X.509 requests are empty; the others carry at most a token.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Keeps a lack of file descriptors from using up the CPU.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);
/// How long a refused user's connection stays open to receive the error.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

type CredentialReceiver = watch::Receiver<Option<ApplicationCredentials>>;
type ResponseEncoder = fn(&ApplicationCredentials) -> Vec<u8>;

/// Binds the socket. Replaces one that a stopped process left behind, but no live socket and no other file.
pub(super) fn bind_socket(path: &Path, access: FileAccess) -> io::Result<UnixListener> {
    files::create_directory(path.parent().unwrap_or(path), access)?;
    if let Some(listener) = inherit_unix_listener(path) {
        fs::set_permissions(path, access.restrict(0o666))?;
        return UnixListener::from_std(listener);
    }
    if path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(path).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    // No client can connect before `listen`.
    fs::set_permissions(path, access.restrict(0o666))?;
    socket.listen(BACKLOG)
}

pub(super) struct WorkloadApiServer {
    pub(super) credentials: CredentialReceiver,
    pub(super) jwts: Arc<JwtSource>,
    pub(super) users: Option<Vec<u32>>,
    pub(super) tasks: TaskSupervisor,
    pub(super) metrics: MetricsRegistry,
}

impl WorkloadApiServer {
    /// Serves until the proxy's tasks stop, which is after the application has.
    pub(super) async fn serve(self, listener: UnixListener) {
        let mut listener = SharedListener::new(listener);
        let mut connections = FuturesUnordered::new();
        loop {
            let accepted = tokio::select! {
                Some(()) = connections.next() => continue,
                accepted = listener.receive(|it| async move { it.accept().await }) => accepted,
            };
            match accepted {
                Ok(_) if connections.len() >= CONNECTIONS_MAX => self.count_refusal("too-many"),
                Ok((stream, _)) => connections.push(self.serve_connection(stream)),
                Err(error) => {
                    warn!(%error, "cannot accept a connection on spiffe.socket");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: UnixStream) {
        let is_listed = |users: &Vec<u32>| stream.peer_cred().is_ok_and(|peer| users.contains(&peer.uid()));
        let is_allowed = self.users.as_ref().is_none_or(is_listed);
        let credentials = is_allowed.then(|| self.credentials.clone());
        let handle = move |request| handle_call(request, credentials.clone(), Arc::clone(&self.jwts));
        let (reader, writer) = stream.into_split();
        let mut builder = http2::Builder::new(HyperExecutor("workload-api-call", self.tasks.clone()));
        let serving = serve_local_grpc(builder.max_concurrent_streams(STREAMS_MAX), reader, writer, handle);
        if !is_allowed {
            self.count_refusal("user");
        }
        tokio::select! {
            ended = serving => debug!(?ended, "Workload API connection ended"),
            () = tokio::time::sleep(REFUSAL_TIMEOUT), if !is_allowed => {}
        }
    }

    fn count_refusal(&self, reason: &str) {
        let (name, help) = ("isthmus_spiffe_refused_total", "Workload API connections refused");
        self.metrics.counter(name, help, &[("reason", reason)]).increment(1);
    }
}

/// `credentials` is `None` for a user who may not have them.
async fn handle_call(
    request: Request<Incoming>,
    credentials: Option<CredentialReceiver>,
    jwts: Arc<JwtSource>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    // Calls of other services, such as Envoy's SDS, may be streams that never end.
    let Some(method) = head.uri.path().strip_prefix("/SpiffeWorkloadAPI/") else {
        return Err(Status::unimplemented(SERVED));
    };
    // Responding before the request has ended would reset the stream.
    let body = read_limited_body(body, REQUEST_BYTES_MAX).await;
    let has_header = head
        .headers
        .get("workload.spiffe.io")
        .is_some_and(|value| value == "true");
    if !has_header {
        return Err(Status::invalid_argument("missing metadata workload.spiffe.io: true"));
    }
    let body = body.ok_or_else(|| Status::invalid_argument("request is truncated or too large"))?;
    let credentials =
        credentials.ok_or_else(|| Status::permission_denied("this user is not in the proxy's spiffe.users"))?;
    let response = match method {
        "FetchX509SVID" => return Ok(stream_updates(credentials, messages::encode_svid_response)),
        "FetchX509Bundles" => return Ok(stream_updates(credentials, messages::encode_bundles_response)),
        "FetchJWTBundles" => return Ok(build_grpc_response(jwt::watch_bundles(jwts).map(build_frame))),
        "FetchJWTSVID" => jwt::fetch_svid(&jwts, &body.to_bytes()).await?,
        "ValidateJWTSVID" => jwt::validate_svid(&jwts, &body.to_bytes()).await?,
        _ => return Err(Status::unimplemented(SERVED)),
    };
    let frames = [Ok(response), Err(Status::ok(""))].map(build_frame);
    Ok(build_grpc_response(stream::iter(frames)))
}

/// Sends the current state and each change. A slow client skips to the newest.
fn stream_updates(credentials: CredentialReceiver, encode: ResponseEncoder) -> Response<Body> {
    let frames = WatchStream::new(credentials).map(move |current| {
        let response = current.as_ref().map(encode);
        build_frame(response.ok_or_else(|| Status::unavailable("no valid certificate; see the proxy's log")))
    });
    build_grpc_response(frames)
}

/// Frames a message, or the status that ends the call.
fn build_frame(response: Result<Vec<u8>, Status>) -> Frame<Bytes> {
    match response {
        Ok(message) => Frame::data(encode_grpc_frame(&message)),
        Err(status) => {
            let mut trailers = HeaderMap::new();
            set_grpc_status(&mut trailers, status.code() as u16, status.message());
            Frame::trailers(trailers)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn live_socket_and_other_files_are_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let (socket, file) = (directory.path().join("socket"), directory.path().join("file"));
        // Bound but not listening, like the socket of a stopped process.
        UnixSocket::new_stream().unwrap().bind(&socket).unwrap();
        let _live = bind_socket(&socket, FileAccess::Owner).unwrap();
        fs::write(&file, "").unwrap();
        for path in [socket, file] {
            assert_eq!(
                bind_socket(&path, FileAccess::Owner).unwrap_err().kind(),
                io::ErrorKind::AddrInUse
            );
        }
    }
}
