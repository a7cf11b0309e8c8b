//! The steps of the upgrade test, in the order of `docs/guides/upgrade.md`: registry nodes, gateways, proxies, and then
//! the peer region.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use super::{
    CatalogListing, UpgradeDeployment, UpgradeReport,
    checks::expect_ready_endpoints,
    mesh_under_test::{MeshUnderTest, REGIONS},
    operator::{render_deny_policy, render_teapot_route},
    retry_until_timeout,
    site::parse_region_prefix,
};

/// Maximum leader restarts to make a given node the leader. A stopping leader hands over to the first node with the
/// whole log, so two usually reach `eu-1` or `eu-2`.
const LEADER_RESTARTS_MAX: usize = 8;

/// Upgrades a mesh under traffic from the binary `old` to `new`, with all files in `dir`. No process outlives the call.
///
/// # Errors
/// Fails if the directory or the ports are unavailable. Other problems appear as failed checks in the report.
pub async fn run_upgrade_test(old: &Path, new: &Path, dir: &Path) -> Result<UpgradeReport> {
    let mut mesh = MeshUnderTest::new(old, new, dir)?;
    let completed = Box::pin(mesh.upgrade()).await.map(|()| {
        let slowest = mesh.writes.iter().max().copied().unwrap_or_default();
        let (count, seconds) = (mesh.writes.len(), slowest.as_secs_f64());
        format!("{count} writes, also while each node was down; the slowest took {seconds:.1} s")
    });
    mesh.report
        .record_check("all steps ran, with a quorum throughout", completed);
    let requests = mesh.check_no_failed_requests().await;
    mesh.report.record_check("no failed requests", requests);
    mesh.monitor.stop.trigger();
    mesh.drill = None;
    // Stop all daemons first, because a restored node would find them and go on standby.
    mesh.site.kill_all().await;
    for region in REGIONS {
        mesh.report.print_step(&format!("restore the old snapshot of {region}"));
        let restored = mesh.check_restore(region).await;
        mesh.report
            .record_check(&format!("old snapshot of {region} restores"), restored);
    }
    Ok(mesh.report)
}

impl MeshUnderTest {
    async fn upgrade(&mut self) -> Result<()> {
        Box::pin(self.set_up()).await?;
        Box::pin(self.check_mixed_releases("old registry")).await?;
        Box::pin(self.upgrade_registry()).await?;
        self.upgraded.push("eu");
        Box::pin(self.exercise_upgraded_registry()).await?;
        Box::pin(self.upgrade_gateways_and_proxies("eu")).await?;
        Box::pin(self.check_federated_mesh("new region, old peer")).await?;
        self.replace_binary("us-1").await?;
        self.upgraded.push("us");
        Box::pin(self.check_federated_mesh("new peer registry")).await?;
        Box::pin(self.upgrade_gateways_and_proxies("us")).await?;
        Box::pin(self.check_mixed_releases("all upgraded")).await?;
        let rules = self.check_route_and_policy("stock.shop", "/secret").await;
        self.report
            .record_check("rules applied during the upgrade take effect", rules);
        let healthy = self.check_healthy().await;
        self.report.record_check("doctor reports no problems", healthy);
        let joined = self.join_peer("sa", &self.new.clone()).await;
        self.report
            .record_check("old peer token works for a new region", joined);
        self.check_after_step()
    }

    /// Upgrades the registry nodes of `eu`. While releases are mixed, a node of each release is made leader in turn.
    async fn upgrade_registry(&mut self) -> Result<()> {
        self.make_leader("eu-1").await?;
        self.replace_binary("eu-2").await?;
        self.make_leader("eu-2").await?;
        let joined = self.join_peer("ap", &self.old.clone()).await;
        self.report.record_check("old region joins under a new leader", joined);
        self.check_federated_mesh("new leader, old followers").await?;
        self.replace_binary("eu-3").await?;
        self.make_leader("eu-1").await?;
        let removed = self.old_release_cli("eu").run("peer remove ap").await;
        self.report
            .record_check("peer is removed under an old leader", removed.map(|_| String::new()));
        self.site.daemon("ap-1").kill().await;
        self.check_federated_mesh("old leader, new followers").await?;
        self.replace_binary("eu-1").await
    }

    /// Uses features of the upgraded registry while all gateways, proxies and the peer region still run the old
    /// release.
    async fn exercise_upgraded_registry(&mut self) -> Result<()> {
        self.report.print_step("apply objects, and replace a workload");
        let (eu, objects) = (
            self.new_release_cli("eu"),
            render_teapot_route("stock") + &render_deny_policy("secret"),
        );
        for client in ["eu-web", "us-web"] {
            self.expect_replica(client, "stock.shop", "eu-stock-1").await?;
        }
        // The region accepts new kinds of records once the leader knows that all nodes are upgraded.
        let applied = retry_until_timeout(async || eu.apply(&objects).await).await;
        let is_applied = applied.is_ok();
        self.report
            .record_check("objects are accepted", applied.map(|()| String::new()));
        let started = self.site.daemon("eu-stock-2").start_and_wait(&self.new).await;
        self.report
            .record_check("old join token works", started.map(|()| String::new()));
        self.site.daemon("eu-stock-1").stop().await?;
        for (name, client) in [
            ("old proxy gets updates", "eu-web"),
            ("old peer gets updates", "us-web"),
        ] {
            let reached = self.expect_replica(client, "stock.shop", "eu-stock-2").await;
            self.report.record_check(name, reached);
        }
        if is_applied {
            let policy = self.check_old_proxy_policy("/secret").await;
            self.report
                .record_check("old proxies enforce a policy or are reported", policy);
        }
        self.report
            .print_step("start the workloads that were stopped before the upgrade");
        for (release, name, service, binary) in [
            ("new", "eu-batch", "batch.shop", self.new.clone()),
            ("old", "eu-cron", "cron.shop", self.old.clone()),
        ] {
            let mut reached = self
                .site
                .daemon(name)
                .start_and_wait(&binary)
                .await
                .map(|()| String::new());
            if reached.is_ok() {
                reached = self.expect_replica("eu-web", service, name).await;
            }
            if reached.is_err() {
                self.site.daemon(name).kill().await;
            }
            let check = format!("stopped workload needs no new token, {release} proxy");
            self.report.record_check(&check, reached);
        }
        self.check_federated_mesh("new registry, old proxies").await
    }

