//! Checks that must pass during and after an upgrade. Each returns a summary of what it measured, or an error.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesh::runtime::clock;

use super::{
    CatalogListing, OperatorCli,
    mesh_under_test::{MeshUnderTest, REGIONS},
    operator::get_json_array,
    retry_until_timeout,
};
use crate::http;

/// How long each mix of releases is observed. Nodes and peer regions compare catalog digests every 2 s and report a
/// difference within 5 s.
const OBSERVATION: Duration = Duration::from_secs(6);

impl MeshUnderTest {
    /// Observes the mesh with its current mix of old and new releases, and runs the checks that must pass for every
    /// mix.
    pub(super) async fn check_mixed_releases(&mut self, state: &str) -> Result<()> {
        self.report.print_step(&format!("observe: {state}"));
        let start = clock::now();
        let disconnects = self.count_disconnects().await;
        let records = self.check_records().await;
        tokio::time::sleep_until(start + OBSERVATION).await;
        let limits = self.traffic.check_limits(start, &self.upgraded);
        let connections = self.check_no_reconnects(disconnects).await;
        let divergence = self.check_no_divergence().await;
        let mut checks = vec![
            ("records", records),
            ("tenant limits", limits),
            ("no reconnect loop", connections),
            ("no divergence", divergence),
        ];
        if self.old_has_objects {
            checks.push((
                "old rules apply",
                self.check_route_and_policy("pay.shop", "/admin").await,
            ));
        }
        for (name, result) in checks {
            self.report.record_check(&format!("{state}: {name}"), result);
        }
        self.check_after_step()
    }

    /// Fails if a process has exited, and prints requests that failed since the last step.
    pub(super) fn check_after_step(&mut self) -> Result<()> {
        let (_, failed, examples) = self.traffic.request_totals();
        if failed > self.failures_reported {
            self.report
                .print_step(&format!("  {failed} requests failed so far: {}", examples.join("; ")));
            self.failures_reported = failed;
        }
        self.site.check_alive()
    }

    /// Commits a write in region `eu`, which proves that it has a quorum.
    pub(super) async fn commit_test_write(&mut self) -> Result<()> {
        let (operator, start) = (self.old_release_cli("eu"), clock::now());
        let rate = u32::try_from(self.writes.len())? + 1;
        let written = retry_until_timeout(async || operator.set_tenant("probe", rate).await).await;
        // An exited node explains a lost quorum better than the command's error does.
        self.site.check_alive()?;
        written.context("eu accepts no write")?;
        self.writes.push(start.elapsed());
        Ok(())
    }

    /// Checks that both regions still have all records, using the CLI of the release that the queried node does not
    /// run.
    async fn check_records(&self) -> Result<String> {
        for region in REGIONS {
            let is_old = self.matching_release_cli(region).binary == self.old;
            let operator = self
                .site
                .operator_cli(region, if is_old { &self.new } else { &self.old });
            // Retry only if the listings differ, since an endpoint may be restarting. A failed command is an error.
            let compared = retry_until_timeout(async || match CatalogListing::from_region(&operator).await {
                Ok(listing) => self.records[region].check_present_in(&listing).map(Ok),
                Err(error) => Ok(Err(error)),
            });
            compared.await.flatten().with_context(|| format!("in {region}"))?;
        }
        let count: usize = self.records.values().map(|listing| listing.0.len()).sum();
        Ok(format!("{count} records"))
    }

    /// How often each running gateway and proxy has lost its watch stream and its registration stream.
    async fn count_disconnects(&self) -> Result<Vec<(String, f64)>> {
        let mut counts = Vec::new();
        for daemon in self.site.daemons.values() {
            if daemon.child.is_some() && !daemon.is_registry_node() {
                for metric in ["isthmus_view_stream_ended_total", "isthmus_attach_ended_total"] {
                    counts.push((
                        format!("{metric} of {}", daemon.name),
                        daemon.scrape_metric(metric).await?,
                    ));
                }
            }
        }
        Ok(counts)
    }

    /// Fails on a reconnect loop. A single disconnect is allowed, since it may be a late effect of a node's restart.
    async fn check_no_reconnects(&self, before: Result<Vec<(String, f64)>>) -> Result<String> {
        let (before, after) = (before?, self.count_disconnects().await?);
        let mut looping = Vec::new();
        for ((name, before), (_, after)) in before.iter().zip(&after) {
            if after - before > 1.0 {
                looping.push(format!("{name} grew by {}", after - before));
            }
        }
        ensure!(looping.is_empty(), "{}", looping.join(", "));
        Ok(format!("{} gateways and proxies", after.len() / 2))
    }

    async fn check_no_divergence(&self) -> Result<String> {
        let mut found = self.monitor.take_findings();
        for region in REGIONS {
            let operator = self.new_release_cli(region);
            for node in self.site.nodes(region) {
                let registry = node.address.to_string();
                let status = OperatorCli {
                    registry,
                    ..operator.clone()
                };
                let status = status.run_json("--local status").await?;
                let nodes = get_json_array(&status, "nodes")?
                    .iter()
                    .filter(|it| it["diverged"] != false);
                let peers = get_json_array(&status, "peers")?
                    .iter()
                    .filter(|it| it["divergence"] != "");
                found.extend(nodes.chain(peers).map(|it| format!("status of {}: {it}", node.name)));
            }
            let findings = operator.doctor_findings().await?;
            let findings = findings.iter().filter(|finding| finding["name"] == "divergence");
            found.extend(findings.map(|finding| format!("doctor in {region}: {}", finding["seen"])));
        }
        ensure!(found.is_empty(), "{}", found.join("\n"));
        Ok("metrics, status and doctor".to_owned())
    }

