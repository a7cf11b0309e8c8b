//! Receipts for accounts' grants. A proxy shows its receipt when it attaches, so that a restored registry can believe a
//! grant from after the snapshot. They are authenticated with a key derived from the CA's. Deterministic, no I/O.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::STANDARD};
use mesh::model::{Incarnation, Revision, Timestamp};
use serde::{Deserialize, Serialize};

use crate::store::catalog::{AccountGrant, CatalogState, RestoreStage, WorkloadAccount, cutoff::CredentialCutoff};

/// Leaves room in HTTP/2's 16 KiB of headers. Fits over a hundred services.
const RECEIPT_BYTES_MAX: usize = 6 * 1024;
const TAG_BYTES: usize = 32;
/// A running machine rejoins within a minute of being readmitted.
const READMISSION_TIME: Duration = Duration::from_secs(180);

#[derive(Serialize, Deserialize)]
struct GrantReceipt {
    incarnation: Incarnation,
    revision: Revision,
    grant: AccountGrant,
}

/// A new layout of the receipt needs a new label.
fn derive_key(state: &CatalogState, account: &WorkloadAccount) -> Option<hmac::Key> {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &state.authority()?.key);
    let derived = hmac::sign(&secret, format!("grant receipt 1 {account}").as_bytes());
    Some(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
}

/// `None` if the account has no grant.
pub(super) fn issue_receipt(state: &CatalogState, revision: Revision, account: &WorkloadAccount) -> Option<String> {
    let mut grant = AccountGrant::clone(&state.account_grant(account));
    grant.unnamed.clear();
    if grant == AccountGrant::default() {
        return None;
    }

    let incarnation = state.incarnation();
    let body = postcard::to_vec(&GrantReceipt {
        incarnation,
        revision,
        grant,
    })
    .ok()?;
    let tag = hmac::sign(&derive_key(state, account)?, &body);
    Some(STANDARD.encode([tag.as_ref(), &body].concat())).filter(|it| it.len() <= RECEIPT_BYTES_MAX)
}

/// Only while machines are due to return. A later receipt could undo what an operator has checked since.
pub(super) fn accepts_receipts(state: &CatalogState, now: Timestamp) -> bool {
    let readmitted = state.cutoff(CredentialCutoff::Readmitted);
    state.own_history().stage < RestoreStage::Current || readmitted.is_some_and(|at| now.since(at) < READMISSION_TIME)
}

/// The grant in a receipt, if that is authentic and shows something that the last restore has lost.
pub(super) fn find_lost_grant(state: &CatalogState, account: &WorkloadAccount, receipt: &str) -> Option<AccountGrant> {
    let bytes = STANDARD.decode(receipt).ok()?;
    let (tag, body) = bytes.split_at_checked(TAG_BYTES)?;
    hmac::verify(&derive_key(state, account)?, body, tag).ok()?;

    let (receipt, history) = (postcard::from_bytes::<GrantReceipt>(body).ok()?, state.own_history());
    let is_lost = !history.predecessors.is_empty()
        && receipt.incarnation != state.incarnation()
        && !history.ancestors.contains(&receipt.incarnation)
        && receipt.revision > history.snapshot_revision;
    (is_lost && state.merge_lost_grant(account, &receipt.grant).is_some()).then_some(receipt.grant)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        CatalogCommand,
        testing::{TestCatalog, parse_id},
        tests::history::{SNAPSHOT_REVISION, build_restored_catalog},
    };

    #[test]
    fn receipt_restores_only_a_grant_that_the_restore_lost() {
        let blog: WorkloadAccount = parse_id("shop/blog");
        let set = |service: &str| CatalogCommand::SetAccount {
            account: blog.clone(),
            services: [parse_id(service)].into(),
            weight_max: 100,
        };
        let mut original = TestCatalog::new("eu");
        original.apply_command(set("news.shop"));
        let [before, after] =
            [0, 1].map(|later| issue_receipt(&original.state, Revision(SNAPSHOT_REVISION.0 + later), &blog).unwrap());

        let mut restored = build_restored_catalog("old:1");
        let lost = find_lost_grant(&restored.state, &blog, &after).unwrap();
        assert_eq!(lost, *original.state.account_grant(&blog));
        assert_eq!(
            find_lost_grant(&restored.state, &blog, &before),
            None,
            "the snapshot knows better"
        );
        assert_eq!(find_lost_grant(&restored.state, &parse_id("shop/web"), &after), None);
        assert_eq!(find_lost_grant(&restored.state, &blog, &after[4..]), None, "damaged");

        for world in [&mut original, &mut restored] {
            world.apply_command(set("other.shop"));
            assert_eq!(find_lost_grant(&world.state, &blog, &after), None, "withdrawn");
        }
    }
}
