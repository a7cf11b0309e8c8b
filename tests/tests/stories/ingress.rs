//! An ingress serves HTTPS from `pay.shop` without a failed request while its routes and certificate change, and while
//! the backends of its region hang or die. `isthmus ingress` needs no flags in a local region. Uses real
//! processes.

mod connections;
pub(super) mod fixture;
mod requests;

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Stdio,
    sync::Arc,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use lab::{LabCertificate, LabIngress, LabSpec, LocalFederation, PortBlock, apply_objects};
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use parking_lot::Mutex;
use serde_json::json;
use tests::{
    TEST_TIMEOUT,
    certs::connect_tls,
    eventually, find_isthmus_binary,
    http::{fetch_admin_page, send_get},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

const HOST: &str = "shop.example";
const ROUTE_CHANGES: usize = 20;
const CLIENTS: usize = 4;

type RequestResult = anyhow::Result<Response<String>>;

/// Returns a self-signed certificate, also as DER.
fn build_certificate() -> (LabCertificate, Vec<u8>) {
    let signed = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let (chain, key) = (signed.cert.pem(), signed.signing_key.serialize_pem());
    (LabCertificate { chain, key }, signed.cert.der().to_vec())
}

/// One HTTPS connection. It is never reopened, so a connection that the ingress drops fails a request.
struct HttpsClient {
    sender: SendRequest<Empty<Bytes>>,
    certificate: Vec<u8>,
}

impl HttpsClient {
    async fn connect(to: SocketAddr) -> Self {
        let stream = connect_tls(to, Ipv4Addr::LOCALHOST, HOST, None, &[b"http/1.1"]).await;
        let stream = stream.unwrap();
        let certificate = stream.get_ref().1.peer_certificates().unwrap()[0].to_vec();
        let (sender, connection) = handshake(TokioIo::new(stream)).await.unwrap();
        // Connection errors surface through the requests.
        TaskSupervisor::default().spawn("client", ExitPolicy::Ignore, async { drop(connection.await) });
        Self { sender, certificate }
    }

    async fn get(&mut self) -> RequestResult {
        self.sender.ready().await?;
        let request = Request::get("/").header("host", HOST).body(Empty::new())?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = String::from_utf8(body.collect().await?.to_bytes().to_vec())?;
        anyhow::ensure!(head.status == 200, "{}: {body}", head.status);
        Ok(Response::from_parts(head, body))
    }
}

/// Clients that send one request after another, until one fails or they are dropped.
struct SteadyClients {
    /// The latest result of each client.
    latest: Arc<Mutex<Vec<Option<RequestResult>>>>,
    tasks: TaskSupervisor,
}

impl SteadyClients {
    async fn start(to: SocketAddr) -> Self {
        let clients = Self {
            latest: Arc::new(Mutex::new((0..CLIENTS).map(|_| None).collect())),
            tasks: TaskSupervisor::default(),
        };
        for at in 0..CLIENTS {
            let mut client = HttpsClient::connect(to).await;
            let (latest, stop) = (Arc::clone(&clients.latest), clients.tasks.shutdown().clone());
            clients.tasks.spawn("load", ExitPolicy::Ignore, async move {
                let mut pace = tokio::time::interval(std::time::Duration::from_millis(20));
                while stop.run_until_triggered(pace.tick()).await.is_some() {
                    let result = client.get().await;
                    if latest.lock()[at].insert(result).is_err() {
                        return;
                    }
                }
            });
        }
        clients
    }

    /// Waits until every client's latest response is as expected. Panics if any request has failed.
    async fn wait_for(&self, what: &str, is_expected: impl Fn(&Response<String>) -> bool) {
        eventually(what, async || {
            let latest = self.latest.lock();
            let results = latest.iter().flatten();
            let responses = results.map(|result| result.as_ref().unwrap_or_else(|error| panic!("{what}: {error:#}")));
            responses.filter(|response| is_expected(response)).count() == CLIENTS
        })
        .await;
    }

    async fn wait_for_region(&self, region: &str) {
        let what = format!("{region} serves every client");
        self.wait_for(&what, |response| response.body().starts_with(region))
            .await;
    }
}

impl Drop for SteadyClients {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

/// Starts regions with one registry node and one replica of `pay.shop` each.
async fn start_lab(directory: &Path, regions: &[&str]) -> LocalFederation {
    let spec = LabSpec {
        regions: regions.iter().map(ToString::to_string).collect(),
        nodes: 1,
        workloads: 1,
        callers: Vec::new(),
        ..LabSpec::three_regions(find_isthmus_binary())
    };
    let mut lab = LocalFederation::plan(&directory.join("lab"), &spec).unwrap();
    lab.bootstrap(|_| {}).await.unwrap();
    lab
}

/// Waits until the ingress knows how to reach `us`.
async fn wait_for_remote_endpoint(admin: SocketAddr) {
    eventually("the ingress knows the endpoint and the gateway of us", async || {
        let view = lab::fetch_view(admin).await.unwrap_or_default();
        let has_us = |list: &str| {
            view[list]
                .as_array()
                .into_iter()
                .flatten()
                .any(|it| it["region"] == "us")
        };
        has_us("endpoints") && has_us("gateways")
    })
    .await;
}

#[tokio::test]
#[ignore = "real time"]
async fn no_request_fails_during_changes_or_when_local_backends_hang_or_die() {
    let directory = tempfile::tempdir().unwrap();
    let mut lab = start_lab(directory.path(), &["eu", "us"]).await;
    let (first, first_der) = build_certificate();
    let ingress = lab.start_ingress(Some(&first)).await.unwrap();
    let (https, admin) = (ingress.https, ingress.admin);
    assert_eq!(HttpsClient::connect(https).await.certificate, first_der);
    wait_for_remote_endpoint(admin).await;
    let clients = SteadyClients::start(https).await;
    clients.wait_for_region("eu").await;

    let (second, second_der) = build_certificate();
    ingress.write_certificate(&second).unwrap();
    let operator = lab.regions[0].admin().await.unwrap();
    for version in (1..=ROUTE_CHANGES).map(|version| version.to_string()) {
        let route = LabIngress::build_route("pay", "/", ("x-version", &version));
        apply_objects(&operator, &[route]).await.unwrap();
        let is_new = |response: &Response<String>| response.headers().get("x-version").is_some_and(|it| *it == version);
        clients.wait_for("the changed route applies", is_new).await;
    }
    eventually("new connections get the new certificate", async || {
        HttpsClient::connect(https).await.certificate == second_der
    })
    .await;

    lab.regions[0].workloads[0].process.pause().unwrap();
    clients.wait_for_region("us").await;
    assert_eq!(fetch_admin_page(admin, "/healthz").await.unwrap().0, 200);
    lab.regions[0].workloads[0].process.resume().unwrap();
    drop(clients);

    // A restart forgets the ejection, so the test need not wait for traffic to return.
    let process = &mut lab.ingress.as_mut().unwrap().process;
    process.kill().await;
    process.start().unwrap();
    process.wait_ready(TEST_TIMEOUT).await.unwrap();
    wait_for_remote_endpoint(admin).await;
    let clients = SteadyClients::start(https).await;
    clients.wait_for_region("eu").await;
    lab.regions[0].workloads[0].process.kill().await;
    clients.wait_for_region("us").await;
    lab.check_no_crashes().unwrap();
    lab.kill_all().await;
}

/// Returns the first line of standard error that contains `text`.
async fn read_line_with(child: &mut Child, text: &str) -> String {
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    let mut seen = String::new();
    let found = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.contains(text) {
                return Some(line);
            }
            seen += &line;
        }
        None
    };
    let found = tokio::time::timeout(TEST_TIMEOUT, found).await.ok().flatten();
    found.unwrap_or_else(|| panic!("{text:?} was not printed: {seen}"))
}

