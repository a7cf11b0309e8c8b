//! Produces one subscriber's stream of updates.
//!
//! There is no queue: a slow subscriber gets the latest state of each changed key once.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use mesh::{
    model::{CatalogUpdate, Cursor, Namespace},
    runtime::clock,
};
use tokio::{sync::watch, time::Instant};

use super::{
    CatalogVersion, SharedUpdate, WatchHub, WatchScope,
    pacing::{CATCH_UP_TIMEOUT, COALESCE_INTERVAL, LazyTimer},
    scope::{ScopeVisibility, hide_direct_endpoints},
    shared_update::WatchUpdateCache,
    wakers::WakerRegistration,
};
use crate::store::{
    catalog::CatalogState,
    legacy::egress::{LegacyEgressFilter, withhold_direct_egress},
};

/// Maximum delay of a cursor-only update. Keeping the cursor fresh lets subscribers resume without a snapshot.
const CURSOR_UPDATE_DELAY: Duration = Duration::from_secs(1);

/// Yields the updates for one scope, starting from a cursor.
#[derive(Debug)]
pub struct WatchSubscriber {
    versions: watch::Receiver<Arc<CatalogVersion>>,
    waker: WakerRegistration,
    update_cache: Arc<WatchUpdateCache>,
    scope: WatchScope,
    visibility: ScopeVisibility,
    withholds_direct: bool,
    legacy_egress: Option<LegacyEgressFilter>,
    /// The catalog position up to which the subscriber has been sent everything that it may see.
    cursor: Option<Cursor>,
    /// Cursor and catalog state of the last update sent.
    last_sent: Option<(Cursor, Arc<CatalogState>)>,
    last_sent_at: Instant,
    /// The scope of the last update, if the scope has changed since.
    previous_scope: Option<WatchScope>,
    behind_until: Instant,
    next: NextVersionCheck,
    timer: LazyTimer,
}

/// When to check the newest catalog version again.
#[derive(Clone, Copy, Debug)]
enum NextVersionCheck {
    Now,
    /// Check when a new catalog version arrives, or at the deadline.
    OnChange(Option<Instant>),
}

enum SubscriberStep {
    Send(SharedUpdate),
    /// Wait for a new version, or until the deadline.
    Wait(Option<Instant>),
}

impl WatchSubscriber {
    /// Resumes from `held`, or starts with a snapshot if it is `None`.
    #[must_use]
    pub fn new(hub: &WatchHub, scope: WatchScope, cursor: Option<Cursor>) -> Self {
        let now = clock::now();
        Self {
            versions: hub.watch_versions(),
            waker: hub.wakers.register(),
            update_cache: Arc::clone(&hub.update_cache),
            visibility: scope.visibility(),
            withholds_direct: false,
            legacy_egress: None,
            scope,
            cursor,
            last_sent: None,
            last_sent_at: now,
            previous_scope: None,
            behind_until: now + CATCH_UP_TIMEOUT,
            next: NextVersionCheck::Now,
            timer: LazyTimer::default(),
        }
    }

    /// Resumes from `held`, which was reached under the scope `shown`, possibly on another node.
    #[must_use]
    pub fn resumed(hub: &WatchHub, scope: WatchScope, held: Option<Cursor>, shown: WatchScope) -> Self {
        Self {
            previous_scope: Some(shown),
            ..Self::new(hub, scope, held)
        }
    }

    /// Withholds endpoints without a proxy, and the services that have no others.
    pub fn withhold_direct_endpoints(&mut self) {
        if self.visibility == ScopeVisibility::Inside {
            self.visibility = ScopeVisibility::InsideWithoutDirect;
        }
        self.withholds_direct = true;
    }

    /// Marks the subscriber as a proxy of `namespace` that cannot use an egress gateway. It starts with a snapshot, since
    /// the view that it holds may have been filtered differently.
    pub(crate) fn restrict_legacy_egress(&mut self, namespace: Namespace) {
        self.legacy_egress = Some(LegacyEgressFilter::new(namespace));
    }

    /// Changes the scope. The next update carries the difference, and is sent even if empty.
    pub fn set_scope(&mut self, scope: WatchScope) {
        self.visibility = scope.visibility();
        if self.withholds_direct {
            self.withhold_direct_endpoints();
        }
        let old = std::mem::replace(&mut self.scope, scope);
        // If the scope changes twice between updates, keep the one that was last sent.
        self.previous_scope.get_or_insert(old);
        self.next = NextVersionCheck::Now;
    }

