//! Creates the kinds of records that are newer than 0.3.0, if the recorded release has them.

use std::path::Path;

use anyhow::Result;

use crate::upgrade::{OperatorCli, UpgradeDeployment, retry_until_timeout};

/// Creates the records for the database.
pub(super) async fn create_first_half(site: &mut UpgradeDeployment, binary: &Path) -> Result<()> {
    let (eu, us) = (site.operator_cli("eu", binary), site.operator_cli("us", binary));
    if !eu.supports_command("revoke").await? {
        return Ok(());
    }

    // A region that is not a peer serves as the foreign trust domain.
    let [bundle] = site.allocate_addresses()?;
    site.create_region("partner", 1, binary, &format!("bundle = '{bundle}'\n"))
        .await?;
    let trust = format!(
        "trust-domains add partner --url https://{bundle} --profile https_spiffe --may-call pay.shop \
         --endpoint-id spiffe://partner/ns/isthmus-system/sa/registry --bundle partner-1/operator/bundle.pem"
    );
    retry_until_timeout(async || eu.run(&trust).await).await?;

    eu.apply(include_str!("objects.yaml")).await?;
    if eu.supports_command("login").await? {
        eu.apply(include_str!("oidc.yaml")).await?;
    }

    eu.run("operators add alice --role administer").await?;
    eu.run("--credentials alice operators add bob --role read --tenant shop")
        .await?;
    eu.run("revoke workload eu-lost --force --reason stolen").await?;
    eu.run("revoke workload eu-found --force").await?;
    us.run("revoke account shop/legacy --force").await?;

    eu.run("drill fault blog.shop --errors 10 --for 1s --force --detach --reason finished")
        .await?;
    retry_until_timeout(async || {
        let history = eu.run_json("drill history").await?;
        anyhow::ensure!(
            history["runs"][0]["ended_at_ms"].as_i64() > Some(0),
            "the drill has not ended"
        );
        Ok(())
    })
    .await
}

/// Creates the records that are only in the Raft log.
pub(super) async fn create_second_half(eu: &OperatorCli) -> Result<()> {
    if !eu.supports_command("revoke").await? {
        return Ok(());
    }

    eu.run("revoke operator alice --reason left").await?;
    eu.run("revoke workload eu-found --undo").await?;
    eu.run("peer same-mesh us").await?;
    eu.run("ca request").await?;
    if eu.supports_command("login").await? {
        eu.run("delete oidcbinding retired").await?;
    }
    Ok(())
}
