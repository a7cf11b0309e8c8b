//! An ingress in the lab's first region, which serves `pay.shop` as the Gateway `shop/public`. Like the callers, it
//! keeps running when its region is killed.

use std::{fs, net::SocketAddr, path::PathBuf};

use admin_client::{
    RegistryAdminClient,
    failure::{CliError, CliResult},
    join_token, rpc,
};
use proto::admin::v1::ApplyRequest;
use serde_json::{Value, json};

use super::{DaemonKind, LabProcess, LabRegion, LabSpec, PortBlock, config, region::START_TIMEOUT};

const API_VERSION: &str = "gateway.networking.k8s.io/v1";
const NAMESPACE: &str = "shop";
const GATEWAY: &str = "public";
const SECRET: &str = "site";

/// A certificate chain and its private key, as PEM.
#[derive(Clone, Debug)]
pub struct LabCertificate {
    pub chain: String,
    pub key: String,
}

/// A running ingress.
pub struct LabIngress {
    pub process: LabProcess,
    /// Address of the HTTP listener.
    pub http: SocketAddr,
    /// Address of the HTTPS listener, which exists if the ingress was started with a certificate.
    pub https: SocketAddr,
    /// Address of the health, metrics and view endpoints.
    pub admin: SocketAddr,
    secret_dir: PathBuf,
    _ports: PortBlock,
}

impl LabIngress {
    /// Applies the Gateway and a route for every request in `home`, starts the process and waits until it is ready.
    pub(super) async fn start(
        home: &LabRegion,
        spec: &LabSpec,
        dir: PathBuf,
        certificate: Option<&LabCertificate>,
    ) -> CliResult<Self> {
        let mut ports = PortBlock::reserve(config::INGRESS_PORTS)?;
        let name = format!("{}-ingress", home.name);
        let values = config::IngressConfigValues {
            region: &home.name,
            name: &name,
            namespace: NAMESPACE,
            gateway: GATEWAY,
            data_dir: dir.join(&name),
            token: dir.join(format!("{name}.token")),
            registry: &home.registry(),
            failover: spec.regions.iter().filter(|other| **other != home.name).collect(),
            admin: config::AdminListenAddrs::allocate(&mut ports)?,
        };
        fs::create_dir_all(&dir)?;
        let admin = values.admin.pages;
        let mut ingress = Self {
            process: LabProcess::plan(&name, DaemonKind::Ingress, spec, &dir, admin, &values.to_toml())?,
            http: ports.take()?,
            https: ports.take()?,
            admin,
            secret_dir: values.data_dir.join("certificates").join(NAMESPACE).join(SECRET),
            _ports: ports,
        };
        let mut listeners = vec![json!({"name": "http", "port": ingress.http.port(), "protocol": "HTTP"})];
        if let Some(certificate) = certificate {
            ingress.write_certificate(certificate)?;
            listeners.push(json!({
                "name": "https", "port": ingress.https.port(), "protocol": "HTTPS",
                "tls": {"certificateRefs": [{"name": SECRET}]},
            }));
        }
        let operator = home.admin().await?;
        // The header makes a browser reload the page every second, which shows the region that serves it.
        let route = Self::build_route("pay", "/", ("refresh", "1"));
        apply_objects(&operator, &[Self::build_gateway(&listeners), route]).await?;
        let token = join_token(&operator, NAMESPACE, &format!("{GATEWAY}-isthmus")).await?;
        fs::write(&values.token, token)?;
        ingress.process.start()?;
        ingress.process.wait_ready(START_TIMEOUT).await?;
        Ok(ingress)
    }

    /// Replaces the certificate of the HTTPS listener, one file after the other.
    pub fn write_certificate(&self, certificate: &LabCertificate) -> CliResult {
        fs::create_dir_all(&self.secret_dir)?;
        fs::write(self.secret_dir.join("tls.crt"), &certificate.chain)?;
        Ok(fs::write(self.secret_dir.join("tls.key"), &certificate.key)?)
    }

    /// The Gateway `shop/public` with these listeners.
    #[must_use]
    pub fn build_gateway(listeners: &[Value]) -> Value {
        json!({
            "apiVersion": API_VERSION, "kind": "Gateway",
            "metadata": {"name": GATEWAY, "namespace": NAMESPACE},
            "spec": {"gatewayClassName": "isthmus", "listeners": listeners},
        })
    }

    /// An HTTPRoute that sends the paths under `prefix` to `pay.shop`, and sets a response header.
    #[must_use]
    pub fn build_route(name: &str, prefix: &str, (header, value): (&str, &str)) -> Value {
        let modifier = json!({"set": [{"name": header, "value": value}]});
        json!({
            "apiVersion": API_VERSION, "kind": "HTTPRoute",
            "metadata": {"name": name, "namespace": NAMESPACE},
            "spec": {
                "parentRefs": [{"name": GATEWAY}],
                "rules": [{
                    "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
                    "filters": [{"type": "ResponseHeaderModifier", "responseHeaderModifier": modifier}],
                    "backendRefs": [{"name": "pay", "port": 80}],
                }],
            },
        })
    }
}

/// Creates or changes objects in one step.
///
/// # Errors
/// Fails with the registry's reason if it refuses one of them.
pub async fn apply_objects(operator: &RegistryAdminClient, objects: &[Value]) -> CliResult {
    let request = ApplyRequest {
        objects: objects.iter().map(Value::to_string).collect(),
        ..ApplyRequest::default()
    };
    let reply = rpc!(operator.apply(request)).await?;
    let mut findings = reply.outcomes.iter().flat_map(|outcome| &outcome.findings);
    match findings.find(|finding| finding.refused) {
        Some(finding) => Err(CliError::refused(format!("{}: {}", finding.path, finding.text))),
        None => Ok(()),
    }
}
