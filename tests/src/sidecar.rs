//! A test sidecar proxy, with its application or as a client only.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use bytes::Bytes;
use http::Request;
use hyper::body::Body;
use serde_json::Value;

use crate::{
    TestApplication,
    component::TestComponent,
    eventually,
    ground::TestDirAndPorts,
    http::{self as client, BufferedResponse, ClientHttpVersion},
};

/// Describes a test sidecar and its workload.
#[derive(Clone, Debug)]
pub struct TestSidecarSpec {
    id: String,
    pub(crate) namespace: String,
    pub(crate) account: String,
    zone: String,
    capacity_rps: u32,
    services: Vec<(String, u16, &'static str, bool)>,
    upstreams: Vec<(String, u16)>,
    captures: bool,
    /// The address of the proxy and application; `None` for loopback.
    address: Option<IpAddr>,
    version: &'static str,
    /// An additional workload label, as key and value.
    label: Option<(&'static str, &'static str)>,
    selected: bool,
    is_pod: bool,
}

impl TestSidecarSpec {
    /// Describes a client-only sidecar with this ID, in namespace `shop` and zone `a`. The service account is derived
    /// from the ID.
    #[must_use]
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            namespace: "shop".to_owned(),
            account: id.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-').to_owned(),
            zone: "a".to_owned(),
            capacity_rps: 0,
            services: Vec::new(),
            upstreams: Vec::new(),
            captures: false,
            address: None,
            version: "",
            label: None,
            selected: false,
            is_pod: false,
        }
    }

    /// Makes the workload a Kubernetes pod with an application. The pod's name is the sidecar's `id`.
    #[must_use]
    pub fn in_pod(mut self) -> Self {
        (self.is_pod, self.selected) = (true, true);
        self
    }

    /// Makes the proxy accept outbound traffic that firewall rules redirect to it.
    #[must_use]
    pub fn with_capture(mut self) -> Self {
        self.captures = true;
        self
    }

    /// Gives the workload this address, with firewall rules redirecting its inbound traffic to the proxy.
    #[must_use]
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.address = Some(address);
        self
    }

    /// Describes a workload that serves HTTP on port 80 for the service named in its ID: `pay-1` serves `pay.shop`.
    #[must_use]
    pub fn http_server(id: &str) -> Self {
        let plan = Self::new(id);
        let name = plan.account.clone();
        plan.with_service(&name, 80, "http")
    }

    /// Sets the `version` label.
    #[must_use]
    pub fn with_version(mut self, version: &'static str) -> Self {
        self.version = version;
        self
    }

    /// Adds a label to the workload.
    #[must_use]
    pub fn with_label(mut self, key: &'static str, value: &'static str) -> Self {
        self.label = Some((key, value));
        self
    }

    /// Makes ServiceSelector objects choose the workload's services. Sets the `app` label to the service account's
    /// name, and names the application's port `web`.
    #[must_use]
    pub fn with_selector_labels(mut self) -> Self {
        self.selected = true;
        self
    }

    #[must_use]
    pub fn in_namespace(mut self, namespace: &str) -> Self {
        namespace.clone_into(&mut self.namespace);
        self
    }

    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        zone.clone_into(&mut self.zone);
        self
    }

    /// Adds a service port. `protocol` is `http`, `http2`, `grpc` or `tcp`.
    #[must_use]
    pub fn with_service(mut self, service: &str, port: u16, protocol: &'static str) -> Self {
        self.services.push((service.to_owned(), port, protocol, false));
        self
    }

    /// Serves a headless service.
    #[must_use]
    pub fn with_headless_service(mut self, service: &str, port: u16) -> Self {
        self.services.push((service.to_owned(), port, "http", true));
        self
    }

    /// Adds a dedicated local listener for a TCP service.
    #[must_use]
    pub fn with_upstream(mut self, service: &str, port: u16) -> Self {
        self.upstreams.push((service.to_owned(), port));
        self
    }
}

