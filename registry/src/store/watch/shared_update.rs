//! Updates shared between subscribers. A small update is built and encoded once for all subscribers that have the same
//! visibility and missed the same changes.

use std::sync::{Arc, OnceLock, Weak};

use bytes::{BufMut, Bytes, BytesMut};
use mesh::model::{CatalogUpdate, Cursor, Timestamp};
use parking_lot::Mutex;
use prost::Message as _;
use proto::registry::v1 as pb;

use super::{
    CatalogVersion, UpdateChunks,
    scope::{ChangeId, MissedChange, ScopeVisibility},
    split_into_chunks,
};
use crate::store::legacy::ClientVersion;

/// Maximum cached updates per catalog version. Up-to-date subscribers mostly miss the same few changes.
const CACHED_UPDATES_MAX: usize = 32;
/// Maximum changes in a cached update. Larger ones are rare and use too much memory.
const CACHED_CHANGES_MAX: usize = 64;
/// gRPC message prefix: a compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

/// An update for a subscriber, possibly shared with others.
#[derive(Clone, Debug)]
pub struct SharedUpdate(Arc<SharedWatchUpdateInner>);

#[derive(Debug)]
struct SharedWatchUpdateInner {
    update: CatalogUpdate,
    /// The encoded messages with interest sequence number 0, built on first use. `None` if the update is not shared.
    wire: Option<OnceLock<Vec<Bytes>>>,
}

impl SharedUpdate {
    pub(crate) fn unshared(update: CatalogUpdate) -> Self {
        Self(Arc::new(SharedWatchUpdateInner { update, wire: None }))
    }

    fn shared(update: CatalogUpdate) -> Self {
        let wire = Some(OnceLock::new());
        Self(Arc::new(SharedWatchUpdateInner { update, wire }))
    }

    #[must_use]
    pub fn update(&self) -> &CatalogUpdate {
        &self.0.update
    }

    /// The subscriber's cursor after this update.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.0.update.held
    }

    /// When the oldest change in the update was committed.
    #[must_use]
    pub fn committed_at(&self) -> Option<Timestamp> {
        self.0.update.committed_at
    }

    /// Unwraps the update, cloning it if it is still shared.
    #[must_use]
    pub fn into_update(self) -> CatalogUpdate {
        Arc::try_unwrap(self.0).map_or_else(|shared| shared.update.clone(), |made| made.update)
    }

    /// Encodes the update, tagged with the sequence number of the subscriber's interest (its list of watched services).
    #[must_use]
    pub fn into_messages(self, interest: u64) -> EncodedMessages {
        self.into_messages_for_version(ClientVersion::Current, interest)
    }

    /// Like [`Self::into_messages`], in the form that a subscriber of this release can decode.
    pub(crate) fn into_messages_for_version(self, release: ClientVersion, interest: u64) -> EncodedMessages {
        if self.0.wire.is_some() && release == ClientVersion::Current {
            return EncodedMessages(UpdateMessageSource::Shared {
                made: self.0,
                interest,
                next: 0,
            });
        }
        let mut chunks = split_into_chunks(self.into_update());
        chunks.head.interest = interest;
        EncodedMessages(UpdateMessageSource::Own(Box::new(chunks), release))
    }
}

/// Iterator over an update's encoded, gRPC-framed messages.
#[derive(Debug)]
pub struct EncodedMessages(UpdateMessageSource);

#[derive(Debug)]
enum UpdateMessageSource {
    Shared {
        made: Arc<SharedWatchUpdateInner>,
        interest: u64,
        next: usize,
    },
    /// Encoded on demand, so that a slow subscriber's update is not in memory both encoded and unencoded.
    Own(Box<UpdateChunks>, ClientVersion),
}

