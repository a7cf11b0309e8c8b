//! The current binary opens what each release stored in `tests/golden/<release>`: a data directory after `kill -9`, a
//! snapshot, saved catalog views, credentials and tokens.

use std::{fs, path::Path, process::Command, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mesh::{
    identity::{JoinToken, TokenKind},
    model::NodeId,
    ops::MetricsRegistry,
    renew::ExpiryForecast,
    runtime::{Shutdown, TaskSupervisor, clock},
};
use registry::{raft::RaftReplica, watch::NoopPublisher};
use serde_json::json;
use tempfile::TempDir;
use tests::{
    TEST_TIMEOUT, eventually, find_isthmus_binary, http,
    upgrade::{
        ARCHIVE, CatalogListing, EXPECTED, ExpectedCatalogListings, LONG_LEASES, OperatorCli, PAY, UpgradeDeployment,
    },
};

/// Defines the tests for each release. Add a line for a new directory in `tests/golden`.
macro_rules! releases {
    ($($module:ident: $release:literal,)*) => {
        const RELEASES: &[&str] = &[$($release),*];

        $(mod $module {
            use super::StoredReleaseData;

            #[tokio::test]
            async fn data_directory_opens_with_all_records() {
                super::check_data_dir_opens(StoredReleaseData::unpack($release)).await;
            }

            #[tokio::test]
            async fn data_directory_has_the_drill_and_the_tokens() {
                StoredReleaseData::unpack($release).expect_drill_and_tokens().await;
            }

            #[tokio::test]
            async fn snapshot_restores_with_all_records() {
                super::check_snapshot_restores(StoredReleaseData::unpack($release)).await;
            }

            #[tokio::test]
            async fn saved_views_open_without_a_registry() {
                super::check_saved_catalog_views(StoredReleaseData::unpack($release)).await;
            }

            #[tokio::test]
            async fn saved_credentials_work_and_the_tenant_stays_limited() {
                super::check_agents_reconnect(StoredReleaseData::unpack($release)).await;
            }
        })*
    };
}

releases! {
    release_0_1_0: "0.1.0",
    release_0_2_0: "0.2.0",
    release_0_3_0_81f53269: "0.3.0-81f53269",
    release_0_4_0: "0.4.0",
}

/// The last row of the guide's table is the release in progress, so a new version or feature level needs a new row.
#[test]
fn previous_release_is_recorded() {
    let guide = include_str!("../../../docs/guides/upgrade.md");
    let table = guide.split("\n## ").find(|it| it.starts_with("Releases")).unwrap();
    let rows = table.lines().filter_map(|line| line.strip_prefix("| "));
    let rows: Vec<Vec<_>> = rows.map(|row| row.split('|').map(str::trim).collect()).collect();
    let [.., previous, current] = &rows[..] else {
        panic!("upgrade.md lists no releases");
    };
    let fix = "add this release to the table in docs/guides/upgrade.md";
    assert_eq!(current[3], registry::catalog::LEVEL.to_string(), "{fix}");
    assert!([previous[0], current[0]].contains(&env!("CARGO_PKG_VERSION")), "{fix}");

    let release = previous[0];
    assert!(
        RELEASES.contains(&release),
        "record {release}; see tests/golden/README.md"
    );
    for file in ["proto.txt", "raft.txt", "records.txt", "surface/proto-shapes.txt"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("golden")
            .join(release)
            .join(file);
        assert!(path.exists(), "{} is missing", path.display());
    }
}

/// A release's data in a temporary directory, with configuration files that name free ports.
struct StoredReleaseData {
    site: UpgradeDeployment,
    expected: ExpectedCatalogListings,
    _dir: TempDir,
}

impl StoredReleaseData {
    fn unpack(release: &str) -> Self {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(release);
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xmzf").arg(golden.join(ARCHIVE)).current_dir(&dir);
        assert!(tar.status().unwrap().success(), "cannot unpack {release}");
        let mut site = UpgradeDeployment::new(dir.path()).unwrap();
        site.add_node("eu-1", LONG_LEASES).unwrap();
        site.add_gateway("eu-gateway").unwrap();
        site.add_proxy(PAY).unwrap();
        Self {
            site,
            expected: serde_json::from_slice(&fs::read(golden.join(EXPECTED)).unwrap()).unwrap(),
            _dir: dir,
        }
    }

    fn operator_cli(&self) -> OperatorCli {
        self.site.operator_cli("eu", &find_isthmus_binary())
    }

    async fn start_daemon(&mut self, name: &str) {
        self.site
            .daemon(name)
            .start_and_wait(&find_isthmus_binary())
            .await
            .unwrap();
    }

    /// Starts the node and compares the records that it lists with the recorded ones. The failover drill expired long
    /// ago: see [`Self::expect_drill_and_tokens`].
    async fn expect_records(&mut self) {
        self.start_daemon("eu-1").await;
        let listing = CatalogListing::from_region(&self.operator_cli()).await.unwrap();
        let listing = listing.with_later_records(&self.operator_cli()).await.unwrap();
        let expected = self.expected.records.clone().exclude_matching(&["drill"]);
        assert!(expected.0.contains_key("tenant acme"), "the recording is complete");
        expected.check_present_in(&listing).unwrap();
        self.expect_short_certificates().await;
    }

    /// Checks the stored failover drill and tokens by opening only the Raft replica, because a running node would
    /// remove them as expired.
    async fn expect_drill_and_tokens(&mut self) {
        let config = fs::read_to_string(&self.site.daemon("eu-1").config).unwrap();
        let settings = registry::Config::parse(&config).unwrap().replica_config(NodeId(1));
        let identity = admin_client::load_credentials(&self.site.dir.join("eu-1/operator")).unwrap();
        let (metrics, tasks) = (MetricsRegistry::default(), TaskSupervisor::new(Shutdown::default()));
        let replica = RaftReplica::open(settings, identity, Arc::new(NoopPublisher), &metrics, &tasks);
        let replica = Box::pin(replica).await.unwrap();
        eventually("the log is applied", async || replica.linearize().await.map(drop)).await;
        let state = replica.state();

        let order = &state.drills().next().expect("the drill is stored").order;
        let (id, region) = (order.id.to_string(), order.region.to_string());
        let drill = json!({"id": id, "region": region, "percent": order.percent, "reason": order.reason});
        assert_eq!(self.expected.records.0[&format!("drill {id}")], drill);
        for kind in [TokenKind::Workload, TokenKind::Peer, TokenKind::Node] {
            let text = fs::read_to_string(self.site.dir.join(format!("{kind}.token"))).unwrap();
            let token = JoinToken::decode(&text, kind).unwrap();
            let record = state.tokens().find(|record| record.digest == token.secret.digest());
            let record = record.unwrap_or_else(|| panic!("the {kind} token is not stored"));
            assert_eq!((record.uses, record.expires_at), (1, token.expires_at), "{kind}");
        }
        drop(replica);
        tasks.shutdown().trigger();
        tasks.join(TEST_TIMEOUT).await.unwrap();
    }

    /// A revoked certificate must not work for longer than it did before the upgrade.
    async fn expect_short_certificates(&self) {
        let load = || ExpiryForecast::load(&self.site.dir.join("eu-1/operator"));
        eventually("the node saves a forecast", async || load().is_some()).await;
        let forecast = load().unwrap();
        assert!(
            forecast.expires_at.since(forecast.seen_at) < Duration::from_secs(3600),
            "{forecast:?}"
        );
    }

    /// Sends bursts through the proxy of `pay` until one is cut to about the tenant's limit of 5 requests per second.
    async fn expect_tenant_limit(&mut self) {
        let proxy = self.site.daemon(PAY.name).address;
        eventually("most of a burst of 40 requests gets 429, but not all", async || {
            let start = clock::now();
            let responses = join_all((0..40).map(|_| http::send_get(proxy, "pay.shop", "/"))).await;
            let statuses: Vec<_> = responses.into_iter().flatten().map(|it| it.status).collect();
            let refused = statuses.iter().filter(|status| **status == 429).count();
            if (20..40).contains(&refused) {
                return Ok(());
            }
            // Give the token bucket time to refill.
            tokio::time::sleep_until(start + Duration::from_secs(1)).await;
            Err(format!("{statuses:?}"))
        })
        .await;
    }
}

async fn check_data_dir_opens(mut recording: StoredReleaseData) {
    recording.expect_records().await;

    // The data directory must also open after the current binary has written to it.
    recording
        .operator_cli()
        .run("tenants set new --namespaces new")
        .await
        .unwrap();
    recording.site.kill_all().await;
    recording.expect_records().await;
    recording.site.kill_all().await;
}

async fn check_snapshot_restores(mut recording: StoredReleaseData) {
    fs::remove_dir_all(recording.site.dir.join("eu-1")).unwrap();
    let restore = "registry snapshot restore eu.snapshot --config eu-1.toml";
    recording.operator_cli().run(restore).await.unwrap();
    recording.expect_drill_and_tokens().await;
    recording.expect_records().await;
    recording.site.kill_all().await;
}

async fn check_saved_catalog_views(mut recording: StoredReleaseData) {
    assert_eq!(recording.expected.views.len(), 2, "a proxy and a gateway");
    for (name, expected) in &recording.expected.views {
        let daemon = recording.site.daemon(name);
        daemon.start(&find_isthmus_binary(), &[]).unwrap();
        eventually(&format!("{name} serves its saved view"), async || {
            expected.check_present_in(&CatalogListing::from_view(&daemon.fetch_catalog_view().await?)?)
        })
        .await;
    }
    recording.expect_tenant_limit().await;
    recording.site.kill_all().await;
}

/// Checks that the gateway and the proxy reconnect with their saved certificates; neither has a join token.
async fn check_agents_reconnect(mut recording: StoredReleaseData) {
    for name in ["eu-1", "eu-gateway", PAY.name] {
        recording.start_daemon(name).await;
    }
    let (operator, gateway) = (recording.operator_cli(), recording.site.daemon("eu-gateway").address);
    eventually("the gateway registers its new address", async || {
        let status = operator.run("status").await;
        status.is_ok_and(|status| status.contains(&gateway.to_string()))
    })
    .await;
    let proxy = recording.site.daemon(PAY.name).address;
    eventually("the proxy registers, and reaches its own service", async || {
        let response = http::send_get(proxy, "pay.shop", "/").await;
        response.is_ok_and(|response| response.status == 200)
    })
    .await;
    recording.expect_tenant_limit().await;
    recording.site.kill_all().await;
}
