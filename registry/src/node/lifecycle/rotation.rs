//! Drives CA renewal and root rotation on the leader. Each step is one commit, so a new leader can continue. The new
//! root's key stays on the node that created it, for the operator to move away.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    identity::TrustBundle,
    model::{RegionId, Timestamp},
    runtime::{ExitPolicy, WallClock, clock},
};
use tokio::time::Instant;
use tracing::{info, warn};

use super::{RegistryNodeError, disk::NodeDataDir};
use crate::{
    federation::{FederationHandle, LocalRegion},
    identity::authority::{
        RootCa, external,
        rotate::{self, RotationAction, RotationInputs, RotationProgress, RotationTiming, ValidityPeriod},
    },
    node::{context::NodeContext, environment::delayed_interval},
    store::{
        catalog::{CUTOFF_LEVEL, CatalogCommand, CatalogState, NextRoot, RotateStep, RotationStage},
        raft::RaftReplica,
        watch::WatchHub,
    },
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// This long before an externally signed certificate expires, its successor signs without waiting for peers.
const EXTERNAL_SWITCH_MARGIN: Duration = Duration::from_secs(3600);
/// How long a root must have been due, by the monotonic clock, before it is replaced without an order. A rotation under
/// a wrong clock cannot be undone, and a root that is due has two years left.
const ROOT_DUE_MIN: Duration = Duration::from_secs(4 * 3600);

/// The rotation inputs that are read from the catalog and peer status.
pub(crate) struct RootRotationStatus {
    issuing: ValidityPeriod,
    root: ValidityPeriod,
    change: RotationProgress,
    ordered: bool,
    acknowledged: BTreeMap<RegionId, u64>,
    is_external: bool,
    /// Expiry of the external CA that the rotation moves to.
    next_not_after: Option<Timestamp>,
}

/// Gathers the rotation inputs; `None` if the region has no CA yet.
pub(crate) fn read_rotation_snapshot(
    state: &CatalogState,
    federation: &FederationHandle,
    home: &dyn LocalRegion,
) -> Option<RootRotationStatus> {
    let rotation = state.rotation();
    let next = rotation.and_then(|rotation| rotation.next.as_ref());
    let anchors = state.own_bundle()?.anchors();
    let old = anchors.filter(|der| next.is_none_or(|next| next.anchor.as_slice() != der.as_ref()));
    let spans = old.filter_map(|der| crate::identity::authority::parse_validity_period(&der));
    let issuing = external::chain_validity(state.authority()?)?;
    let mut published = None;
    let change = match rotation.map(|rotation| rotation.stage) {
        None | Some(RotationStage::Ordered) => RotationProgress::None,
        Some(RotationStage::Made) => RotationProgress::Made,
        Some(RotationStage::Published { sequence, revision, at }) => {
            published = Some((sequence, revision));
            RotationProgress::Published { sequence, at }
        }
        Some(RotationStage::Signing { since }) => RotationProgress::Signing { since },
    };
    let peers = state.peers().map(|peer| {
        let region = &peer.record.region;
        let held = federation.status(region).acknowledged;
        let sequence = published.filter(|(_, revision)| held >= *revision);
        (region.clone(), sequence.map_or(0, |(sequence, _)| sequence))
    });
    // A node that misses the new anchor could never verify the others again.
    let own = state
        .region()
        .filter(|_| published.is_some() && home.has_unreachable_node());
    Some(RootRotationStatus {
        issuing,
        root: spans.max_by_key(|span| span.not_after)?,
        change,
        ordered: rotation.is_some(),
        acknowledged: peers.chain(own.map(|region| (region.clone(), 0))).collect(),
        is_external: external::external_issuer(state.authority()?).is_some(),
        next_not_after: next
            .filter(|next| external::external_issuer(&next.authority).is_some())
            .map(|next| next.authority.not_after),
    })
}

pub(crate) fn next_rotation_action(
    known: &RootRotationStatus,
    now: Timestamp,
    mut pace: RotationTiming,
) -> RotationAction {
    let is_published = matches!(known.change, RotationProgress::Published { .. });
    if is_published && known.next_not_after.is_some_and(|end| end <= now) {
        // The new certificate expired while the rotation waited. Switching to it would stop the region.
        return RotationAction::RenewIssuing;
    }
    let mut root = known.root;
    if known.is_external {
        root = known.issuing;
        pace.patience_end = EXTERNAL_SWITCH_MARGIN.min(root.not_after.since(root.not_before) / 10);
    }
    rotate::next_action(&RotationInputs {
        now,
        issuing: known.issuing,
        root,
        ordered: known.ordered,
        change: known.change.clone(),
        acknowledged: &known.acknowledged,
        pace,
    })
}

/// The task that renews the issuing certificate and rotates the root.
pub(crate) struct CaRotationTask {
    pub(crate) home: Arc<dyn LocalRegion>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) federation: FederationHandle,
    pub(crate) disk: NodeDataDir,
    pub(crate) clock: WallClock,
    pub(crate) timing: RotationTiming,
    /// The CA was supplied as files, so the operator manages its root.
    pub(crate) is_external_ca: bool,
    /// The last action logged, to avoid repeating it.
    pub(crate) last_logged: Option<RotationAction>,
    pub(crate) root_due_since: Option<Instant>,
}

