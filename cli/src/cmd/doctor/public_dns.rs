//! Checks the public zone from this machine, as a resolver would reach it: the parent's records and each name server.

use std::time::Duration;

use futures_util::future::{join, join_all};
use mesh::{
    dns::{fetch_delegation, probe_name_servers, public::NameServers},
    identity::LocalIdentity,
};
use proto::admin::v1::PublicDnsStatus;

use super::finding::{DoctorCheckFindings, DoctorFinding};
use crate::{cmd::setup::public_dns::fetch_public_zone, connect::RegistryAdminClient, render::abbreviate};

/// Maximum host names in a finding.
const NAMES_MAX: usize = 5;

/// Returns no findings if none of the `nodes` serves a public zone.
pub(super) async fn check_public_zone(
    nodes: &[String],
    identity: &LocalIdentity,
    timeout: Duration,
) -> Vec<DoctorFinding> {
    let asking = nodes.iter().map(|node| async move {
        let client = RegistryAdminClient::dial(std::slice::from_ref(node), identity.clone(), timeout).await;
        fetch_public_zone(&client.ok()?).await.ok()?
    });
    let Some(status) = join_all(asking).await.into_iter().flatten().next() else {
        return Vec::new();
    };
    let servers = status.name_servers.iter().map(|server| {
        let addresses = server.addresses.iter().filter_map(|it| it.parse().ok());
        (server.name.clone(), addresses.collect())
    });
    let (zone, servers): (_, NameServers) = (&status.zone, servers.collect());
    let (delegation, problems) = join(fetch_delegation(zone), probe_name_servers(zone, &servers)).await;

    let mut findings = DoctorCheckFindings::new("public-dns");
    let next = "add exactly the records that `isthmus public-dns` prints";
    match delegation {
        Err(error) => findings.add_unknown(&format!("cannot look up the delegation of {zone}: {error}")),
        Ok((parent, found)) if found.is_empty() => {
            findings.add_fault(
                "zone-not-delegated",
                &format!("{parent} does not delegate {zone}"),
                next,
            );
        }
        Ok((parent, found)) if found != servers => {
            let (found, own) = (format_servers(&found), format_servers(&servers));
            let seen = format!("{parent} delegates {zone} to {found}, not to {own}");
            findings.add_warning("delegation-differs", &seen, next);
        }
        Ok(_) => {}
    }
    for problem in problems {
        let next =
            "check that port 53 of that address leads to public_dns.listen, and compare the regions' [public_dns]";
        findings.add_warning("name-server-failing", &problem, next);
    }
    check_hosts(&status, &mut findings);
    if findings.is_empty() {
        findings.add_ok(&format!(
            "{zone} is delegated, and each name server responds over UDP and TCP"
        ));
    }
    findings.list
}

fn format_servers(servers: &NameServers) -> String {
    let mut words = Vec::new();
    for (name, addresses) in servers {
        words.push(name.clone());
        words.extend(addresses.iter().map(|address| format!("({address})")));
    }
    words.join(" ")
}

fn check_hosts(status: &PublicDnsStatus, findings: &mut DoctorCheckFindings) {
    if status.hosts.is_empty() {
        let seen = format!("no ingress has a public address and a host name in {}", status.zone);
        let next = "set ingress.public_addresses, and list the ingress's service in public_dns.services";
        findings.add_warning("no-public-names", &seen, next);
    }
    let unhealthy = status.hosts.iter().filter(|host| !host.is_healthy);
    let names = abbreviate(unhealthy.map(|it| it.name.clone()), NAMES_MAX, |more| {
        format!("{more} more")
    });
    if !names.is_empty() {
        let seen = format!("no permitted ingress is healthy for {}", names.join(", "));
        let next = "check /healthz of the ingresses, `isthmus exports` in their regions, and the FailoverPolicies";
        findings.add_fault("no-healthy-ingress", &seen, next);
    }
}
