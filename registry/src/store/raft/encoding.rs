//! Chooses the encoding of log entries and of requests between nodes, so that a region runs with nodes of several releases.
//!
//! | feature level | version byte | commands |
//! |---|---|---|
//! | up to 2 (release 0.1.0) | 1 | `catalog::level_2` |
//! | 3 to 5 (release 0.2.0) | 1 | current |
//! | 6 and later | 2 | current |
//!
//! A node writes the encoding of its region's level, which every member can read. Version 1 alone does not say how commands
//! are encoded, and neither does the level: 0.2.0 also wrote its own encoding at level 2. So the likelier encoding is tried
//! first, and an encoding is accepted only if it uses every byte.

use std::sync::Arc;

use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    NodeAddresses,
    type_config::{
        CodecError, LogId, RaftEntry, TypeConfig, VERSION, VERSION_UNAMBIGUOUS, Vote, decode_versioned,
        encode_as_version,
    },
    wire::{NodeRequest, NodeRequestRef, RequestEnvelope},
};
use crate::store::catalog::{RELEASE_0_1_LEVEL, UNAMBIGUOUS_LEVEL, level_2};

/// A value that is encoded differently at level 2 if it contains commands.
pub(crate) trait VersionedEncode: Serialize + Sync {
    /// The value in the older encoding of feature level 2. `None` if that equals the current encoding, or if the value
    /// has a command of a later level.
    fn to_level_2(&self) -> Option<impl Serialize> {
        None::<()>
    }
}

/// A value that can be decoded from both the current encoding and that of feature level 2.
pub(crate) trait VersionedDecode: DeserializeOwned {
    type Level2: DeserializeOwned;

    fn from_level_2(value: Self::Level2) -> Self;
}

/// Encodes for a region at this feature level.
pub(crate) fn encode_for_level<T: VersionedEncode>(
    what: &'static str,
    value: &T,
    level: u32,
) -> Result<Vec<u8>, CodecError> {
    if level <= RELEASE_0_1_LEVEL
        && let Some(value) = value.to_level_2()
    {
        return encode_as_version(VERSION, what, &value);
    }
    match level {
        UNAMBIGUOUS_LEVEL.. => encode_as_version(VERSION_UNAMBIGUOUS, what, value),
        _ => encode_as_version(VERSION, what, value),
    }
}

/// Decodes a request for a node whose region is at this feature level.
pub(crate) fn decode_request<T: VersionedDecode>(bytes: &[u8], level: u32) -> Result<RequestEnvelope<T>, CodecError> {
    let request = (level == RELEASE_0_1_LEVEL).then(|| decode_level_2(bytes)).flatten();
    request.map_or_else(|| decode_any_level("request", bytes), Ok)
}

/// Decodes an entry of the log on disk, which may have been written at any level.
pub(crate) fn decode_entry(bytes: &[u8]) -> Result<RaftEntry, CodecError> {
    decode_any_level("log entry", bytes)
}

/// Decodes a value of unknown feature level, trying the current encoding first. Level 2 data cannot be mistaken for it:
/// its `Import` is longer, and its lease commands have names and epochs where current commands have service names and
/// flags.
fn decode_any_level<T: VersionedDecode>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let known = decode_exact(bytes).or_else(|| decode_level_2(bytes));
    known.map_or_else(|| decode_versioned(what, bytes), Ok)
}

fn decode_level_2<T: VersionedDecode>(bytes: &[u8]) -> Option<T> {
    decode_exact(bytes).map(T::from_level_2)
}

/// Decodes a value of version 1. Returns `None` for another version, or if bytes are left over.
fn decode_exact<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?).ok()?;
    rest.is_empty().then_some(value)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Level2Entry {
    log_id: LogId,
    payload: Level2Payload,
}

#[derive(Serialize, Deserialize)]
enum Level2Payload {
    Blank,
    Normal(level_2::Level2Batch),
    Membership(openraft::Membership<u64, NodeAddresses>),
}

impl VersionedEncode for RaftEntry {
    fn to_level_2(&self) -> Option<impl Serialize> {
        to_level_2_entry(self)
    }
}

fn to_level_2_entry(entry: &RaftEntry) -> Option<Level2Entry> {
    let payload = match &entry.payload {
        EntryPayload::Blank => Level2Payload::Blank,
        EntryPayload::Normal(batch) => Level2Payload::Normal(level_2::Level2Batch::from_current(batch)?),
        EntryPayload::Membership(members) => Level2Payload::Membership(members.clone()),
    };
    let log_id = entry.log_id;
    Some(Level2Entry { log_id, payload })
}

