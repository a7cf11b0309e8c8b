//! Runs a real Prometheus (Debian package `prometheus`) that scrapes a test federation and evaluates the shipped
//! alerts.

use std::{collections::BTreeMap, fmt::Write as _, fs, net::SocketAddr, path::Path};

use lab::child::{LoggedChild, die_with_parent};
use serde_json::Value;

use crate::{TEST_TIMEOUT, eventually, http};

/// Scrapes every 500 ms, so that a test of a few seconds has many samples.
const SETTINGS: &str = "global: {scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 1s}\n";

/// One sample of a query result: its labels and its value.
pub type PrometheusSample = (BTreeMap<String, String>, f64);

/// A Prometheus process that is killed on drop.
pub struct PrometheusServer {
    _process: LoggedChild,
    address: SocketAddr,
}

impl PrometheusServer {
    /// Starts Prometheus and waits until it scrapes all `pages`. Each target is labeled with its region as
    /// `mesh_region`.
    pub(crate) async fn start(dir: &Path, address: SocketAddr, pages: &[(&str, SocketAddr)]) -> Self {
        let alerts = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/observability/alerts.yaml");
        let mut settings =
            format!("{SETTINGS}rule_files: [{alerts:?}]\nscrape_configs:\n- job_name: isthmus\n  static_configs:\n");
        for (region, page) in pages {
            writeln!(
                settings,
                "  - {{targets: ['{page}'], labels: {{mesh_region: {region}}}}}"
            )
            .unwrap();
        }
        let file = dir.join("prometheus.yaml");
        fs::write(&file, settings).unwrap();
        let mut command = die_with_parent("prometheus");
        command
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", dir.join("prometheus").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--log.level=warn");
        let mut process = LoggedChild::spawn(command, &file.with_extension("log")).unwrap();
        process.wait_ready(address, "/-/ready", TEST_TIMEOUT).await.unwrap();
        let prometheus = Self {
            _process: process,
            address,
        };
        eventually("Prometheus scrapes every target", async || {
            let up = prometheus.query("up == 1").await?;
            if up.len() == pages.len() {
                Ok(())
            } else {
                Err(format!("{up:?}"))
            }
        })
        .await;
        prometheus
    }

    /// Calls the HTTP API and returns the `data` field.
    ///
    /// # Errors
    /// Returns the response body if the call did not succeed.
    pub async fn api_get(&self, path: &str) -> Result<Value, String> {
        let page = http::fetch_admin_page(self.address, &format!("/api/v1/{path}")).await;
        let (_, text) = page.map_err(|error| format!("{error:#}"))?;
        let mut response: Value = serde_json::from_str(&text).map_err(|_| text.clone())?;
        if response["status"] == "success" {
            Ok(response["data"].take())
        } else {
            Err(text)
        }
    }

    /// Runs an instant query.
    ///
    /// # Errors
    /// Returns Prometheus's error.
    pub async fn query(&self, query: &str) -> Result<Vec<PrometheusSample>, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response = self.api_get(&format!("query?query={encoded}")).await?;
        let samples = response["result"].as_array().into_iter().flatten();
        let read = samples.map(|sample| {
            let labels = serde_json::from_value(sample["metric"].clone()).unwrap();
            (labels, sample["value"][1].as_str().unwrap().parse().unwrap())
        });
        Ok(read.collect())
    }
}
