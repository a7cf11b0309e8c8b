//! Chooses which dead member the leader removes automatically. Pure.
//!
//! A region has an odd number of voters. A replacement that has caught up makes the number even, and removing the dead
//! voter then lowers the quorum from three of four to two of three. While the number is odd there is no replacement
//! yet, so no voter is removed.

use std::time::Duration;

/// A Raft member's role and liveness, as the leader sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberLiveness {
    pub(crate) id: u64,
    pub(crate) voter: bool,
    /// Time since the member's last response. Zero for the leader.
    pub(crate) silent: Duration,
}

/// Returns the member to remove, if any. Members are dead when silent for `after`, and live if they responded within
/// `alive`.
pub(crate) fn select_member_to_remove(members: &[MemberLiveness], after: Duration, alive: Duration) -> Option<u64> {
    let dead = |seen: &&MemberLiveness| seen.silent >= after;
    let longest = |seen: &&MemberLiveness| seen.silent;
    // First remove any learner that died while joining.
    let stranded = members.iter().filter(|seen| !seen.voter).filter(dead);
    if let Some(stranded) = stranded.max_by_key(longest) {
        return Some(stranded.id);
    }
    let voters = || members.iter().filter(|seen| seen.voter);
    let (count, live) = (voters().count(), voters().filter(|seen| seen.silent < alive).count());
    // The removal must be committed by a majority of the current voters.
    if !count.is_multiple_of(2) || live < count / 2 + 1 {
        return None;
    }
    let found = voters().filter(dead).max_by_key(longest)?;
    Some(found.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(600);
    const ALIVE: Duration = Duration::from_secs(2);

    fn build_member_liveness(voters: &[u64], learners: &[u64]) -> Vec<MemberLiveness> {
        let seen = |voter| {
            move |(at, silent): (usize, &u64)| MemberLiveness {
                id: at as u64 + if voter { 1 } else { 10 },
                voter,
                silent: Duration::from_secs(*silent),
            }
        };
        let voters = voters.iter().enumerate().map(seen(true));
        voters.chain(learners.iter().enumerate().map(seen(false))).collect()
    }

    #[test]
    fn dead_voter_is_removed_only_after_replacement_joins() {
        for (voters, removed) in [
            (vec![0, 0, 700], None),
            (vec![0, 0, 700, 0], Some(3)),
            (vec![0, 0, 500, 0], None),
            (vec![0, 0, 0, 0], None),
            // Two of four is no quorum, so no removal is attempted.
            (vec![0, 700, 700, 0], None),
            (vec![0, 700, 900, 100], None),
            (vec![0, 700], None),
            (vec![0], None),
            (vec![0, 0, 700, 800, 0], None),
            (vec![0, 0, 700, 800, 0, 0], Some(4)),
        ] {
            let members = build_member_liveness(&voters, &[]);
            let found = select_member_to_remove(&members, AFTER, ALIVE);
            assert_eq!(found, removed, "{voters:?}");
        }
    }

    #[test]
    fn dead_learner_is_removed_first() {
        assert_eq!(
            select_member_to_remove(&build_member_liveness(&[0, 0, 700, 0], &[900]), AFTER, ALIVE),
            Some(10)
        );
        assert_eq!(
            select_member_to_remove(&build_member_liveness(&[0, 0, 0], &[10]), AFTER, ALIVE),
            None
        );
    }
}
