//! Commands that store and redeem join tokens. Deterministic, no I/O.

use mesh::model::RegionId;

use super::{BatchTransaction, CommandResult, conflict_error};
use crate::store::catalog::{CommandRejection, CommandReply, TokenDigest, TokenGrant, TokenRecord};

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
}
