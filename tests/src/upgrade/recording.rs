//! Records what a release stores, for `tests/golden/<release>`: a registry node's data directory after `kill -9`, a snapshot, the
//! data directories of a proxy and a gateway, and tokens. See `tests/golden/README.md`.

mod later_records;

use std::{collections::BTreeMap, fs, net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use lab::child::LoggedChild;
use mesh::identity::Svid;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::{
    CatalogListing, UpgradeDeployment, UpgradeWorkload,
    checks::expect_ready_endpoints,
    mesh_under_test::{BLOG, start_drill},
    operator::{render_deny_policy, render_teapot_route},
    retry_until_timeout,
    traffic::{FlowRateLimitRelation, LIMIT, TrafficFlow, UpgradeTraffic},
};

/// File name of the archive of stored data in `tests/golden/<release>`.
pub const ARCHIVE: &str = "data.tar.gz";
/// The name of the file with [`ExpectedCatalogListings`].
pub const EXPECTED: &str = "expected.json";
/// Registry settings with leases so long that stored endpoints outlast a test, although their proxies are gone.
pub const LONG_LEASES: &str = "[lease]\nttl = '10m'\n";
/// The workload whose data directory is recorded. The tenant `shop` limits it to 5 requests per second.
pub const PAY: UpgradeWorkload = UpgradeWorkload::server("eu-pay", "pay");

/// The address of the recorded daemons. A daemon that opens the recorded data connects to it, so no other test listens
/// on it.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 25, 1);
const AUTHORITY: &str = "authority.pem";
const AUTHORITY_KEY: &str = "authority-key.pem";
/// Time for quota reports to cross regions, and for the registry, gateways and proxies to save their state to disk.
const SETTLE: Duration = Duration::from_secs(4);
const AGENTS: [&str; 2] = [PAY.name, "eu-gateway"];

/// The catalog records that the recorded release listed just before it was killed.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExpectedCatalogListings {
    /// The catalog records expected in the data directory `eu-1` and in `eu.snapshot`.
    pub records: CatalogListing,
    /// The catalog view that each proxy and gateway saved, by the name of its data directory.
    pub views: BTreeMap<String, CatalogListing>,
}

/// Runs `binary` in the directory `dir`, and writes the archive and the expected listings to `output`.
///
/// # Errors
/// Fails if a step fails, or if the release cannot open its own recording.
pub async fn record_release_data(binary: &Path, dir: &Path, output: &Path) -> Result<()> {
    let mut site = UpgradeDeployment::new(dir)?;
    site.ip = ADDRESS.into();
    let authority = create_long_lived_ca(&site.dir)?;
    let traffic = Box::pin(populate_database(&mut site, binary)).await?;
    tokio::time::sleep(SETTLE).await;

    // The database lags the Raft log by up to a second. Keep a copy from now to make that lag certain: all later
    // changes are only in the log.
    site.daemon("eu-1").signal(Signal::STOP)?;
    run_command_line(&site.dir, "cp -a eu-1/raft/db earlier-db").await?;
    site.daemon("eu-1").signal(Signal::CONT)?;
    let _drill = Box::pin(write_log_entries(&mut site, binary)).await?;
    tokio::time::sleep(SETTLE).await;

    let eu = site.operator_cli("eu", binary);
    let mut expected = ExpectedCatalogListings {
        records: CatalogListing::from_region(&eu).await?.with_later_records(&eu).await?,
        views: BTreeMap::new(),
    };
    for name in AGENTS {
        let view = CatalogListing::from_view(&site.daemon(name).fetch_catalog_view().await?)?;
        expected.views.insert(name.to_owned(), view);
    }
    eu.run("registry snapshot save eu.snapshot").await?;
    site.daemon("eu-1").kill().await;
    traffic.stop(None).await;
    for name in AGENTS {
        site.daemon(name).stop().await?;
    }
    site.kill_all().await;
    fs::remove_dir_all(site.dir.join("eu-1/raft/db"))?;
    fs::rename(site.dir.join("earlier-db"), site.dir.join("eu-1/raft/db"))?;
    for credentials in [
        "eu-1/identity",
        "eu-1/operator",
        "eu-pay/identity",
        "eu-gateway/identity",
    ] {
        extend_certificate_validity(&site.dir.join(credentials), &authority)?;
    }
    let files = "eu-1 eu-pay eu-gateway eu.snapshot workload.token peer.token node.token";
    run_command_line(&site.dir, &format!("tar --owner=0 --group=0 -czf {ARCHIVE} {files}")).await?;

    site.daemon("eu-1").start_and_wait(binary).await?;
    let reopened = CatalogListing::from_region(&eu).await?.with_later_records(&eu).await?;
    site.kill_all().await;
    let complete = expected
        .records
        .clone()
        .exclude_matching(&["drill"])
        .check_present_in(&reopened);
    complete.context("the release does not list all records of its own recording")?;
    fs::create_dir_all(output)?;
    fs::copy(site.dir.join(ARCHIVE), output.join(ARCHIVE))?;
    Ok(fs::write(
        output.join(EXPECTED),
        serde_json::to_string_pretty(&expected)? + "\n",
    )?)
}

