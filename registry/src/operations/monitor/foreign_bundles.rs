//! Polls the bundle endpoints of foreign trust domains and commits the results. Runs on the leader.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use mesh::{
    identity::{ALPN_NONE, BootstrapTrust, BundleError, ExpectedPeer, TrustBundle, TrustDomain},
    limits,
    model::{REGION_ROOTS_MAX, Timestamp},
    net::{fetch::fetch_document_with_tls, roots::client_config_builder_for},
    ops::format_error_chain,
};
use tracing::{info, warn};

use crate::{
    identity::authority::parse_validity_period,
    node::{context::NodeContext, environment::delayed_interval},
    store::catalog::{BundleEndpoint, CatalogCommand, MANY_ROOTS_LEVEL, TrustDomainRecord},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter than the timeout of the command that adds a trust domain.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls until dropped. The schedule is in the catalog, so a new leader continues it.
pub(crate) async fn poll_foreign_bundles(context: Arc<NodeContext>) {
    let mut tick = delayed_interval(CHECK_INTERVAL);
    loop {
        tick.tick().await;
        if !context.replica.position().is_leader || !context.replica.clock_guard().is_steady() {
            continue;
        }
        let mut polls = Vec::new();
        for record in context.replica.state().foreign_domains() {
            if record.is_due(context.now()) {
                polls.push(Box::pin(poll_endpoint(&context, Arc::clone(record))));
            }
        }
        join_all(polls).await;
    }
}

async fn poll_endpoint(context: &NodeContext, record: Arc<TrustDomainRecord>) {
    let name = record.domain.name();
    let fetched = fetch_bundle(context, name, &record.endpoint, None).await;
    let mut next = record.after_poll(fetched, context.now());
    // Stored roots also expire while the endpoint is down.
    if let Ok(kept) = remove_expired_roots(&next.domain.bundle, context.now()) {
        next.domain.bundle = kept;
    }
    if !next.error.is_empty() {
        warn!(trust_domain = %name, error = ?next.error, "cannot refresh a foreign bundle; keeping the last one");
    }
    if let Err(error) = context.propose(CatalogCommand::PutTrustDomain(next.into())).await {
        warn!(trust_domain = %name, %error, "cannot store a foreign bundle");
        // The poll is still due, so spare the endpoint.
        tokio::time::sleep(FETCH_TIMEOUT).await;
    }
}

/// Fetches the bundle of `name`. An `https_spiffe` server is verified with `bootstrap`, or else with the stored bundle
/// of its own trust domain.
pub(crate) async fn fetch_bundle(
    context: &NodeContext,
    name: &TrustDomain,
    endpoint: &BundleEndpoint,
    bootstrap: Option<TrustBundle>,
) -> Result<TrustBundle, String> {
    let region = &context.config.region;
    let tls = match &endpoint.spiffe_id {
        Some(id) => {
            let domain = id.trust_domain();
            let bundle = bootstrap.or_else(|| find_stored_bundle(context, &domain));
            let bundle = bundle.ok_or_else(|| format!("no bundle of {domain} to verify {id}; add it with --bundle"))?;
            let trust = BootstrapTrust::new(domain, region, bundle.anchors().map(|der| der.to_vec()).collect());
            let trust = trust.map_err(|error| error.to_string())?;
            Some(trust.client_config(&ExpectedPeer::id(id.clone()), ALPN_NONE))
        }
        None if endpoint.web_roots.is_empty() => None,
        None => {
            let roots = endpoint.web_roots.iter().cloned().map(Into::into).collect();
            Some(Arc::new(
                client_config_builder_for(roots, "--ca-file")?.with_no_client_auth(),
            ))
        }
    };
    let document = Box::pin(fetch_document_with_tls(&endpoint.url, FETCH_TIMEOUT, tls)).await;
    let document = document.map_err(|error| error.explain(&endpoint.url, "--ca-file"))?;
    limits::FOREIGN_BUNDLE_SIZE
        .check(document.len())
        .map_err(|error| error.to_string())?;
    let bundle = TrustBundle::parse_json(name.clone(), region.clone(), &String::from_utf8_lossy(&document));
    let bundle = bundle.and_then(|bundle| remove_expired_roots(&bundle, context.now()));
    let bundle = bundle.map_err(|error| format_error_chain(&error))?;
    let (sequence, roots) = (bundle.sequence(), bundle.anchors().len());
    check_root_count(roots, context.replica.state().level())?;
    info!(trust_domain = %name, url = %endpoint.url, sequence, roots, "foreign bundle fetched");
    Ok(bundle)
}

fn check_root_count(roots: usize, level: u32) -> Result<(), String> {
    // A bundle that proxies cannot decode would stop all their updates.
    limits::FOREIGN_ROOTS.check(roots).map_err(|error| error.to_string())?;
    if roots > REGION_ROOTS_MAX && level < MANY_ROOTS_LEVEL {
        return Err(format!(
            "the bundle has {roots} roots; upgrade all registry nodes to use more than {REGION_ROOTS_MAX}"
        ));
    }
    Ok(())
}

/// Path validation ignores an anchor's expiry, and SPIRE publishes expired roots for another day.
fn remove_expired_roots(bundle: &TrustBundle, now: Timestamp) -> Result<TrustBundle, BundleError> {
    let mut roots: Vec<Vec<u8>> = bundle.anchors().map(|der| der.to_vec()).collect();
    roots.retain(|der| parse_validity_period(der).is_some_and(|validity| validity.not_after > now));
    let kept = TrustBundle::new(
        bundle.trust_domain().clone(),
        bundle.region().clone(),
        bundle.sequence(),
        roots,
    )?;
    Ok(kept.with_refresh_hint(bundle.refresh_hint()))
}

fn find_stored_bundle(context: &NodeContext, domain: &TrustDomain) -> Option<TrustBundle> {
    let of_region = context.identity.bundle(domain).map(Arc::unwrap_or_clone);
    of_region.or_else(|| Some(context.replica.state().foreign_domain(domain)?.domain.bundle.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        identity::authority::external::testing::{CompanyCa, DAY, set_validity},
        store::catalog::testing::parse_id,
    };

    #[test]
    fn only_expired_roots_are_removed() {
        let (valid, expired) = (CompanyCa::root(|_| ()), CompanyCa::root(|it| set_validity(it, -2, -1)));
        let [fetched, expected] = [vec![expired.der, valid.der.clone()], vec![valid.der]].map(|roots| {
            let bundle = TrustBundle::new(parse_id("partner.test"), parse_id("eu"), 7, roots);
            bundle.unwrap().with_refresh_hint(DAY)
        });
        assert_eq!(
            remove_expired_roots(&fetched, mesh::runtime::clock::wall()).unwrap(),
            expected
        );
    }

    #[test]
    fn roots_that_the_feature_level_cannot_store_are_a_fetch_error() {
        for (roots, level, is_ok) in [(16, 12, true), (17, 12, false), (256, 13, true), (257, 13, false)] {
            assert_eq!(check_root_count(roots, level).is_ok(), is_ok, "{roots} at {level}");
        }
    }
}