    /// Waits until a request through the proxy `client` gets `status`, and returns the response body.
    pub(super) async fn expect_status(&self, client: &str, service: &str, path: &str, status: u16) -> Result<String> {
        retry_until_timeout(async || self.send_request(client, service, path, status).await).await
    }

    async fn send_request(&self, client: &str, service: &str, path: &str, status: u16) -> Result<String> {
        let response = http::send_get(self.site.daemons[client].address, service, path).await?;
        let body = response.text().trim().to_owned();
        ensure!(
            response.status == status,
            "GET {service}{path} from {client} returned {}, not {status}: {body}",
            response.status
        );
        Ok(body)
    }

    /// Waits until `client` reaches the workload `replica` of a service.
    pub(super) async fn expect_replica(&self, client: &str, service: &str, replica: &str) -> Result<String> {
        retry_until_timeout(async || {
            let body = self.send_request(client, service, "/", 200).await?;
            ensure!(body.ends_with(replica), "{client} reached {body}, not {replica}");
            Ok(format!("{client} reaches {replica}"))
        })
        .await
    }

    /// Checks that clients in both regions get the `/teapot` route of the service `routed`, and the DENY policy for the
    /// path `denied`.
    pub(super) async fn check_route_and_policy(&self, routed: &str, denied: &str) -> Result<String> {
        for client in ["eu-web", "us-web"] {
            self.expect_status(client, routed, "/teapot", 418).await?;
            // Send several requests, so that both replicas get one.
            for _ in 0..6 {
                self.send_request(client, "pay.shop", denied, 403).await?;
            }
        }
        Ok("route and DENY policy".to_owned())
    }

    /// Checks that old proxies either enforce the policy for `denied` or are reported by `doctor`.
    pub(super) async fn check_old_proxy_policy(&self, denied: &str) -> Result<String> {
        if self.old_has_objects {
            self.expect_status("eu-web", "pay.shop", denied, 403).await?;
            return Ok("enforced".to_owned());
        }
        let operator = self.new_release_cli("eu");
        retry_until_timeout(async || {
            let findings = operator.doctor_findings().await?;
            // Ignore the `version-skew` finding, which lists old proxies whether or not a policy selects them.
            let mut others = findings.iter().filter(|finding| finding["name"] != "version-skew");
            let names_both = |text: String| text.contains("eu-pay-1") && text.contains("eu-pay-2");
            let finding = others.find(|finding| names_both(finding["seen"].to_string()));
            let finding = finding.with_context(|| {
                let findings = serde_json::Value::from(findings.clone());
                format!("doctor does not name eu-pay-1 and eu-pay-2: {findings}")
            })?;
            Ok(format!("doctor reports {}", finding["name"]))
        })
        .await
    }

    /// Checks that `doctor` reports nothing in either region, ignoring a slow disk.
    pub(super) async fn check_healthy(&self) -> Result<String> {
        for region in REGIONS {
            let operator = self.new_release_cli(region);
            retry_until_timeout(async || {
                let mut findings = operator.doctor_findings().await?;
                // The test itself exceeds the tenants' limits and runs a drill.
                let is_intended = |seen: &str| seen.contains("rate-limited in") || seen.contains("evacuated in");
                findings.retain(|it| it["name"] != "disk-slow" && !it["seen"].as_str().is_some_and(is_intended));
                ensure!(
                    findings.is_empty(),
                    "in {region}: {}",
                    serde_json::Value::from(findings)
                );
                Ok(())
            })
            .await?;
        }
        Ok(String::new())
    }

    /// Changes a tenant and an export in each region, and waits until the other region lists each change.
    pub(super) async fn check_peer_updates(&self) -> Result<String> {
        let rate = u32::try_from(self.writes.len())? + 1;
        for (from, to, service) in [("eu", "us", "stock.shop"), ("us", "eu", "news.shop")] {
            let (source, target) = (self.matching_release_cli(from), self.matching_release_cli(to));
            let tenant = format!("probe-{from}");
            retry_until_timeout(async || source.set_tenant(&tenant, rate).await).await?;
            retry_until_timeout(async || {
                let tenants = target.run_json("tenants").await?;
                let row = get_json_array(&tenants, "tenants")?
                    .iter()
                    .find(|row| row["tenant"]["id"] == tenant);
                let listed = row.and_then(|row| row["tenant"]["quota"]["requests_per_second"].as_f64());
                ensure!(
                    listed == Some(rate.into()),
                    "{to} lists {tenant} with limit {listed:?}, not {rate}"
                );
                Ok(())
            })
            .await?;
            for (line, ready) in [
                (format!("unexport {service}"), 0),
                (format!("export {service} --to {to}"), 1),
            ] {
                source.run(&line).await?;
                let listed = retry_until_timeout(async || expect_ready_endpoints(&target, service, ready).await).await;
                listed.with_context(|| format!("in {to}, after `{line}` in {from}"))?;
            }
        }
        Ok("tenants and exports, in both directions".to_owned())
    }

    /// Returns the CLI of the release that the region's first node runs.
    pub(super) fn matching_release_cli(&self, region: &str) -> OperatorCli {
        self.site
            .operator_cli(region, &self.site.daemons[&format!("{region}-1")].binary)
    }
}

/// Fails unless the region lists this many ready endpoints of a service.
pub(super) async fn expect_ready_endpoints(operator: &OperatorCli, service: &str, count: u64) -> Result<()> {
    let services = operator.run_json("services").await?;
    let name = service.split('.').next();
    let mut rows = get_json_array(&services, "services")?.iter();
    let row = rows.find(|row| row["service"]["name"].as_str() == name);
    let ready = row.and_then(|row| row["ready"].as_u64()).unwrap_or(0);
    ensure!(ready == count, "{service} has {ready} ready endpoints, not {count}");
    Ok(())
}