/// An in-process sidecar proxy with its optional application.
pub struct TestSidecar {
    /// The workload ID.
    pub id: String,
    /// Starts and stops the proxy.
    pub proxy: TestComponent,
    /// The application, if the workload serves anything.
    pub application: Option<TestApplication>,
    /// The outbound HTTP listener.
    pub outbound: SocketAddr,
    /// The inbound listener.
    pub inbound: SocketAddr,
    /// The DNS listener.
    pub dns: SocketAddr,
    /// The admin listener.
    pub pages: SocketAddr,
    /// The listener for readiness and forwarded Kubernetes probes.
    pub ready: SocketAddr,
    upstreams: Vec<SocketAddr>,
    plan: TestSidecarSpec,
}

impl TestSidecar {
    pub(crate) fn new(
        plan: TestSidecarSpec,
        region: &str,
        registry: &[String],
        token: &str,
        resources: &TestDirAndPorts,
    ) -> Self {
        let id = format!("{region}-{}", plan.id);
        let [outbound, mut inbound, dns, pages] = std::array::from_fn(|_| resources.allocate_port());
        let address = plan.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let port = || SocketAddr::new(address, resources.allocate_port().port());
        inbound.set_ip(address);
        let ready = port();
        let has_application = plan.selected || !plan.services.is_empty();
        let application = has_application.then(|| TestApplication::new(&id, port(), port()));
        let web = application.as_ref().map_or(0, |application| application.http.port());
        let mut text = format!(
            "region = {region:?}\ncluster = {region:?}\nzone = {zone:?}\nregistry = {registry:?}\ndata_dir = {dir:?}\n\
             [workload]\n{id_key} = {id:?}\nnamespace = {namespace:?}\nservice_account = {account:?}\naddress = '{address}'\n\
             capacity_rps = {capacity}\nlabels = {{ app = {account:?}, version = {version:?}{label} }}\nports = {{ web = {web} }}\nasked = ['http:{web}/healthz']\n[identity]\ntoken = {token:?}\n\
             [inbound]\nlisten = '{inbound}'\ncapture = {is_reached}\n[dns]\nlisten = '{dns}'\nupstreams = 'none'\n\
             [admin]\nready = '{ready}'\nmetrics = '127.0.0.1:0'\npages = '{pages}'\n\
             [drain]\ndelay = '300ms'\ndeadline = '2s'\n\
             [outbound]\nlisten = '{outbound}'\ncapture = {captures}\n\
             [outbound.eject]\nbase = '500ms'\nhold = '500ms'\nramp = '1s'\n",
            id_key = if plan.is_pod { "pod" } else { "id" },
            zone = plan.zone,
            dir = resources.dir().join(&id),
            namespace = plan.namespace,
            account = plan.account,
            version = plan.version,
            label = plan
                .label
                .map_or_else(String::new, |(key, value)| format!(", {key} = {value:?}")),
            capacity = plan.capacity_rps,
            captures = plan.captures,
            is_reached = plan.address.is_some(),
            // Use at least 1, because the proxy's configuration rejects port 0.
            web = web.max(1),
        );
        for (name, port, protocol, headless) in &plan.services {
            let application = application.as_ref().unwrap();
            let app = if *protocol == "tcp" {
                application.tcp
            } else {
                application.http
            };
            write!(
                text,
                "[[service]]\nname = {name:?}\nport = {port}\nport_name = '{protocol}-{port}'\nprotocol = '{protocol}'\n\
                 app = '{app}'\nheadless = {headless}\n[service.health]\nkind = 'tcp'\ninterval = '200ms'\n\
                 unhealthy_after = 2\n"
            )
            .unwrap();
        }
        let mut upstreams = Vec::new();
        for (service, port) in &plan.upstreams {
            let listen = resources.allocate_port();
            upstreams.push(listen);
            write!(
                text,
                "[[upstream]]\nlisten = '{listen}'\nservice = {service:?}\nport = {port}\n"
            )
            .unwrap();
        }
        let config = proxy::Config::parse(&text).unwrap_or_else(|faults| panic!("{faults}\n{text}"));
        let part = TestComponent::new(format!("{id}-proxy"), (pages, "/ready"), move |stop| {
            let config = config.clone();
            async move {
                let running = Box::pin(proxy::start(config, stop)).await?;
                Ok(Box::pin(async move { Ok(running.finish().await?) }) as _)
            }
        });
        Self {
            id,
            proxy: part,
            application,
            outbound,
            inbound,
            dns,
            pages,
            ready,
            upstreams,
            plan,
        }
    }

