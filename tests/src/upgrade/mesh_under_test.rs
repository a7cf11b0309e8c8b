//! The mesh that is upgraded, as the old release sets it up: the region `eu` with three nodes, and its peer `us` with one.
//! Each has two gateways and two replicas of the service under traffic, so that one can restart without a failed request.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use lab::child::LoggedChild;

use super::{
    CatalogListing, OperatorCli, UpgradeDeployment, UpgradeReport, UpgradeWorkload,
    divergence::DivergenceMonitor,
    operator::{render_deny_policy, render_teapot_route},
    retry_until_timeout,
    traffic::{FlowRateLimitRelation, LIMIT, TrafficFlow, UpgradeTraffic},
};

pub(super) const REGIONS: [&str; 2] = ["eu", "us"];
const GATEWAYS: [&str; 4] = ["eu-gateway-1", "eu-gateway-2", "us-gateway-1", "us-gateway-2"];
const WORKLOADS: [UpgradeWorkload; 15] = [
    UpgradeWorkload::server("eu-pay-1", "pay"),
    UpgradeWorkload::server("eu-pay-2", "pay"),
    UpgradeWorkload::server("eu-stock-1", "stock"),
    UpgradeWorkload::server("eu-batch", "batch"),
    UpgradeWorkload::server("eu-cron", "cron"),
    BLOG,
    UpgradeWorkload::client("eu-web", "web"),
    UpgradeWorkload::client("eu-acme", "acme"),
    UpgradeWorkload::client("eu-bulk", "bulk"),
    UpgradeWorkload::client("eu-globex", "globex"),
    UpgradeWorkload::server("us-ship-1", "ship"),
    UpgradeWorkload::server("us-ship-2", "ship"),
    UpgradeWorkload::server("us-news", "news"),
    UpgradeWorkload::client("us-web", "web"),
    UpgradeWorkload::client("us-initech", "initech"),
];
/// A workload whose service is not named after its service account, so since 0.2.0 it needs explicit permission to
/// serve it.
pub(super) const BLOG: UpgradeWorkload = UpgradeWorkload {
    account: "writer",
    ..UpgradeWorkload::server("eu-blog", "blog")
};
/// A workload that runs the new release from the start.
const EARLY: UpgradeWorkload = UpgradeWorkload::client("eu-early", "early");
/// The workload that replaces `eu-stock-1` after the registry's upgrade, using a join token from the old release.
const REPLACEMENT: UpgradeWorkload = UpgradeWorkload::server("eu-stock-2", "stock");
/// Test tenants with their home region and rate limit. `globex` and `initech` send their traffic from outside their
/// home region.
const TENANTS: [(&str, &str, u32); 5] = [
    ("bulk", "eu", 1_000),
    ("acme", "eu", LIMIT),
    ("early", "eu", LIMIT),
    ("initech", "eu", LIMIT),
    ("globex", "us", LIMIT),
];
const FLOWS: [TrafficFlow; 8] = [
    build_traffic_flow("eu-bulk", "pay.shop", FlowRateLimitRelation::Below),
    build_traffic_flow("eu-web", "pay.shop", FlowRateLimitRelation::Unlimited),
    build_traffic_flow("eu-web", "ship.shop", FlowRateLimitRelation::Unlimited),
    build_traffic_flow("us-web", "pay.shop", FlowRateLimitRelation::Unlimited),
    build_traffic_flow("eu-acme", "pay.shop", FlowRateLimitRelation::Above),
    build_traffic_flow("eu-early", "pay.shop", FlowRateLimitRelation::Above),
    build_traffic_flow("eu-globex", "pay.shop", FlowRateLimitRelation::Above),
    build_traffic_flow("us-initech", "ship.shop", FlowRateLimitRelation::Above),
];
/// Name fragments of the records that the test itself changes.
pub(super) const CHANGING: [&str; 3] = ["probe", "stock", "news"];

const fn build_traffic_flow(client: &'static str, service: &'static str, quota: FlowRateLimitRelation) -> TrafficFlow {
    TrafficFlow { client, service, quota }
}

/// The state of one upgrade test run.
pub(super) struct MeshUnderTest {
    pub(super) old: PathBuf,
    pub(super) new: PathBuf,
    pub(super) site: UpgradeDeployment,
    pub(super) report: UpgradeReport,
    pub(super) traffic: UpgradeTraffic,
    pub(super) monitor: DivergenceMonitor,
    /// What the old release listed before the upgrade, by region.
    pub(super) records: BTreeMap<&'static str, CatalogListing>,
    /// Unused peering tokens that the old release created in region `eu`, keyed by the region that may use them.
    pub(super) peer_tokens: BTreeMap<&'static str, String>,
    pub(super) old_has_objects: bool,
    /// The regions in which all registry nodes are upgraded.
    pub(super) upgraded: Vec<&'static str>,
    /// The duration of each test write that checked for a quorum.
    pub(super) writes: Vec<Duration>,
    /// Number of failed requests that were already printed.
    pub(super) failures_reported: u64,
    /// The CLI process that keeps renewing the failover drill.
    pub(super) drill: Option<LoggedChild>,
}

