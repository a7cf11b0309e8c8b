//! Commands that store and redeem join tokens. Deterministic, no I/O.

use std::time::Duration;

use mesh::model::RegionId;

use super::{BatchTransaction, CommandResult, conflict_error};
use crate::store::catalog::{
    CommandRejection, CommandReply, TokenDigest, TokenGrant, TokenRecord, record_key::RecordKey,
};

/// How long a machine whose response was lost can repeat its request. Outlasts an election or a node's restart.
const RECEIPT_LIFETIME: Duration = Duration::from_secs(600);

impl BatchTransaction<'_> {
    pub(super) fn put_token(&mut self, token: &TokenRecord) -> CommandResult {
        if self.state.tokens.contains_key(&token.digest) {
            return Err(conflict_error("token already exists; generate a new secret"));
        }
        self.set_token(&token.digest, Some(token.clone()));
        Ok(CommandReply::Done)
    }

    pub(super) fn redeem_token(&mut self, digest: &TokenDigest, region: Option<&RegionId>) -> CommandResult {
        let refuse = |reason: String| Err(CommandRejection::Token(reason));
        let Some(token) = self.state.tokens.get(digest) else {
            return refuse("unknown or already used".into());
        };
        if token.expires_at <= self.at {
            return refuse("expired".into());
        }
        if token.uses == 0 {
            return refuse("used up".into());
        }
        if let TokenGrant::Peer { for_region } = &token.grant
            && let Some(wanted) = for_region.as_ref().filter(|wanted| region != Some(wanted))
        {
            return refuse(format!("for region {wanted} only"));
        }
        let mut token = TokenRecord::clone(token);
        token.uses -= 1;
        let grant = token.grant.clone();
        self.set_token(digest, (token.uses > 0).then_some(token));
        Ok(CommandReply::Granted(grant))
    }

    /// Leaves a receipt under the digest of the request. It is stored as a token of the same creator without uses,
    /// so whatever would have ended the token also ends it.
    pub(super) fn redeem_token_for(&mut self, digest: &TokenDigest, request: &TokenDigest) -> CommandResult {
        if let Some(receipt) = self.state.token(request).filter(|it| it.expires_at > self.at) {
            return Ok(CommandReply::Granted(receipt.grant.clone()));
        }
        let receipt = self.state.token(digest).map(|token| TokenRecord {
            digest: *request,
            grant: token.grant.clone(),
            expires_at: token.expires_at.min(self.at.plus(RECEIPT_LIFETIME)),
            uses: 0,
        });
        let creator = self.state.token_creators.get(digest).cloned();
        let reply = self.redeem_token(digest, None)?;

        self.set_token(request, receipt);
        if let Some(creator) = creator {
            self.state.token_creators.insert(*request, creator);
            self.mark_written(RecordKey::TokenCreator(*request));
        }
        Ok(reply)
    }
}
