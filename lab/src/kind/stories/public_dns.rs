//! The story `dns`: a user outside the mesh looks up a name in the public zone, and calls the ingress that it returns.

use std::net::IpAddr;

use admin_client::failure::CliResult;

use crate::kind::{
    cluster::KindCluster, command::retry, manifest::include_manifest, namespace::POD_TIMEOUT, story::StoryRun,
};

const GATEWAY: &str = include_manifest!("dns/gateway.yaml");
const USER: &str = include_manifest!("dns/user.yaml");
const SERVICE: &str = "users-isthmus-dns.shop";
/// The host name and the node port in `GATEWAY`.
const HOST: &str = "shop.lab.test";
const PORT: u16 = 30053;

pub(super) fn lead_user_to_healthy_region(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here(), story.there());
    if !(here.has_gateway_api()? && there.has_gateway_api()? && here.has_ingress()?) {
        story.skip("needs the ingress and the Gateway API's CRDs; run isthmus kind up --gateway-api FILE");
        return Ok(());
    }
    let (near, far) = (publish_ingress(story, here)?, publish_ingress(story, there)?);
    let namespace = story.create_namespace("lab-dns", USER)?;
    namespace.wait_for_pods(&["user"])?;
    let server = here
        .system()
        .read_address("service/isthmus-public-dns", ".spec.clusterIP")?;
    let expect_entry = |address: IpAddr, what: String| -> CliResult {
        let record = if address.is_ipv4() { "A" } else { "AAAA" };
        for transport in ["+notcp", "+tcp"] {
            let script = format!(
                "address=$(dig +short {transport} @{server} {HOST} {record}) && \
                 curl -sSf -o /dev/null --resolve \"{HOST}:{PORT}:$address\" http://{HOST}:{PORT}/ && echo \"[$address]\""
            );
            namespace.wait_for_output("user", &script, &format!("[{address}]"))?;
        }
        story.verdict(true, &what);
        Ok(())
    };
    expect_entry(
        near,
        format!("the name server of {here} leads users to its own ingress"),
    )?;

    // Forced: pay-pods has no replica in another region to fail over to.
    here.isthmus(&format!("evacuate {here} --force")).run()?;
    let moved = expect_entry(far, format!("{here} is evacuated, and users enter in {there}"));
    here.isthmus(&format!("evacuate {here} --undo")).run()?;
    moved?;
    expect_entry(near, format!("the evacuation ends, and users return to {here}"))?;

    here.shop()
        .kubectl("delete gateways.gateway.networking.k8s.io/users")
        .run()?;
    expect_entry(far, format!("{here} loses its ingress, and users enter in {there}"))
}

/// Serves the zone and runs an ingress until the story ends. Returns its public address, which is that of a node.
fn publish_ingress(story: &StoryRun<'_>, cluster: &KindCluster) -> CliResult<IpAddr> {
    let (system, usual) = (cluster.system(), cluster.read_settings()?);
    let address = system.read_address(&format!("node/{}", cluster.node()), ".status.addresses[0].address")?;
    let settings = usual
        .with_value("publicDns.zone=lab.test")
        // No resolver follows a delegation here.
        .with_value(r#"publicDns.nameServers=["ns.lab.test=127.0.0.1"]"#)
        .with_value(&format!(r#"publicDns.services=["{SERVICE}"]"#))
        .with_value("publicDns.service.type=ClusterIP")
        .with_value(&format!(r#"ingress.config={{"public_addresses": ["{address}"]}}"#));
    // `kubectl apply` does not delete what the manifests no longer have.
    story.defer_command(system.kubectl("delete service isthmus-public-dns --ignore-not-found"));
    let restored = cluster.clone();
    story.defer(move || restored.reinstall(&usual));
    cluster.reinstall(&settings)?;

    story.apply(cluster, GATEWAY)?;
    retry(POD_TIMEOUT, || {
        cluster.shop().wait_for_rollout("deployment/users-isthmus")?;
        cluster.isthmus(&format!("export {SERVICE} --to all")).run()
    })?;
    story.defer_command(cluster.isthmus("unexport").arg(SERVICE));
    Ok(address)
}