    /// The cursor and catalog state of the last update sent.
    #[must_use]
    pub fn last_sent(&self) -> Option<(Cursor, &Arc<CatalogState>)> {
        self.last_sent.as_ref().map(|(held, state)| (*held, state))
    }

    /// Waits for the next update. Returns `None` once the hub is dropped. Cancel safe.
    pub async fn next(&mut self) -> Option<CatalogUpdate> {
        poll_fn(|cx| self.poll_next(cx)).await.map(SharedUpdate::into_update)
    }

    /// Polls for the next update, which may be shared with other subscribers. Wakes only the most recent caller.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<SharedUpdate>> {
        self.waker.set_waker(cx.waker());
        loop {
            if let NextVersionCheck::OnChange(until) = self.next {
                match self.versions.has_changed() {
                    // An isolated change is sent immediately; a burst is coalesced.
                    Ok(true) => ready!(self.timer.poll(self.last_sent_at + COALESCE_INTERVAL, cx)),
                    Ok(false) => match until {
                        Some(until) => ready!(self.timer.poll(until, cx)),
                        None => return Poll::Pending,
                    },
                    Err(_) => return Poll::Ready(None),
                }
            }
            let version = Arc::clone(&self.versions.borrow_and_update());
            match self.step(&version, clock::now()) {
                SubscriberStep::Send(shared) => {
                    self.next = NextVersionCheck::OnChange(None);
                    return Poll::Ready(Some(shared));
                }
                SubscriberStep::Wait(until) => self.next = NextVersionCheck::OnChange(until),
            }
        }
    }

    fn step(&mut self, version: &Arc<CatalogVersion>, now: Instant) -> SubscriberStep {
        let is_ahead =
            |held: Cursor| held.incarnation == version.state.incarnation() && held.revision > version.revision;
        if self.cursor.is_some_and(is_ahead) && now < self.behind_until {
            return SubscriberStep::Wait(Some(self.behind_until));
        }
        // The region is not initialized yet.
        let Some(shared) = self.build_filtered_update(version) else {
            return SubscriberStep::Wait(None);
        };
        let update = shared.update();
        let is_empty =
            !update.full && update.upserts.is_empty() && update.removed.is_empty() && self.previous_scope.is_none();
        self.cursor = Some(update.held);
        if is_empty && let Some((last, _)) = &self.last_sent {
            let quiet_until = self.last_sent_at + CURSOR_UPDATE_DELAY;
            if *last == update.held {
                return SubscriberStep::Wait(None);
            }
            // Nothing visible changed, so the cursor-only update can wait.
            if now < quiet_until {
                return SubscriberStep::Wait(Some(quiet_until));
            }
        }
        self.last_sent = Some((update.held, Arc::clone(&version.state)));
        self.last_sent_at = now;
        self.previous_scope = None;
        SubscriberStep::Send(shared)
    }

    fn build_filtered_update(&mut self, version: &Arc<CatalogVersion>) -> Option<SharedUpdate> {
        self.cursor
            .take_if(|_| self.legacy_egress.is_some() && self.last_sent.is_none());
        let mut shared = self.build_update(version)?;
        let Some(filter) = &mut self.legacy_egress else {
            return Some(shared);
        };
        let (needs_snapshot, is_active) = (filter.observe(shared.update(), &version.state), filter.is_active);
        if needs_snapshot {
            self.cursor = None;
            shared = self.build_update(version)?;
        }
        Some(match is_active {
            true => SharedUpdate::unshared(withhold_direct_egress(shared.into_update())),
            false => shared,
        })
    }

    fn build_update(&self, version: &Arc<CatalogVersion>) -> Option<SharedUpdate> {
        let restrict = |update| match self.visibility {
            ScopeVisibility::InsideWithoutDirect => hide_direct_endpoints(update, &version.state),
            _ => update,
        };
        let snapshot = || self.scope.snapshot(version).map(restrict).map(SharedUpdate::unshared);
        let Some(touched) = self.cursor.and_then(|held| self.scope.missed_changes(version, held)) else {
            return snapshot();
        };
        let build_delta = || self.scope.build_delta(version, &touched);
        let Some(old) = &self.previous_scope else {
            let cache = &self.update_cache;
            return cache.get_or_make(version, &self.visibility, &touched, || build_delta().map(restrict));
        };
        let mut update = build_delta()?;
        // After a resume, the catalog state that the subscriber was last sent is unknown.
        let shown = self.last_sent.as_ref().map(|(_, shown)| shown.as_ref());
        if !self.scope.apply_scope_change(&mut update, old, shown, &version.state) {
            return snapshot();
        }
        Some(SharedUpdate::unshared(restrict(update)))
    }
}