impl CaRotationTask {
    pub(crate) fn start(context: &NodeContext) {
        let task = Self {
            home: context.local_region(),
            hub: Arc::clone(&context.hub),
            federation: context.federation.clone(),
            disk: NodeDataDir::new(&context.config.data_dir),
            clock: context.clock(),
            timing: context.config.rotation,
            is_external_ca: context.config.authority.is_some(),
            last_logged: None,
            root_due_since: None,
        };
        context
            .tasks
            .spawn_until_shutdown("rotation", ExitPolicy::StopProcess, task.run(context.replica.clone()));
    }

    async fn run(mut self, replica: RaftReplica) {
        let mut tick = delayed_interval(CHECK_INTERVAL);
        loop {
            tick.tick().await;
            if replica.clock_guard().plausible_time().is_none() && !self.has_issuer_from_future() {
                continue;
            }
            if let Err(error) = self.tick().await {
                warn!(%error, "the region's issuing certificate not renewed; retrying");
            }
        }
    }

    /// Such an issuer stops the region, and replacing it does no harm even if it is the clock that is behind.
    fn has_issuer_from_future(&self) -> bool {
        let state = self.hub.state();
        let issuing = state.authority().and_then(|it| external::chain_validity(it));
        state.rotation().is_none() && issuing.is_some_and(|it| self.clock.wall() < it.not_before)
    }

    /// Chooses the next action. While a root that is due waits for [`ROOT_DUE_MIN`], its issuer is still renewed.
    fn choose_action(&mut self, known: &RootRotationStatus, now: Timestamp) -> RotationAction {
        let next = next_rotation_action(known, now, self.timing);
        if next != RotationAction::MakeRoot || known.ordered || known.is_external || self.is_external_ca {
            self.root_due_since = None;
            return next;
        }
        let until = known.issuing.renew_at();
        match self.root_due_since.get_or_insert_with(clock::now).elapsed() >= ROOT_DUE_MIN {
            true => next,
            false if now >= until => RotationAction::RenewIssuing,
            false => RotationAction::Wait { until },
        }
    }

    /// Performs the next action, if one is due.
    pub(crate) async fn tick(&mut self) -> Result<(), RegistryNodeError> {
        let state = self.hub.state();
        self.promote_root_if_complete(&state)?;
        let Some(known) = read_rotation_snapshot(&state, &self.federation, &*self.home) else {
            return Ok(());
        };
        let now = self.clock.wall();
        let next = self.choose_action(&known, now);
        if !self.home.is_leader() {
            // Only one node has the root key, and it need not be the leader.
            let is_due =
                next == RotationAction::RenewIssuing && now >= known.issuing.due_at(now).max(known.root.not_before);
            if is_due && state.level() >= CUTOFF_LEVEL && !self.is_external_ca && !known.is_external {
                self.home.catch_up().await?;
                let current = self.hub.state();
                let chain = |state: &CatalogState| state.authority().map(|it| it.chain.clone());
                if current.rotation().is_none() && chain(&current) == chain(&state) {
                    self.renew_issuing_ca(&state, false).await?;
                }
            }
            return Ok(());
        }
        let is_new = self.last_logged.replace(next.clone()).as_ref() != Some(&next);
        if is_new {
            info!(step = ?next, "authority");
        }
        match next {
            RotationAction::Wait { .. } | RotationAction::WaitFor(_) => Ok(()),
            RotationAction::RenewIssuing | RotationAction::MakeRoot if self.is_external_ca || known.is_external => {
                if is_new {
                    warn!("the issuing certificate is due for renewal by its external CA; see: isthmus ca status");
                }
                Ok(())
            }
            RotationAction::RenewIssuing if now < known.issuing.due_at(now) || now < known.root.not_before => Ok(()),
            RotationAction::RenewIssuing => self.renew_issuing_ca(&state, is_new).await,
            RotationAction::MakeRoot => self.make_root(&state).await,
            RotationAction::Publish => self.propose_step(RotateStep::Publish).await,
            RotationAction::SignWithNew => self.propose_step(RotateStep::Sign).await,
            RotationAction::Withdraw => self.propose_step(RotateStep::Withdraw).await,
        }
    }

