//! Renews the node's own certificate and, on the node that created the region, the operator's credentials. Every node
//! can issue certificates, so it does this locally, even after its own has expired.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{LocalIdentity, Svid, TrustDomain, system},
    model::{RegionId, Timestamp},
    renew::{ExpiryForecast, renewal_time},
    runtime::clock,
};
use tracing::{info, warn};

use super::{
    RegistryNodeError,
    disk::{MemberRecord, NodeDataDir, NodeMetadata},
    init::{issue_node_svid, write_operator_credentials},
};
use crate::{
    config::Config,
    identity::authority::{IssuingCa, OPERATOR_LIFETIME, attest, external::chain_validity},
    node::{context::NodeContext, environment::delayed_interval},
    store::catalog::{AuthorityRecord, CatalogState, RotationStage},
};

/// Interval between renewal checks. The shortest certificate lifetime is one minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter, because a damaged node can only be replaced by members that it has saved.
const MEMBER_INTERVAL: Duration = Duration::from_millis(500);

/// Renews this node's certificate if that is due. A full disk or a wrong clock is only logged, because both can end.
pub(crate) fn renew_node_svid(config: &Config, identity: &LocalIdentity, state: &CatalogState) {
    let svid = match renew_svid_if_due(config, identity, state) {
        Ok(Some(svid)) => svid,
        Ok(None) => return,
        Err(error) => return warn!(%error, "this node's certificate not renewed; retrying"),
    };

    let until = svid.not_after();
    if let Err(error) = svid.save(&NodeDataDir::new(&config.data_dir).identity_dir()) {
        warn!(%error, "this node's certificate not saved; the next start issues a new one");
    }
    match identity.replace_svid(svid) {
        Ok(()) => info!(until = until.0, "this node's certificate renewed"),
        Err(error) => warn!(%error, "this node's certificate not renewed; retrying"),
    }
}

/// How far the forecast among the operator's credentials may lag.
const FORECAST_LAG_MAX_MS: u64 = 300_000;

/// Issues a new certificate for this node if renewal is due. `None` if it is not, or there is no CA yet.
fn renew_svid_if_due(
    config: &Config,
    identity: &LocalIdentity,
    state: &CatalogState,
) -> Result<Option<Svid>, RegistryNodeError> {
    let (now, svid) = (clock::wall(), identity.svid());
    let known = state.authority().zip(state.own_bundle());
    let Some((record, bundle)) = known.filter(|(record, _)| is_renewal_due(&svid, renewal_time(&svid), record, now))
    else {
        return Ok(None);
    };
    let authority = IssuingCa::from_record(record, &config.trust_domain)?.anchored_in(bundle);
    Ok(Some(issue_node_svid(&authority, config.certificates.lifetime, now)?))
}

/// Renewal is due at `due`, or once the issuing certificate has changed, because the old one may be
/// withdrawn.
fn is_renewal_due(svid: &Svid, due: Timestamp, record: &AuthorityRecord, now: Timestamp) -> bool {
    // A certificate issued directly by an operator-supplied root has no issuer in its chain.
    let has_old_issuer = record.chain.first().is_some_and(|current| match svid.chain().get(1) {
        Some(issuer) => issuer.as_ref() != current.as_slice(),
        None => x509_parser::parse_x509_certificate(current).is_ok_and(|(_, it)| it.subject() != it.issuer()),
    });
    // A clock that is behind the issuing certificate would replace a good certificate by an invalid one.
    let can_issue = chain_validity(record).is_none_or(|it| it.not_before <= now);
    can_issue && (due <= now || svid.is_from_future(now) || has_old_issuer)
}

/// The task that renews the node's and the operator's certificates.
pub(crate) struct CertificateRenewalTask {
    context: Arc<NodeContext>,
    disk: NodeDataDir,
}

impl CertificateRenewalTask {
    /// Runs until it is dropped.
    pub(crate) async fn run(context: Arc<NodeContext>) {
        let disk = NodeDataDir::new(&context.config.data_dir);
        let task = Self { context, disk };
        let mut tick = delayed_interval(CHECK_INTERVAL);
        loop {
            match tokio::time::timeout(MEMBER_INTERVAL, tick.tick()).await {
                Ok(_) => task.renew(&task.context.replica.state()),
                Err(_) => drop(task.save_member(&task.context.replica.state())), // `renew` logs a failure
            }
        }
    }

    /// Blocks briefly: two signatures and two small files, once per renewal.
    fn renew(&self, state: &CatalogState) {
        renew_node_svid(&self.context.config, &self.context.identity, state);
        let ends = self.context.identity.svid().not_after();
        self.context.metrics.certificate_not_after.set(ends.0 as f64 / 1000.0);
        if let Err(error) = self.keep_previous_root(state).and_then(|()| self.save_member(state)) {
            warn!(%error, "recovery files not saved; retrying");
        }
        if let Err(error) = self.renew_operator(state) {
            warn!(%error, "operator's certificate not renewed; retrying");
        }
    }

