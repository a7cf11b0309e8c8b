//! Produces one sidecar's updates. Between them it holds no catalog version and no timer.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use mesh::{
    model::{CatalogResource, CatalogUpdate, Cursor, Namespace, ResourceKey, Revision, ServiceName},
    route::Recipients,
    runtime::clock,
};
use prost::Message as _;
use proto::registry::v1 as pb;
use tokio::time::Instant;

use super::{FeedState, Mailbox, SidecarFeed};
use crate::store::{
    catalog::CatalogState,
    watch::{
        pacing::{CATCH_UP_TIMEOUT, COALESCE_INTERVAL, LazyTimer},
        shared_update::{SharedUpdate, start_grpc_frame},
    },
};

/// How often to check whether this node has reached the sidecar's cursor.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);
/// A sidecar's buffers keep the size of the largest message.
const COMMON_MESSAGE_BYTES: usize = 15 * 1024;

#[derive(Debug)]
pub(crate) struct SidecarSubscriber {
    feed: Arc<SidecarFeed>,
    id: u64,
    mailbox: Arc<Mailbox>,
    namespace: Namespace,
    /// The groups whose resources the sidecar has.
    groups: BTreeSet<Recipients>,
    /// The groups of the next update, which is then sent even if it is empty.
    next_groups: Option<BTreeSet<Recipients>>,
    position: Position,
    not_before: Instant,
    timer: LazyTimer,
}

#[derive(Debug)]
enum Position {
    New,
    /// The sidecar's cursor, and until when this node may take to reach it.
    Resuming(Cursor, Instant),
    /// The mailbox says what the sidecar has missed.
    Following,
}

pub(crate) struct SidecarUpdate {
    pub(crate) own: CatalogUpdate,
    /// The rest of a snapshot: the encoded resources of one message each.
    common: Vec<Bytes>,
}

impl SidecarFeed {
    /// `held` is the sidecar's cursor, with the services that it had loaded then.
    pub(in crate::store::watch) fn subscribe(
        self: &Arc<Self>,
        namespace: Namespace,
        services: &BTreeSet<ServiceName>,
        held: Option<(Cursor, &BTreeSet<ServiceName>)>,
    ) -> SidecarSubscriber {
        let (mut feed, now) = (self.0.lock(), clock::now());
        feed.next_id += 1;
        SidecarSubscriber {
            feed: Arc::clone(self),
            id: feed.next_id,
            mailbox: Arc::new(Mailbox {
                last: u64::MAX.into(),
                ..Mailbox::default()
            }),
            groups: held
                .map(|(_, loaded)| Recipients::of_sidecar(&namespace, loaded))
                .unwrap_or_default(),
            next_groups: Some(Recipients::of_sidecar(&namespace, services)),
            namespace,
            position: held.map_or(Position::New, |(cursor, _)| {
                Position::Resuming(cursor, now + CATCH_UP_TIMEOUT)
            }),
            not_before: now,
            timer: LazyTimer::default(),
        }
    }
}

impl SidecarSubscriber {
    pub(in crate::store::watch) fn mailbox(&self) -> Arc<Mailbox> {
        Arc::clone(&self.mailbox)
    }