    async fn renew_issuing_ca(&self, state: &CatalogState, is_new: bool) -> Result<(), RegistryNodeError> {
        let (Some(region), Some(domain)) = (state.region(), state.trust_domain()) else {
            return Ok(());
        };
        let Some(pem) = self.disk.read_root() else {
            if is_new {
                warn!(
                    "the issuing certificate is due for renewal, but the root key is not on this node; run: isthmus ca rotate"
                );
            }
            return Ok(());
        };
        let root = RootCa::from_pem(&pem, region, domain)?;
        let is_anchor = |bundle: &Arc<TrustBundle>| bundle.anchors().any(|der| der == *root.certificate());
        if state.own_bundle().is_some_and(is_anchor) {
            let current = state.authority().map(Arc::as_ref);
            let authority = root.renew_issuing_ca(self.clock.wall(), current)?.to_record();
            let command = CatalogCommand::PutAuthority(authority);
            self.home.propose(command).await?.into_result()?;
        }
        Ok(())
    }

    async fn make_root(&self, state: &CatalogState) -> Result<(), RegistryNodeError> {
        let (Some(region), Some(domain)) = (state.region(), state.trust_domain()) else {
            return Ok(());
        };
        if state.rotation().is_none() {
            self.propose_step(RotateStep::Order).await?;
        }
        let now = self.clock.wall();
        let root = RootCa::create(region, domain, now)?;
        let authority = root.create_issuing_ca(now)?.to_record();
        let path = self.disk.write_next_root(&root.to_pem())?;
        let anchor = root.certificate().to_vec();
        let step = RotateStep::Make(NextRoot { anchor, authority });
        self.propose_step(step).await?;
        info!(path = %path.display(), "new root created; move its key off this machine when the rotation is complete");
        Ok(())
    }

    /// Once the rotation is complete, replaces the old root key file with the new one.
    fn promote_root_if_complete(&self, state: &CatalogState) -> Result<(), RegistryNodeError> {
        let (None, Some(pem)) = (state.rotation(), self.disk.read_next_root()) else {
            return Ok(());
        };
        let (Some(region), Some(domain), Some(bundle)) = (state.region(), state.trust_domain(), state.own_bundle())
        else {
            return Ok(());
        };
        let root = RootCa::from_pem(&pem, region, domain)?;
        if bundle.anchors().all(|der| der == *root.certificate()) {
            let path = self.disk.promote_next_root(&pem)?;
            info!(path = %path.display(), "root rotation complete; move the new root's key off this machine");
        }
        Ok(())
    }

    async fn propose_step(&self, step: RotateStep) -> Result<(), RegistryNodeError> {
        self.home.propose(step.into_command()).await?.into_result()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_ca_waits_for_peers_until_its_last_hour_and_never_switches_to_an_expired_one() {
        let hour = |count: i64| Timestamp(count * 3_600_000);
        let until = |end| ValidityPeriod {
            not_before: hour(0),
            not_after: hour(end),
        };
        let us = RegionId::parse("us").unwrap();
        let known = RootRotationStatus {
            issuing: until(48),
            root: until(80_000),
            change: RotationProgress::Published {
                sequence: 2,
                at: hour(1),
            },
            ordered: true,
            acknowledged: [(us.clone(), 0)].into(),
            is_external: true,
            next_not_after: Some(hour(60)),
        };
        let actions = [46, 47, 60].map(|now| next_rotation_action(&known, hour(now), RotationTiming::default()));
        assert_eq!(
            actions,
            [
                RotationAction::WaitFor(vec![us]),
                RotationAction::SignWithNew,
                RotationAction::RenewIssuing
            ]
        );
    }
}