impl Iterator for EncodedMessages {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        match &mut self.0 {
            UpdateMessageSource::Own(chunks, release) => {
                let mut chunk = chunks.next()?;
                release.rewrite_for_proxy(&mut chunk);
                Some(encode_grpc_frame(&[], &chunk))
            }
            UpdateMessageSource::Shared { made, interest, next } => {
                let chunks = || split_into_chunks(made.update.clone());
                let encode = || chunks().map(|chunk| encode_grpc_frame(&[], &chunk)).collect();
                let message = made.wire.as_ref()?.get_or_init(encode).get(*next)?;
                *next += 1;
                Some(append_interest_field(message, *interest))
            }
        }
    }
}

/// Builds one gRPC frame from already encoded fields, followed by the fields of `message`.
fn encode_grpc_frame(encoded: &[u8], message: &pb::Update) -> Bytes {
    start_grpc_frame(encoded, message, 0)
}

/// Like [`encode_grpc_frame`], for a frame to which the caller appends `rest` bytes of further fields.
pub(super) fn start_grpc_frame(encoded: &[u8], message: &pb::Update, rest: usize) -> Bytes {
    let len = encoded.len() + message.encoded_len();
    let mut bytes = BytesMut::with_capacity(GRPC_PREFIX_BYTES + len);
    bytes.put_u8(0);
    // A chunk is far smaller than 4 GiB.
    bytes.put_u32(u32::try_from(len + rest).unwrap_or(u32::MAX));
    bytes.put_slice(encoded);
    // Cannot fail: the buffer grows as needed.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

/// Sets the interest sequence number of a message that was encoded without one, by appending the field; protobuf allows
/// fields in any order.
fn append_interest_field(message: &Bytes, interest: u64) -> Bytes {
    if interest == 0 {
        return message.clone();
    }
    let lacking = pb::Update {
        interest,
        ..pb::Update::default()
    };
    encode_grpc_frame(message.get(GRPC_PREFIX_BYTES..).unwrap_or_default(), &lacking)
}

/// Shared updates for the most recently requested catalog version.
#[derive(Debug, Default)]
pub(super) struct WatchUpdateCache {
    /// The cached updates. The lock guards nothing else.
    table: Mutex<CachedUpdates>,
}

#[derive(Debug, Default)]
struct CachedUpdates {
    version: Weak<CatalogVersion>,
    entries: Vec<CachedUpdate>,
}

#[derive(Debug)]
struct CachedUpdate {
    visibility: ScopeVisibility,
    changes: Vec<ChangeId>,
    update: SharedUpdate,
}

impl WatchUpdateCache {
    /// Returns the cached update to `version` for subscribers with this visibility that missed exactly `changes`,
    /// building it on a miss.
    pub(super) fn get_or_make(
        &self,
        version: &Arc<CatalogVersion>,
        visibility: &ScopeVisibility,
        changes: &[MissedChange<'_>],
        make: impl FnOnce() -> Option<CatalogUpdate>,
    ) -> Option<SharedUpdate> {
        // Empty updates are trivial to build, and large ones are not cached.
        if changes.is_empty() || changes.len() > CACHED_CHANGES_MAX {
            return make().map(SharedUpdate::unshared);
        }
        let mut table = self.table.lock();
        if table.version.as_ptr() != Arc::as_ptr(version) {
            table.version = Arc::downgrade(version);
            table.entries.clear();
        }
        let ids = || changes.iter().map(|change| change.id);
        let matches =
            |entry: &&CachedUpdate| entry.changes.iter().copied().eq(ids()) && entry.visibility == *visibility;
        if let Some(entry) = table.entries.iter().find(matches) {
            return Some(entry.update.clone());
        }
        drop(table);
        let given = SharedUpdate::shared(make()?);
        let mut table = self.table.lock();
        if table.version.as_ptr() == Arc::as_ptr(version) && table.entries.len() < CACHED_UPDATES_MAX {
            table.entries.push(CachedUpdate {
                visibility: visibility.clone(),
                changes: ids().collect(),
                update: given.clone(),
            });
        }
        Some(given)
    }
}
