//! Status and root rotation of the region's certificate authority.

use mesh::{ops::format_error_chain, rules::expiry::format_time};
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    api::fields::to_strings,
    identity::authority::{
        SignedChain,
        external::{self, ChainError},
        rotate::RotationAction,
    },
    node::{context::ApiResult, lifecycle},
    store::catalog::{AuthorityRecord, CatalogState, CommandRejection, EXTERNAL_CA_LEVEL, RotateStep, RotationStage},
};

impl AdminHandler {
    pub(crate) async fn rotate_authority(&self, _: pb::RotateAuthorityRequest) -> ApiResult<pb::Committed> {
        let (state, config) = (self.latest_state().await?, &self.context.config);
        if config.signer.is_some() {
            return self
                .commit_signing_request(&state, pb::RequestAuthorityRequest { new_key: true })
                .await;
        }
        if config.authority.is_some() || state.newest_authority().and_then(external::external_issuer).is_some() {
            let text = "an external CA signs for this region; replace the key with `isthmus ca request --new-key`";
            return Err(CommandRejection::Conflict(text.to_owned()).into());
        }
        self.commit(RotateStep::Order.into_command()).await
    }

    pub(crate) async fn request_authority(
        &self,
        request: pb::RequestAuthorityRequest,
    ) -> ApiResult<pb::AuthoritySigningRequest> {
        let mut state = self.latest_state().await?;
        if request.new_key || state.signing_request().is_none() {
            self.commit_signing_request(&state, request).await?;
            state = self.latest_state().await?;
        }
        let signed = || CommandRejection::Conflict("the request is already signed; see `isthmus ca status`".to_owned());
        Ok(pb::AuthoritySigningRequest {
            csr: state.signing_request().ok_or_else(signed)?.pem.clone(),
        })
    }

    async fn commit_signing_request(
        &self,
        state: &CatalogState,
        asked: pb::RequestAuthorityRequest,
    ) -> ApiResult<pb::Committed> {
        let renewed = external::renewable_authority(state).filter(|_| !asked.new_key);
        let ca = self.context.config.external_ca(self.context.now());
        let request = ca.create_request(renewed).map_err(reject_chain)?;
        let step = RotateStep::Request {
            request,
            replace: asked.new_key,
        };
        let committed = self.commit(step.into_command()).await?;
        self.log_audit("signing request", "none", renewed.map_or("new key", |_| "renewal"));
        Ok(committed)
    }

    pub(crate) async fn cancel_signing(&self, _: pb::CancelSigningRequest) -> ApiResult<pb::Committed> {
        let committed = self.commit(RotateStep::Cancel.into_command()).await?;
        self.log_audit("signing request", "pending", "none");
        Ok(committed)
    }

    pub(crate) async fn import_authority(&self, request: pb::ImportAuthorityRequest) -> ApiResult<pb::AuthorityStatus> {
        let state = self.latest_state().await?;
        let signed = SignedChain {
            chain: request.chain,
            roots: request.root,
        };
        let ca = self.context.config.external_ca(self.context.now());
        let next = ca.check_import(&state, &signed).map_err(reject_chain)?;
        let from = state.newest_authority().map(describe_authority).unwrap_or_default();
        let to = describe_authority(&next.authority);
        self.context.propose(RotateStep::Import(next).into_command()).await?;
        self.log_audit("issuing certificate", &from, &to);
        self.get_authority(pb::ReadOptions::default()).await
    }

    pub(crate) async fn get_authority(&self, options: pb::ReadOptions) -> ApiResult<pb::AuthorityStatus> {
        let reading = self.read_catalog(Some(options)).await?;
        let status = self.authority_status(&reading.state);
        Ok(pb::AuthorityStatus {
            position: Some(reading.position),
            ..status
        })
    }