    /// Returns the full names of the services that the workload serves.
    #[must_use]
    pub fn services(&self) -> Vec<String> {
        let names = self
            .plan
            .services
            .iter()
            .map(|(name, ..)| format!("{name}.{}", self.plan.namespace));
        let mut names: Vec<_> = names.collect();
        names.dedup();
        names
    }

    /// Returns the local listen address of the first `[[upstream]]`.
    #[must_use]
    pub fn upstream_address(&self) -> SocketAddr {
        self.upstreams[0]
    }

    /// Starts application and proxy, and waits until both are ready.
    pub async fn start(&self) {
        if let Some(application) = &self.application {
            application.part.start().await;
        }
        self.proxy.start().await;
    }

    /// Shuts the proxy down gracefully, then kills the application.
    pub async fn stop(&self) {
        self.proxy.stop().await;
        if let Some(application) = &self.application {
            application.part.kill().await;
        }
    }

    /// Kills the application and the proxy at the same time.
    pub async fn kill(&self) {
        let application = async {
            if let Some(application) = &self.application {
                application.part.kill().await;
            }
        };
        futures_util::future::join(self.proxy.kill(), application).await;
    }

    /// Sends `GET /` to `host` through the proxy.
    ///
    /// # Errors
    /// Fails if the proxy does not respond.
    pub async fn send_get(&self, host: &str) -> anyhow::Result<BufferedResponse> {
        client::send_get(self.outbound, host, "/").await
    }

    /// Sends `GET /` to `host` through the proxy, and returns the name of the application that responded with 200.
    ///
    /// # Errors
    /// Describes any other response or error.
    pub async fn call_service(&self, host: &str) -> Result<String, String> {
        match self.send_get(host).await {
            Ok(reply) if reply.status == 200 => Ok(reply.text()),
            Ok(reply) => Err(format!("{} {}", reply.status, reply.text())),
            Err(error) => Err(format!("{error:#}")),
        }
    }

    /// Sends an HTTP/1.1 request through the proxy and reads the whole response.
    ///
    /// # Errors
    /// Fails if the exchange is interrupted.
    pub async fn send_request<B>(&self, request: Request<B>) -> anyhow::Result<BufferedResponse>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + Unpin + 'static,
    {
        client::fetch_response(self.outbound, ClientHttpVersion::One, request).await
    }

    /// Waits until a call to `host` is served by an application whose name satisfies `is_expected`.
    pub async fn wait_until_served_by(&self, host: &str, what: &str, is_expected: impl Fn(&str) -> bool) {
        eventually(&format!("{} reaches {what} at {host}", self.id), async || {
            match self.call_service(host).await {
                Ok(name) if is_expected(&name) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Calls `host` `times` times and returns the names of the responding applications. Panics unless every call
    /// returns 200.
    pub async fn responder_names(&self, host: &str, times: usize) -> Vec<String> {
        let mut names = Vec::new();
        for at in 0..times {
            match self.call_service(host).await {
                Ok(name) => names.push(name),
                Err(error) => panic!("call {at} of {times} from {} to {host}: {error}", self.id),
            }
        }
        names
    }

    /// Fetches the proxy's current view.
    ///
    /// # Errors
    /// Fails if the admin endpoint does not respond.
    pub async fn fetch_catalog_view(&self) -> anyhow::Result<Value> {
        let (_, body) = client::fetch_admin_page(self.pages, "/view").await?;
        Ok(serde_json::from_str(&body)?)
    }

    /// Returns a metric's value, given its name and labels as exposed. Without labels, returns the sum of all its
    /// series.
    pub async fn scrape_metric(&self, name: &str) -> Option<f64> {
        let (_, body) = client::fetch_admin_page(self.pages, "/metrics").await.ok()?;
        let series = body
            .lines()
            .filter_map(|line| line.strip_prefix(name))
            .filter(|rest| rest.starts_with([' ', '{']));
        let values = series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(|sum, value| sum + value)
    }
}
