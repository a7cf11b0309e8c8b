//! Serves the watches of sidecars, of which there are thousands. Each belongs to a few groups of [`Recipients`], each change is
//! addressed to groups, and a commit wakes only their members.

mod first_calls;
mod rules;
mod subscriber;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use mesh::{
    model::{CatalogResource, Cursor, RegionStatus, ResourceKey, Revision, Timestamp},
    route::Recipients,
};
use parking_lot::Mutex;

use self::rules::{RuleChanges, RuleIndex};
pub(crate) use self::subscriber::SidecarSubscriber;

use crate::store::catalog::{CatalogState, ResourceChange};

/// Changes kept for sidecars that resume. After half as many, all sidecars get the new cursor, so that they still can.
const CHANGES_MAX: usize = 8_192;

#[derive(Debug, Default)]
pub(super) struct SidecarFeed(Mutex<FeedState>);

#[derive(Debug, Default)]
struct FeedState {
    state: Arc<CatalogState>,
    cursor: Cursor,
    rules: RuleIndex,
    /// Every change after `floor`, oldest first.
    changes: VecDeque<AddressedChange>,
    floor: Revision,
    changes_since_all_woke: usize,
    members: BTreeMap<Recipients, BTreeMap<u64, Arc<Mailbox>>>,
    next_id: u64,
    /// The part of a snapshot that all sidecars get, encoded by the first that needs it.
    common_snapshot: Arc<OnceLock<Vec<Bytes>>>,
}

#[derive(Debug)]
struct AddressedChange {
    revision: Revision,
    at: Timestamp,
    key: ResourceKey,
    to: Recipients,
}

/// Tells one sidecar's stream that it has something to send. Written only under the feed's lock.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    /// The first revision with something to send, or [`Self::EMPTY`].
    first: AtomicU64,
    /// The last revision that had something to send.
    last: AtomicU64,
    waker: AtomicWaker,
}

impl Mailbox {
    const EMPTY: u64 = u64::MAX;

    /// Whether nothing after `revision` has concerned the sidecar.
    pub(super) fn is_quiet_after(&self, revision: Revision) -> bool {
        self.last.load(Ordering::Acquire) <= revision.0
    }
}

impl SidecarFeed {
    /// `changes` is `None` if it is not known what has changed.
    pub(super) fn publish(
        &self,
        state: &Arc<CatalogState>,
        cursor: Cursor,
        at: Timestamp,
        changes: Option<&[ResourceChange]>,
    ) {
        let (before, revision) = (Arc::clone(&self.0.lock().state), cursor.revision);
        // Parsing is the slow part, so it is done without the lock.
        let rules = RuleChanges::plan(&before, state, changes);
        let mut feed = self.0.lock();
        (feed.state, feed.cursor) = (Arc::clone(state), cursor);
        let mut addressed = feed.rules.apply(rules, state);
        let keys = changes.into_iter().flatten().map(|change| &change.key);
        addressed.extend(keys.filter_map(|key| Some((key.clone(), address(key, &before, state)?))));

        let mut groups: BTreeSet<_> = addressed.iter().map(|(_, to)| to.clone()).collect();
        groups.extend(changes.is_none().then_some(Recipients::All));
        if groups.contains(&Recipients::All) {
            feed.common_snapshot = Arc::default();
        }
        feed.changes_since_all_woke += addressed.len();
        if groups.contains(&Recipients::All) || feed.changes_since_all_woke >= CHANGES_MAX / 2 {
            (groups, feed.changes_since_all_woke) = ([Recipients::All].into(), 0);
        }
        for (key, to) in addressed {
            if feed.changes.len() == CHANGES_MAX
                && let Some(oldest) = feed.changes.pop_front()
            {
                feed.floor = oldest.revision;
            }
            feed.changes.push_back(AddressedChange { revision, at, key, to });
        }
        if changes.is_none() {
            (feed.changes, feed.floor) = (VecDeque::new(), revision);
        }

        let mut woken = Vec::new();
        for mailbox in groups
            .iter()
            .filter_map(|group| feed.members.get(group))
            .flat_map(BTreeMap::values)
        {
            mailbox.last.store(revision.0, Ordering::Release);
            mailbox
                .first
                .fetch_min(changes.map_or(0, |_| revision.0), Ordering::AcqRel);
            woken.extend(mailbox.waker.take());
        }
        drop(feed);
        woken.into_iter().for_each(std::task::Waker::wake);
    }
}

impl FeedState {
    fn leave<'a>(&mut self, id: u64, groups: impl Iterator<Item = &'a Recipients>) {
        for group in groups {
            if self
                .members
                .get_mut(group)
                .is_some_and(|it| it.remove(&id).is_some() && it.is_empty())
            {
                self.members.remove(group);
            }
        }
    }
}

/// The recipients of a change to anything but an object, which the [`RuleIndex`] addresses.
fn address(key: &ResourceKey, before: &CatalogState, after: &CatalogState) -> Option<Recipients> {
    // A peer's status is committed twice a minute, mostly with nothing new but the time.
    let timeless = |state: &CatalogState| match state.resource(key)? {
        CatalogResource::Region(status) => Some(CatalogResource::Region(RegionStatus {
            heard_at: Timestamp(0),
            ..status
        })),
        other => Some(other),
    };
    match key {
        ResourceKey::Object(_) => None,
        ResourceKey::Endpoint(service, _) => Some(Recipients::CallersOf(service.clone())),
        _ => (timeless(before) != timeless(after)).then_some(Recipients::All),
    }
}