    async fn upgrade_gateways_and_proxies(&mut self, region: &str) -> Result<()> {
        for subcommand in ["gateway", "proxy"] {
            let running = self.site.daemons.values().filter(|daemon| daemon.child.is_some());
            let names: Vec<_> = running
                .filter(|daemon| daemon.subcommand == subcommand && parse_region_prefix(&daemon.name) == region)
                .map(|daemon| daemon.name.clone())
                .filter(|name| !["eu-early", "eu-batch", "eu-stock-2"].contains(&name.as_str()))
                .collect();
            for name in names {
                self.replace_binary(&name).await?;
            }
        }
        Ok(())
    }

    async fn check_federated_mesh(&mut self, state: &str) -> Result<()> {
        self.report.print_step("change tenants and exports in both regions");
        let updates = self.check_peer_updates().await;
        self.report.record_check(&format!("{state}: peer updates"), updates);
        self.check_mixed_releases(state).await
    }

    async fn replace_binary(&mut self, name: &str) -> Result<()> {
        self.report.print_step(&format!("upgrade {name}"));
        self.restart_daemon(name, &self.new.clone()).await
    }

    /// Restarts one daemon. A client's traffic pauses while its own proxy is down, as when its workload is redeployed.
    async fn restart_daemon(&mut self, name: &str, binary: &Path) -> Result<()> {
        let flows = self.traffic.stop(Some(name)).await;
        self.site.daemon(name).stop().await?;
        if self.site.daemon(name).is_registry_node() {
            self.commit_test_write().await?;
        }
        self.site.daemon(name).start_and_wait(binary).await?;
        for flow in flows {
            self.traffic.start(flow, self.site.daemon(name).address);
        }
        self.commit_test_write().await?;
        self.check_after_step()
    }

    /// Restarts the current leader, without changing its binary, until the node `name` is the leader.
    async fn make_leader(&mut self, name: &str) -> Result<()> {
        for _ in 0..LEADER_RESTARTS_MAX {
            let leader = retry_until_timeout(async || self.find_leader().await).await?;
            if leader == name {
                return Ok(());
            }
            self.report
                .print_step(&format!("restart the leader {leader}, so that {name} leads"));
            let binary = self.site.daemon(&leader).binary.clone();
            self.restart_daemon(&leader, &binary).await?;
        }
        bail!("{name} did not become the leader in {LEADER_RESTARTS_MAX} elections")
    }

    async fn find_leader(&self) -> Result<String> {
        let mut leaders = Vec::new();
        for node in self.site.nodes("eu") {
            if node.scrape_metric("isthmus_raft_is_leader").await? > 0.0 {
                leaders.push(node.name.clone());
            }
        }
        ensure!(leaders.len() == 1, "eu has the leaders {leaders:?}");
        Ok(leaders.remove(0))
    }

    /// Creates a region that joins `eu` with a token from before the upgrade, and waits until it imports `pay.shop`.
    async fn join_peer(&mut self, region: &str, binary: &Path) -> Result<String> {
        self.report.print_step(&format!("join the region {region}"));
        self.site.create_region(region, 1, binary, "").await?;
        let operator = self.site.operator_cli(region, binary);
        operator.run(&format!("peer join {}", self.peer_tokens[region])).await?;
        retry_until_timeout(async || expect_ready_endpoints(&operator, "pay.shop", 2).await).await?;
        Ok(format!("{region} imports pay.shop"))
    }

    async fn check_no_failed_requests(&self) -> Result<String> {
        self.traffic.stop(None).await;
        let (requests, failed, examples) = self.traffic.request_totals();
        let text = format!("{failed} of {requests} failed");
        ensure!(requests > 0 && failed == 0, "{text}\n{}", examples.join("\n"));
        Ok(text)
    }

    async fn check_restore(&self, region: &str) -> Result<String> {
        let records = self.records.get(region).context("no snapshot was saved")?;
        // A failover drill ends 10 s after its last renewal.
        let records = records.clone().exclude_matching(&["drill"]);
        let mut site = UpgradeDeployment::new(&self.site.dir.join(format!("restored-{region}")))?;
        let node = format!("{region}-1");
        site.add_node(&node, super::LONG_LEASES)?;
        let operator = site.operator_cli(region, &self.new);
        let restore = format!("registry snapshot restore ../{region}.snapshot --config {node}.toml");
        operator.run(&restore).await?;
        site.daemon(&node).start_and_wait(&self.new).await?;
        let listing = CatalogListing::from_region(&operator).await;
        site.kill_all().await;
        records.check_present_in(&listing?)?;
        Ok(format!("{} records", records.0.len()))
    }
}