impl VersionedDecode for RaftEntry {
    type Level2 = Level2Entry;

    fn from_level_2(Level2Entry { log_id, payload }: Level2Entry) -> Self {
        let payload = match payload {
            Level2Payload::Blank => EntryPayload::Blank,
            Level2Payload::Normal(batch) => EntryPayload::Normal(Arc::new(batch.into_current())),
            Level2Payload::Membership(members) => EntryPayload::Membership(members),
        };
        Self { log_id, payload }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Level2AppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Level2Entry>,
    leader_commit: Option<LogId>,
}

impl VersionedEncode for AppendEntriesRequest<TypeConfig> {
    fn to_level_2(&self) -> Option<impl Serialize> {
        Some(Level2AppendRequest {
            vote: self.vote,
            prev_log_id: self.prev_log_id,
            entries: self.entries.iter().map(to_level_2_entry).collect::<Option<_>>()?,
            leader_commit: self.leader_commit,
        })
    }
}

impl VersionedDecode for AppendEntriesRequest<TypeConfig> {
    type Level2 = Level2AppendRequest;

    fn from_level_2(append: Level2AppendRequest) -> Self {
        Self {
            vote: append.vote,
            prev_log_id: append.prev_log_id,
            entries: append.entries.into_iter().map(RaftEntry::from_level_2).collect(),
            leader_commit: append.leader_commit,
        }
    }
}

/// The level 2 form of a forwarded proposal. Other node requests contain no commands.
#[derive(Serialize, Deserialize)]
pub(crate) enum Level2NodeRequest {
    Propose {
        commands: Vec<level_2::Level2Command>,
        patience_ms: u64,
    },
}

impl VersionedEncode for NodeRequestRef<'_> {
    fn to_level_2(&self) -> Option<impl Serialize> {
        let Self::Propose { commands, patience_ms } = self else {
            return None;
        };
        let commands = commands.iter().copied().map(level_2::Level2Command::from_current);
        Some(Level2NodeRequest::Propose {
            commands: commands.collect::<Option<_>>()?,
            patience_ms: *patience_ms,
        })
    }
}

/// Only requests without commands are sent in their owned form.
impl VersionedEncode for NodeRequest {}

impl VersionedDecode for NodeRequest {
    type Level2 = Level2NodeRequest;

    fn from_level_2(Level2NodeRequest::Propose { commands, patience_ms }: Level2NodeRequest) -> Self {
        let commands = commands.into_iter().map(level_2::Level2Command::into_current).collect();
        Self::Propose { commands, patience_ms }
    }
}

impl<T: VersionedEncode> VersionedEncode for RequestEnvelope<&T> {
    fn to_level_2(&self) -> Option<impl Serialize> {
        Some(RequestEnvelope {
            group: self.group,
            from: self.from,
            to: self.to,
            members_at: self.members_at,
            body: self.body.to_level_2()?,
        })
    }
}

impl<T: VersionedDecode> VersionedDecode for RequestEnvelope<T> {
    type Level2 = RequestEnvelope<T::Level2>;

    fn from_level_2(envelope: Self::Level2) -> Self {
        Self {
            group: envelope.group,
            from: envelope.from,
            to: envelope.to,
            members_at: envelope.members_at,
            body: T::from_level_2(envelope.body),
        }
    }
}

macro_rules! without_commands {
    ($($request:ty),*) => {$(
        impl VersionedEncode for $request {}

        impl VersionedDecode for $request {
            type Level2 = Self;

            fn from_level_2(request: Self) -> Self {
                request
            }
        }
    )*};
}

without_commands!((), VoteRequest<u64>, InstallSnapshotRequest<TypeConfig>);

/// Fuzz entry point: tries to decode the bytes as each request type.
pub(crate) fn fuzz_requests(bytes: &[u8]) {
    fn fuzz_request_type<T: VersionedDecode>(bytes: &[u8]) {
        // Decoding may fail; it just must not panic.
        let _ = decode_request::<T>(bytes, RELEASE_0_1_LEVEL).is_ok();
    }
    fuzz_request_type::<AppendEntriesRequest<TypeConfig>>(bytes);
    fuzz_request_type::<VoteRequest<u64>>(bytes);
    fuzz_request_type::<InstallSnapshotRequest<TypeConfig>>(bytes);
    fuzz_request_type::<NodeRequest>(bytes);
    fuzz_request_type::<()>(bytes);
}

#[cfg(test)]
mod tests;