#[tokio::test]
async fn ingress_without_flags_serves_the_only_gateway_of_its_class() {
    let home = tempfile::tempdir().unwrap();
    let isthmus = |line: &str| {
        let mut command = Command::new(find_isthmus_binary());
        command.env_clear().env("XDG_DATA_HOME", home.path());
        command.kill_on_drop(true);
        command.arg("--die-with-parent").args(line.split(' '));
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        command
    };
    let mut lab = start_lab(home.path(), &["eu"]).await;
    // Lay the region out as `isthmus up` does. That command itself would race with other tests for the default ports.
    let region = home.path().join("isthmus/regions/eu");
    std::fs::create_dir_all(&region).unwrap();
    for (link, target) in [
        ("registry.toml", "eu-registry-1.toml"),
        ("gateway.toml", "eu-gateway-1.toml"),
        ("registry", "registry-1"),
    ] {
        std::os::unix::fs::symlink(lab.dir().join("eu").join(target), region.join(link)).unwrap();
    }
    let without_gateway = isthmus("ingress --in eu").output().await.unwrap();
    assert_eq!(without_gateway.status.code(), Some(3), "{without_gateway:?}");

    let mut ports = PortBlock::reserve(1).unwrap();
    let http = ports.take().unwrap();
    let gateway = LabIngress::build_gateway(&[json!({"name": "http", "port": http.port(), "protocol": "HTTP"})]);
    let mut foreign = gateway.clone();
    foreign["metadata"]["name"] = "other".into();
    foreign["spec"]["gatewayClassName"] = "traefik".into();
    let route = LabIngress::build_route("pay", "/pay", ("x-route", "pay"));
    let operator = lab.regions[0].admin().await.unwrap();
    apply_objects(&operator, &[gateway, foreign, route]).await.unwrap();

    let mut ingress = isthmus("ingress --in eu").spawn().unwrap();
    let line = read_line_with(&mut ingress, "is ready").await;
    assert!(
        line.contains("Gateway shop/public") && line.contains(&format!("http://{http}")),
        "{line}"
    );
    eventually("pay.shop responds through the ingress", async || {
        send_get(http, HOST, "/pay").await.unwrap().text() == "eu eu-pay-1\n"
    })
    .await;
    assert_eq!(send_get(http, "pay.shop", "/").await.unwrap().status, 404);
    ingress.kill().await.unwrap();
    lab.kill_all().await;
}