    pub(crate) fn set_services(&mut self, services: &BTreeSet<ServiceName>) {
        self.next_groups = Some(Recipients::of_sidecar(&self.namespace, services));
        self.not_before = clock::now();
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<SidecarUpdate> {
        self.mailbox.waker.register(cx.waker());
        while self.next_groups.is_some() || self.mailbox.first.load(Ordering::Acquire) != Mailbox::EMPTY {
            ready!(self.timer.poll(self.not_before, cx));
            if let Some(update) = self.build_update() {
                self.not_before = clock::now() + COALESCE_INTERVAL;
                return Poll::Ready(update);
            }
            self.not_before = clock::now() + CATCH_UP_INTERVAL;
        }
        Poll::Pending
    }

    /// Returns `None` while this node is behind the sidecar.
    fn build_update(&mut self) -> Option<SidecarUpdate> {
        let mut feed = self.feed.0.lock();
        let (state, cursor) = (Arc::clone(&feed.state), feed.cursor);
        let held = self
            .find_held_revision(&feed)?
            .filter(|held| (feed.floor..=cursor.revision).contains(held));
        let mut own = CatalogUpdate {
            region: state.region()?.clone(),
            held: cursor,
            full: held.is_none(),
            upserts: Vec::new(),
            removed: Vec::new(),
            committed_at: None,
        };
        self.position = Position::Following;
        self.mailbox.first.store(Mailbox::EMPTY, Ordering::Release);
        self.mailbox.last.fetch_min(cursor.revision.0, Ordering::AcqRel);

        let mut keys = BTreeSet::new();
        let missed = feed
            .changes
            .iter()
            .rev()
            .take_while(|change| held.is_some_and(|held| change.revision > held));
        for change in missed.filter(|change| self.groups.contains(&change.to)) {
            keys.insert(change.key.clone());
            own.committed_at = Some(change.at);
        }
        // The groups whose resources must be sent or removed as a whole.
        let mut switched = BTreeSet::new();
        if let Some(next) = self.next_groups.take() {
            feed.leave(self.id, self.groups.difference(&next));
            for group in &next {
                feed.members
                    .entry(group.clone())
                    .or_default()
                    .insert(self.id, Arc::clone(&self.mailbox));
            }
            switched = &self.groups ^ &next;
            self.groups = next;
        }
        if own.full {
            switched = &self.groups - &[Recipients::All].into();
            // Not in the common part, because earlier releases get fewer roots.
            keys.extend(
                state
                    .foreign_domains()
                    .map(|it| ResourceKey::ForeignDomain(it.domain.name().clone())),
            );
        }
        let objects = switched.iter().flat_map(|group| feed.rules.objects_for(group));
        keys.extend(objects.cloned().map(ResourceKey::Object));
        for key in keys {
            let resource = match &key {
                ResourceKey::Object(id) => feed.rules.find(id, &self.groups, &state),
                // The sidecar itself drops the endpoints of a service that it unloads.
                ResourceKey::Endpoint(service, _) if switched.contains(&Recipients::CallersOf(service.clone())) => {
                    continue;
                }
                _ => state.resource(&key),
            };
            match resource {
                Some(resource) => own.upserts.push(resource),
                None => own.removed.push(key),
            }
        }
        let common = own.full.then(|| CommonSnapshot::prepare(&feed, &self.groups));
        drop(feed);

        for group in switched.intersection(&self.groups) {
            if let Recipients::CallersOf(service) = group {
                own.upserts
                    .extend(state.endpoints(service).cloned().map(CatalogResource::Endpoint));
            }
        }
        let common = common.map(|common| common.encode(&state)).unwrap_or_default();
        Some(SidecarUpdate { own, common })
    }

    /// The revision up to which the sidecar has everything, if any. The outer `None` means to wait for this node.
    #[expect(clippy::option_option, reason = "the caller passes the outer one on")]
    fn find_held_revision(&self, feed: &FeedState) -> Option<Option<Revision>> {
        let newest = feed.cursor;
        match self.position {
            Position::Resuming(held, until) if held.incarnation == newest.incarnation => {
                (held.revision <= newest.revision || clock::now() >= until).then_some(Some(held.revision))
            }
            Position::Following => {
                let before_first = self.mailbox.first.load(Ordering::Acquire).checked_sub(1);
                Some(before_first.map(|held| Revision(held).min(newest.revision)))
            }
            Position::New | Position::Resuming(..) => Some(None),
        }
    }
}

impl Drop for SidecarSubscriber {
    fn drop(&mut self) {
        self.feed.0.lock().leave(self.id, self.groups.iter());
    }
}

/// What is needed to encode the common part of a snapshot without the feed's lock.
struct CommonSnapshot {
    encoded: Arc<OnceLock<Vec<Bytes>>>,
    objects: Vec<CatalogResource>,
}

impl CommonSnapshot {
    fn prepare(feed: &FeedState, groups: &BTreeSet<Recipients>) -> Self {
        let (encoded, mut objects) = (Arc::clone(&feed.common_snapshot), Vec::new());
        if encoded.get().is_none() {
            let ids = feed.rules.objects_for(&Recipients::All);
            objects.extend(ids.filter_map(|id| feed.rules.find(id, groups, &feed.state)));
        }
        Self { encoded, objects }
    }

    fn encode(self, state: &CatalogState) -> Vec<Bytes> {
        let encode = || {
            let keys = state.service_definition_keys().chain(state.common_keys());
            let records = keys.filter(|key| !matches!(key, ResourceKey::Object(_) | ResourceKey::ForeignDomain(_)));
            let (mut messages, mut message) = (Vec::new(), Vec::new());
            for resource in records.filter_map(|key| state.resource(&key)).chain(self.objects) {
                if message.len() >= COMMON_MESSAGE_BYTES {
                    messages.push(std::mem::take(&mut message).into());
                }
                // Concatenated protobuf messages decode as one.
                message.extend(
                    pb::Update {
                        upserts: vec![resource.into()],
                        ..pb::Update::default()
                    }
                    .encode_to_vec(),
                );
            }
            messages.push(message.into());
            messages
        };
        self.encoded.get_or_init(encode).clone()
    }
}

impl SidecarUpdate {
    /// Returns the bytes of the gRPC stream, tagged with the sequence number of the sidecar's interest.
    pub(crate) fn encode(self, interest: u64) -> impl Iterator<Item = Bytes> + Send {
        let head = CatalogUpdate {
            region: self.own.region.clone(),
            upserts: Vec::new(),
            removed: Vec::new(),
            ..self.own
        };
        let frame = move |resources: Bytes| {
            let head = pb::Update {
                interest,
                more: true,
                ..head.clone().into()
            };
            [start_grpc_frame(&[], &head, resources.len()), resources]
        };
        self.common
            .into_iter()
            .flat_map(frame)
            .chain(SharedUpdate::unshared(self.own).into_messages(interest))
    }
}