impl MeshUnderTest {
    pub(super) fn new(old: &Path, new: &Path, dir: &Path) -> Result<Self> {
        Ok(Self {
            old: old.to_owned(),
            new: new.to_owned(),
            site: UpgradeDeployment::new(dir)?,
            report: UpgradeReport::new(),
            traffic: UpgradeTraffic::new(),
            monitor: DivergenceMonitor::default(),
            records: BTreeMap::new(),
            peer_tokens: BTreeMap::new(),
            old_has_objects: false,
            upgraded: Vec::new(),
            writes: Vec::new(),
            failures_reported: 0,
            drill: None,
        })
    }

    pub(super) fn old_release_cli(&self, region: &str) -> OperatorCli {
        self.site.operator_cli(region, &self.old)
    }

    pub(super) fn new_release_cli(&self, region: &str) -> OperatorCli {
        self.site.operator_cli(region, &self.new)
    }

    /// Starts all daemons with the old release, and saves their record listings for later comparison.
    pub(super) async fn set_up(&mut self) -> Result<()> {
        self.report
            .print_step("create the regions eu and us with the old release");
        self.site.create_region("eu", 3, &self.old, "").await?;
        self.site.create_region("us", 1, &self.old, "").await?;
        self.monitor.start(&self.site);
        let (eu, us) = (self.old_release_cli("eu"), self.old_release_cli("us"));
        self.old_has_objects = eu.supports_objects().await?;
        let token = eu.run("peer token --for us").await?;
        us.run(&format!("peer join {token}")).await?;
        for region in ["ap", "sa"] {
            let token = eu.run(&format!("peer token --for {region}")).await?;
            self.peer_tokens.insert(region, token);
        }
        for (name, home, limit) in TENANTS {
            self.old_release_cli(home).set_tenant(name, limit).await?;
        }
        if self.old_has_objects {
            eu.run("accounts set shop/writer --serves blog.shop").await?;
        }
        self.start_gateways_and_proxies().await?;
        self.report.print_step("export services, apply rules, start a drill");
        for (operator, line) in [
            (&eu, "export pay.shop --to all"),
            (&eu, "export stock.shop --to us"),
            (&us, "export ship.shop --to eu"),
            (&us, "export news.shop --to all"),
            (&us, "peer accept eu pay.shop stock.shop"),
        ] {
            retry_until_timeout(async || operator.run(line).await).await?;
        }
        if self.old_has_objects {
            eu.apply(&(render_teapot_route("pay") + &render_deny_policy("admin")))
                .await?;
            us.apply(&render_teapot_route("ship")).await?;
        }
        self.drill = Some(start_drill(&eu, "us").await?);
        for name in ["eu-batch", "eu-cron"] {
            self.site.daemon(name).stop().await?;
        }
        self.start_traffic().await?;
        for region in REGIONS {
            let operator = self.old_release_cli(region);
            let listing = CatalogListing::from_region(&operator).await?;
            self.records.insert(region, listing.exclude_matching(&CHANGING));
            operator
                .run(&format!("registry snapshot save {region}.snapshot"))
                .await?;
        }
        Ok(())
    }

    async fn start_gateways_and_proxies(&mut self) -> Result<()> {
        self.report.print_step("start gateways and proxies");
        let old = &self.old;
        for name in GATEWAYS {
            self.site.add_enrolled_gateway(name, old).await?.start(old, &[])?;
        }
        for workload in WORKLOADS {
            self.site.add_enrolled_proxy(workload, old).await?.start(old, &[])?;
        }
        self.site.add_enrolled_proxy(REPLACEMENT, old).await?;
        self.site.add_enrolled_proxy(EARLY, old).await?;
        self.site.wait_until_ready().await
    }

    async fn start_traffic(&mut self) -> Result<()> {
        self.report
            .print_step("start one proxy of the new release, and the traffic");
        let early = self.site.daemon(EARLY.name).start_and_wait(&self.new).await;
        let early_is_ready = early.is_ok();
        self.report
            .record_check("new proxy starts with an old registry", early.map(|()| String::new()));
        let flows = FLOWS.iter().filter(|flow| early_is_ready || flow.client != EARLY.name);
        for flow in flows.clone() {
            self.expect_status(flow.client, flow.service, "/", 200).await?;
        }
        for flow in flows {
            self.traffic.start(*flow, self.site.daemon(flow.client).address);
        }
        Ok(())
    }
}

/// Starts a failover drill that moves a fifth of the traffic away from `region`, and returns the CLI process that
/// renews it.
pub(super) async fn start_drill(operator: &OperatorCli, region: &str) -> Result<LoggedChild> {
    let mut line = format!("drill evacuate --region {region} --percent 20 --for 30m --force --reason upgrade-test");
    // The test's clients exceed their quotas, for which the default guard would end the drill.
    if operator.supports_command("drill evacuate --no-guards").await? {
        line += " --no-guards";
    }
    let drill = LoggedChild::spawn(operator.build_command(&line), &operator.dir.join("drill.log"))?;
    retry_until_timeout(async || {
        let drills = operator.run("drill list").await?;
        ensure!(
            drills.contains("upgrade-test"),
            "the drill did not start; see drill.log"
        );
        Ok(())
    })
    .await?;
    Ok(drill)
}