    /// While the old root of a rotation still signs, issues the certificate for machines that will have missed it.
    fn keep_previous_root(&self, state: &CatalogState) -> Result<(), RegistryNodeError> {
        let directory = self.disk.identity_dir().join("previous-root");
        let (now, domain) = (clock::wall(), &self.context.trust_domain);
        let mut saved = Svid::load(&directory).ok().flatten();
        let is_ending = state
            .rotation()
            .is_some_and(|it| !matches!(it.stage, RotationStage::Signing { .. }));
        if let Some(record) = state.authority().filter(|_| is_ending)
            && saved
                .as_ref()
                .is_none_or(|it| is_renewal_due(it, it.not_before().plus(attest::TTL), record, now))
        {
            let svid = issue_node_svid(&IssuingCa::from_record(record, domain)?, attest::TTL_MAX, now)?;
            saved.insert(svid).save(&directory)?;
        }
        saved
            .into_iter()
            .for_each(|svid| self.context.identity.set_svid_under_previous_root(svid));
        Ok(())
    }

    fn save_member(&self, state: &CatalogState) -> Result<(), RegistryNodeError> {
        let NodeContext { node, replica, .. } = &*self.context;
        let Some(bundle) = state.own_bundle() else {
            return Ok(());
        };
        let others = replica.other_nodes().map(|it| it.node.raft_address).collect();
        let metadata = NodeMetadata::from_bundle(*node, bundle);
        self.disk.write_member(&MemberRecord { metadata, others })
    }

    /// Does nothing unless the credentials from init are still in the data directory.
    fn renew_operator(&self, state: &CatalogState) -> Result<(), RegistryNodeError> {
        let Some(svid) = Svid::load(&self.disk.operator_dir())? else {
            return Ok(());
        };
        let now = clock::wall();
        let (Some(record), Some(bundle)) = (state.authority(), state.own_bundle()) else {
            return Ok(());
        };
        let anchors = bundle.pem();
        if self.disk.read_operator_bundle().is_none_or(|known| known != anchors) {
            self.disk.write_operator_bundle(&anchors)?;
        }
        let (own, all) = (&self.context.config.advertise.api, self.context.replica.api_addresses());
        self.disk.write_operator_addresses(own, &all)?;
        if self.disk.read_operator_chain() != Some(svid.chain_pem()) {
            svid.save(&self.disk.operator_dir())?;
        }
        let (forecast, saved) = (
            self.context.forecast_expiry(),
            ExpiryForecast::load(&self.disk.operator_dir()),
        );
        if saved.is_none_or(|saved| saved.seen_at.0.abs_diff(now.0) > FORECAST_LAG_MAX_MS) {
            forecast.save(&self.disk.operator_dir())?;
        }
        if !is_renewal_due(&svid, svid.renew_at(), record, now)
            && state.find_revocation(svid.id(), svid.name()).is_none()
        {
            return Ok(());
        }
        let authority = IssuingCa::from_record(record, &self.context.trust_domain)?.anchored_in(bundle);
        let id = system::operator_id(&self.context.trust_domain);
        let name = state.system_certificate_name(&id);
        write_operator_credentials(&self.context.config, &authority, bundle, name.as_deref(), now).map(drop)
    }
}

/// An untrusted, self-issued identity. Lets a node with an expired certificate open its replica, whose CA then issues a
/// real one.
pub(crate) fn create_placeholder_identity(
    region: &RegionId,
    domain: &TrustDomain,
) -> Result<LocalIdentity, RegistryNodeError> {
    let now = clock::wall();
    let (authority, root) = IssuingCa::create(region, domain, now)?;
    // The placeholder certificate is replaced at once, because its issuer is not the region's.
    let svid = issue_node_svid(&authority, OPERATOR_LIFETIME, now)?;
    Ok(LocalIdentity::new(svid, [Arc::new(root.bundle(0)?)])?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_outlasts_a_slow_start_and_is_due_at_once() {
        let (region, domain) = (RegionId::parse("eu").unwrap(), TrustDomain::parse("eu").unwrap());
        let now = clock::wall();
        let svid = create_placeholder_identity(&region, &domain).unwrap().svid();
        assert!(svid.not_after() > now.plus(Duration::from_secs(3600)));
        let (authority, _) = IssuingCa::create(&region, &domain, now).unwrap();
        assert!(is_renewal_due(&svid, svid.renew_at(), &authority.to_record(), now));
    }
}
