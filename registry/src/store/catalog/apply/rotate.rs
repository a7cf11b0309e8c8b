//! Applies the steps of a root rotation. Deterministic, no I/O.

use std::sync::Arc;

use mesh::{identity::TrustBundle, model::REGION_ROOTS_MAX};

use super::{BatchTransaction, CommandResult, conflict_error};
use crate::store::catalog::{
    CommandRejection, CommandReply, NextRoot, RootRotation, RotateStep, RotationStage, SigningRequest,
    record_key::RecordKey,
};

const WRONG_STAGE: &str = "the root rotation is at another stage; check `isthmus ca status`";

impl BatchTransaction<'_> {
    pub(super) fn apply_rotation_step(&mut self, step: &RotateStep) -> CommandResult {
        self.own_region()?;
        let under_way = self.state.rotation.as_deref().cloned();
        let next = match (step, under_way) {
            (RotateStep::Order, None) => Some(RootRotation {
                ordered_at: self.at,
                stage: RotationStage::Ordered,
                next: None,
            }),
            (RotateStep::Order, Some(_)) => return Err(conflict_error("a root rotation is already in progress")),
            (RotateStep::Make(root), Some(mut rotation)) if rotation.stage == RotationStage::Ordered => {
                (rotation.stage, rotation.next) = (RotationStage::Made, Some(root.clone()));
                Some(rotation)
            }
            (RotateStep::Publish, Some(rotation)) if rotation.stage == RotationStage::Made => {
                let sequence = self.publish_bundle(true, &rotation)?;
                let (revision, at) = (self.revision, self.at);
                let stage = RotationStage::Published { sequence, revision, at };
                Some(RootRotation { stage, ..rotation })
            }
            (RotateStep::Sign, Some(rotation)) if matches!(rotation.stage, RotationStage::Published { .. }) => {
                self.set_authority(pending_root_or_error(&rotation)?.authority.clone());
                let stage = RotationStage::Signing { since: self.at };
                Some(RootRotation { stage, ..rotation })
            }
            (RotateStep::Withdraw, Some(rotation)) if matches!(rotation.stage, RotationStage::Signing { .. }) => {
                self.publish_bundle(false, &rotation)?;
                None
            }
            (RotateStep::Import(root), rotation) => self.import_authority(root, rotation)?,
            (RotateStep::Request { request, replace }, _) => {
                if *replace || self.state.signing_request.is_none() {
                    self.set_signing_request(Some(request.clone()));
                }
                return Ok(CommandReply::Done);
            }
            (RotateStep::Fail(error), _) => {
                if let Some(mut request) = self.state.signing_request().cloned() {
                    request.error.clone_from(error);
                    self.set_signing_request(Some(request));
                }
                return Ok(CommandReply::Done);
            }
            (RotateStep::Cancel, _) => return self.cancel_signing_request(),
            _ => return Err(conflict_error(WRONG_STAGE)),
        };
        // A rotation may be the response to a leaked snapshot, which also has the pending request's key.
        if *step == RotateStep::Order && self.state.signing_request.is_some() {
            self.set_signing_request(None);
        }
        self.set_rotation(next);
        Ok(CommandReply::Done)
    }

    /// Returns the rotation that follows. A new anchor replaces the rotation in progress, whose anchors are withdrawn
    /// with the other old ones.
    fn import_authority(
        &mut self,
        root: &NextRoot,
        rotation: Option<RootRotation>,
    ) -> Result<Option<RootRotation>, CommandRejection> {
        let key = &root.authority.key;
        let is_requested = self.state.signing_request().is_some_and(|request| request.key == *key);
        let is_in_use = self.state.newest_authority().is_some_and(|record| record.key == *key);
        if !is_requested && !is_in_use {
            return Err(conflict_error(
                "the request was replaced; sign the one that `isthmus ca request` prints",
            ));
        }
        let anchors = self.state.own_bundle().into_iter().flat_map(|bundle| bundle.anchors());
        let anchors: Vec<Vec<u8>> = anchors.map(|der| der.to_vec()).collect();
        let next = Some(root.clone());
        let rotation = match rotation {
            None if anchors.contains(&root.anchor) => None,
            Some(rotation) if rotation.next.as_ref().is_some_and(|next| next.anchor == root.anchor) => {
                Some(RootRotation { next, ..rotation })
            }
            // Each import during a rotation can add an anchor.
            _ if anchors.len() >= REGION_ROOTS_MAX => {
                return Err(conflict_error(
                    "the bundle has too many anchors; wait until the rotation is complete",
                ));
            }
            _ => Some(RootRotation {
                ordered_at: self.at,
                stage: RotationStage::Made,
                next,
            }),
        };
        if rotation
            .as_ref()
            .is_none_or(|rotation| matches!(rotation.stage, RotationStage::Signing { .. }))
        {
            self.set_authority(root.authority.clone());
        }
        if is_requested {
            self.set_signing_request(None);
        }
        Ok(rotation)
    }

    fn cancel_signing_request(&mut self) -> CommandResult {
        if self.state.signing_request.is_none() {
            return Err(conflict_error("no signing request is pending; see `isthmus ca status`"));
        }
        self.set_signing_request(None);
        Ok(CommandReply::Done)
    }

    fn set_signing_request(&mut self, request: Option<SigningRequest>) {
        self.state.signing_request = request.map(Arc::new);
        self.mark_written(RecordKey::SigningRequest);
    }

    /// Publishes the next bundle with the new anchor, with or without the old ones. Returns its sequence number.
    fn publish_bundle(&mut self, keeps_old: bool, rotation: &RootRotation) -> Result<u64, CommandRejection> {
        let anchor = &pending_root_or_error(rotation)?.anchor;
        let own = self.state.own_bundle().cloned();
        let own = own.ok_or_else(|| conflict_error("the region has no bundle"))?;
        let old = own.anchors().filter(|_| keeps_old).map(|der| der.to_vec());
        let mut anchors: Vec<Vec<u8>> = old.filter(|der| der != anchor).collect();
        anchors.push(anchor.clone());
        let sequence = own.sequence() + 1;
        let bundle = TrustBundle::new(own.trust_domain().clone(), own.region().clone(), sequence, anchors);
        let bundle = bundle.map_err(|error| conflict_error(error.to_string()))?;
        self.put_bundle(bundle);
        Ok(sequence)
    }
}

fn pending_root_or_error(rotation: &RootRotation) -> Result<&NextRoot, CommandRejection> {
    let next = rotation.next.as_ref();
    next.ok_or_else(|| conflict_error("the root rotation has no new root; start it again"))
}