/// Creates the records that must be in the recorded database, and starts traffic above two tenants' limits.
async fn populate_database(site: &mut UpgradeDeployment, binary: &Path) -> Result<UpgradeTraffic> {
    let (certificate, key) = (site.dir.join(AUTHORITY), site.dir.join(AUTHORITY_KEY));
    let settings =
        format!("{LONG_LEASES}[authority]\ncertificate = {certificate:?}\nkey = {key:?}\nroot = {certificate:?}\n");
    site.create_region("eu", 1, binary, &settings).await?;
    site.create_region("us", 1, binary, "").await?;
    let (eu, us) = (site.operator_cli("eu", binary), site.operator_cli("us", binary));
    us.run(&format!("peer join {}", eu.run("peer token").await?)).await?;
    eu.set_tenant("shop", LIMIT).await?;
    us.set_tenant("globex", LIMIT).await?;
    let has_objects = eu.supports_objects().await?;
    if has_objects {
        eu.run("accounts set shop/writer --serves blog.shop").await?;
    }
    for name in ["eu-gateway", "us-gateway"] {
        site.add_enrolled_gateway(name, binary).await?.start(binary, &[])?;
    }
    let globex = UpgradeWorkload::client("eu-globex", "globex");
    for workload in [PAY, BLOG, globex, UpgradeWorkload::server("us-ship", "ship")] {
        site.add_enrolled_proxy(workload, binary).await?.start(binary, &[])?;
    }
    site.wait_until_ready().await?;
    retry_until_timeout(async || eu.run("export pay.shop --to us").await).await?;
    retry_until_timeout(async || us.run("export ship.shop --to all").await).await?;
    retry_until_timeout(async || expect_ready_endpoints(&eu, "ship.shop", 1).await).await?;
    if has_objects {
        eu.apply(&render_teapot_route("pay")).await?;
    }
    let token = eu.run("token --namespace shop --service-account pay").await?;
    fs::write(site.dir.join("workload.token"), token)?;
    Box::pin(later_records::create_first_half(site, binary)).await?;
    let mut traffic = UpgradeTraffic::new();
    for client in [PAY.name, globex.name] {
        let flow = TrafficFlow {
            client,
            service: "pay.shop",
            quota: FlowRateLimitRelation::Above,
        };
        traffic.start(flow, site.daemon(client).address);
    }
    Ok(traffic)
}

/// Creates the records that must be only in the Raft log, and returns the CLI process of a failover drill.
async fn write_log_entries(site: &mut UpgradeDeployment, binary: &Path) -> Result<LoggedChild> {
    let (eu, us) = (site.operator_cli("eu", binary), site.operator_cli("us", binary));
    eu.run("tenants set acme --namespaces acme,labs --requests-per-second 100 --burst 150 --services 7 --endpoints 70")
        .await?;
    us.set_tenant("initech", 40).await?;
    eu.run("export blog.shop --to all").await?;
    eu.run("peer accept us ship.shop news.shop").await?;
    for workload in [
        UpgradeWorkload::server("us-news", "news"),
        UpgradeWorkload::server("eu-stock", "stock"),
    ] {
        site.add_enrolled_proxy(workload, binary)
            .await?
            .start_and_wait(binary)
            .await?;
    }
    retry_until_timeout(async || us.run("export news.shop --to eu").await).await?;
    retry_until_timeout(async || expect_ready_endpoints(&eu, "news.shop", 1).await).await?;
    if eu.supports_objects().await? {
        eu.apply(&render_deny_policy("admin")).await?;
        us.apply(&render_teapot_route("ship")).await?;
        eu.run("accounts set shop/stock --weight-max 300").await?;
        eu.run("endpoints maintenance eu-stock").await?;
    }
    later_records::create_second_half(&eu).await?;
    fs::write(site.dir.join("peer.token"), eu.run("peer token --for ap").await?)?;
    fs::write(site.dir.join("node.token"), eu.run("registry node-token").await?)?;
    start_drill(&eu, "us").await
}

/// Writes a certificate authority for `eu`. Like all certificates of `rcgen` by default, it is valid from 1975 to 4096.
fn create_long_lived_ca(dir: &Path) -> Result<Issuer<'static, KeyPair>> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, "isthmus test data");
    params.subject_alt_names = vec![SanType::URI("spiffe://eu".try_into()?)];
    let key = KeyPair::generate()?;
    fs::write(dir.join(AUTHORITY), params.self_signed(&key)?.pem())?;
    fs::write(dir.join(AUTHORITY_KEY), key.serialize_pem())?;
    Ok(Issuer::new(params, key))
}

/// Signs a saved certificate again, with the same key and names but the CA's long validity, because releases issue
/// certificates for at most 30 days.
fn extend_certificate_validity(dir: &Path, authority: &Issuer<'static, KeyPair>) -> Result<()> {
    let svid = Svid::load(dir)?.with_context(|| format!("no certificate in {}", dir.display()))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = vec![SanType::URI(svid.id().as_str().try_into()?)];
    if let Some(name) = svid.name() {
        params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&KeyPair::try_from(svid.key_pkcs8())?, authority)?;
    Ok(fs::write(dir.join("svid.pem"), certificate.pem())?)
}

async fn run_command_line(dir: &Path, line: &str) -> Result<()> {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let mut command = Command::new(program);
    let status = command.args(arguments.split(' ')).current_dir(dir).status().await?;
    ensure!(status.success(), "`{line}` failed ({status})");
    Ok(())
}