    pub(super) fn authority_status(&self, state: &CatalogState) -> pb::AuthorityStatus {
        let (stage, since) = match state.rotation().map(|rotation| (rotation.stage, rotation.ordered_at)) {
            None => ("", 0),
            Some((RotationStage::Ordered, at)) => ("ordered", at.0),
            Some((RotationStage::Made, _)) => ("made", 0),
            Some((RotationStage::Published { at, .. }, _)) => ("published", at.0),
            Some((RotationStage::Signing { since }, _)) => ("signing", since.0),
        };
        let (bundle, request, signer) = (
            state.own_bundle(),
            state.signing_request(),
            self.context.config.signer.as_ref(),
        );
        let signer_error = match signer {
            Some(_) if state.level() < EXTERNAL_CA_LEVEL => "upgrade all registry nodes to use [signer]".to_owned(),
            _ => request.map(|request| request.error.clone()).unwrap_or_default(),
        };
        let signed = state
            .newest_authority()
            .filter(|record| external::external_issuer(record).is_some());
        let renewal_due = signed.is_some_and(|record| external::is_renewal_due(record, self.context.now()));
        let (next, waits_for) = self.describe_next_step(state, stage);
        let by_hand = "sign the output of `isthmus ca request`, then run `isthmus ca import`";
        let signing = signer.map_or(by_hand, |_| "waiting for the signer");
        let next = match stage {
            _ if request.is_none() && !renewal_due => next,
            "" => signing.to_owned(),
            _ => format!("{next}\n{signing}"),
        };
        let is_expired = state
            .authority()
            .is_some_and(|record| record.not_after <= self.context.now());
        let next = if is_expired {
            format!("the issuing certificate has expired, so workloads get no certificates\n{next}")
        } else {
            next
        };
        pb::AuthorityStatus {
            issuing_ends_ms: state.authority().map_or(0, |record| record.not_after.0),
            anchors: bundle.map_or(0, |bundle| u32::try_from(bundle.anchors().len()).unwrap_or(u32::MAX)),
            sequence: bundle.map_or(0, |bundle| bundle.sequence()),
            stage: stage.to_owned(),
            since_ms: since,
            waits_for,
            next,
            position: None,
            issuer: state
                .authority()
                .and_then(|record| external::external_issuer(record))
                .unwrap_or_default(),
            signer: signer.map(|signer| signer.backend.to_string()).unwrap_or_default(),
            requested_ms: request.map_or(0, |request| request.created_at.0),
            signer_error,
            renewal_due,
            shared_anchor: external::describe_shared_anchor(state).unwrap_or_default(),
        }
    }

    /// The rotation's next step, and the peers that it waits for.
    fn describe_next_step(&self, state: &CatalogState, stage: &str) -> (String, Vec<String>) {
        let context = &self.context;
        let now = context.now();
        let known = lifecycle::read_rotation_snapshot(state, &context.federation, &*context.local_region());
        let step = known.map(|known| lifecycle::next_rotation_action(&known, now, context.config.rotation));
        let is_leader = context.replica.position().is_leader;
        let mut waits_for: Vec<String> = Vec::new();
        let next = match (step, stage) {
            (None, _) => "the region has no certificate authority yet".to_owned(),
            (Some(RotationAction::WaitFor(_) | RotationAction::SignWithNew), _) if !is_leader => {
                "waiting until every node and peer has the new root; the leader lists the missing ones".to_owned()
            }
            (Some(RotationAction::WaitFor(regions)), _) if regions.contains(&context.config.region) => {
                "waiting for a registry node that is down; start it, or run `isthmus registry remove-node`".to_owned()
            }
            (Some(RotationAction::WaitFor(peers)), _) => {
                waits_for = to_strings(peers);
                "waiting until these peers have the new root; remove a peer that will not come back".to_owned()
            }
            (Some(RotationAction::Wait { until }), "published") => {
                let seconds = until.since(now).as_secs();
                format!("the new root starts signing in {seconds} s, once it has been distributed")
            }
            (Some(RotationAction::Wait { until }), "signing") => {
                let at = format_time(until);
                format!("the old root is withdrawn at {at}; operators' credentials from before the switch end then")
            }
            (Some(RotationAction::Wait { .. }), _) => "nothing to do".to_owned(),
            (Some(_), _) => "the leader takes the next step within seconds".to_owned(),
        };
        (next, waits_for)
    }
}

fn describe_authority(record: &AuthorityRecord) -> String {
    let issuer = external::external_issuer(record);
    format!(
        "signed by {} until {}",
        issuer.as_deref().unwrap_or("the region's root"),
        format_time(record.not_after)
    )
}

fn reject_chain(error: ChainError) -> CommandRejection {
    CommandRejection::Conflict(format_error_chain(&error))
}
