//! An ingress and its backends inside the test's process.

use std::{fs, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use http::request::Builder;
use http_body_util::Full;
use lab::{LabIngress, PortBlock};
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use proxy::edge::{IngressConfig, SecretDirectory, start_ingress};
use serde_json::{Value, json};
use tempfile::TempDir;
use tests::{
    InProcessRegion, eventually,
    http::{BufferedResponse, ClientHttpVersion, fetch_response, send_get},
};

use super::{HOST, build_certificate};

pub(super) const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// Serves the Gateway `shop/public`, with the listeners `http`, `https`, `tcp-0` and `tcp-1`. It trusts the forwarding
/// headers of the test, which can thus act as several clients.
pub(crate) struct TestIngress<'a> {
    pub(super) http: SocketAddr,
    pub(super) tcp: [SocketAddr; 2],
    pub(crate) pages: SocketAddr,
    pub(super) tasks: TaskSupervisor,
    region: &'a InProcessRegion,
    directory: TempDir,
    ports: PortBlock,
}

impl<'a> TestIngress<'a> {
    pub(crate) async fn start(region: &'a InProcessRegion) -> Self {
        let (mut ports, directory) = (PortBlock::reserve(10).unwrap(), tempfile::tempdir().unwrap());
        let [http, https, pages, tcp @ ..] = [(); 5].map(|()| ports.take().unwrap());
        let (secret, (certificate, _)) = (directory.path().join("shop/site"), build_certificate());
        fs::create_dir_all(&secret).unwrap();
        fs::write(secret.join("tls.crt"), certificate.chain).unwrap();
        fs::write(secret.join("tls.key"), certificate.key).unwrap();
        let (secrets, tasks) = (SecretDirectory::new(directory.path()), TaskSupervisor::default());
        let ingress = Self {
            http,
            tcp,
            pages,
            tasks,
            region,
            directory,
            ports,
        };
        let gateway = LabIngress::build_gateway(&[
            json!({"name": "http", "port": http.port(), "protocol": "HTTP"}),
            json!({"name": "https", "port": https.port(), "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "site"}]}}),
            json!({"name": "tcp-0", "port": tcp[0].port(), "protocol": "TCP"}),
            json!({"name": "tcp-1", "port": tcp[1].port(), "protocol": "TCP"}),
        ]);
        ingress.apply(&[gateway]).await;
        let text = ingress.render_config("shop", "public-isthmus", pages).await
            + "[ingress]\ngateway = 'public'\nbind = '127.0.0.1'\ntrusted_ranges = ['127.0.0.1']";
        let (config, stop) = (IngressConfig::parse(&text).unwrap(), ingress.tasks.shutdown().clone());
        let running = start_ingress(config, Arc::new(secrets), stop).await.unwrap();
        eventually("the ingress is ready", async || running.ready().pending().is_empty()).await;
        let finished = async move { running.finish().await.unwrap() };
        ingress.tasks.spawn("ingress", ExitPolicy::Ignore, finished);
        ingress
    }

    async fn render_config(&self, namespace: &str, account: &str, pages: SocketAddr) -> String {
        let admin = self.region.connect_admin().await;
        let token = admin.create_join_token(namespace, account).await;
        let (region, registry) = (&self.region.name, self.region.api_addresses());
        let data = self.directory.path().join(account).display().to_string();
        format!(
            "region = '{region}'\ncluster = '{region}'\nregistry = {registry:?}\ndata_dir = '{data}'\nthreads = 1\n\
             [workload]\nid = '{account}'\nnamespace = '{namespace}'\nservice_account = '{account}'\naddress = '127.0.0.1'\n\
             [identity]\ntoken = '{token}'\n[admin]\nready = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\npages = '{pages}'\n"
        )
    }

    /// Starts a sidecar that serves port 80 of `service` from the application at `app`.
    pub(super) async fn start_backend(&mut self, service: &str, protocol: &str, app: SocketAddr) {
        let (name, namespace) = service.split_once('.').unwrap();
        let [inbound, pages] = [(); 2].map(|()| self.ports.take().unwrap());
        let (admin, account) = (self.region.connect_admin().await, format!("{namespace}/{name}"));
        admin.grant_services(&account, &[service.to_owned()]).await;
        let text = format!(
            "{}[inbound]\nlisten = '{inbound}'\n[outbound]\nlisten = '127.0.0.1:0'\n\
             [dns]\nlisten = '127.0.0.1:0'\nupstreams = 'none'\n\
             [[service]]\nname = '{name}'\nport = 80\nprotocol = '{protocol}'\napp = '{app}'\n",
            self.render_config(namespace, name, pages).await
        );
        let (config, stop) = (proxy::Config::parse(&text).unwrap(), self.tasks.shutdown().clone());
        let running = Box::pin(proxy::start(config, stop)).await.unwrap();
        let finished = async move { running.finish().await.unwrap() };
        self.tasks.spawn("backend", ExitPolicy::Ignore, finished);
    }

    pub(super) async fn apply(&self, objects: &[Value]) {
        let (changes, findings) = self.region.connect_admin().await.apply_objects(objects).await;
        assert!(changes.iter().all(|it| it != "refused"), "{findings:?}");
    }

    pub(super) async fn send(&self, request: Builder, body: &'static str) -> BufferedResponse {
        let request = request.header("host", HOST).body(Full::new(Bytes::from(body)));
        let response = fetch_response(self.http, ClientHttpVersion::One, request.unwrap());
        response.await.unwrap()
    }

    pub(super) async fn wait_for_status(&self, path: &str, expected: u16) {
        eventually(&format!("{path} gets {expected}"), async || {
            let status = send_get(self.http, HOST, path).await.unwrap().status;
            (status == expected).then_some(()).ok_or(status.to_string())
        })
        .await;
    }
}

impl Drop for TestIngress<'_> {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

pub(super) fn build_object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap();
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec})
}
