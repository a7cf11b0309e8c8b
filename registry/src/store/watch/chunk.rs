//! Splits an update into messages of bounded size. Deterministic, no I/O.

use std::{
    iter::{Map, Peekable},
    vec,
};

use mesh::model::{CatalogResource, CatalogUpdate, ResourceKey};
use proto::registry::v1 as pb;

/// A sidecar parses a whole message before it packs what it does not use, and keeps the buffer of the largest one.
const CHUNK_RESOURCES_MAX: usize = 200;
/// Well below gRPC's 4 MiB maximum.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Lazily splits an update into size-limited messages. The receiver applies them together after the last one.
pub fn split_into_chunks(mut update: CatalogUpdate) -> UpdateChunks {
    let (removed, upserts) = (std::mem::take(&mut update.removed), std::mem::take(&mut update.upserts));
    let text: fn(ResourceKey) -> String = |key| key.to_string();
    let message: fn(CatalogResource) -> pb::Resource = Into::into;
    UpdateChunks {
        head: update.into(),
        removed: removed.into_iter().map(text).peekable(),
        upserts: upserts.into_iter().map(message).peekable(),
        has_ended: false,
    }
}

type LazyProtoIter<T, M> = Peekable<Map<vec::IntoIter<T>, fn(T) -> M>>;

/// Iterator over the size-limited messages of one watch update.
#[derive(Debug)]
pub struct UpdateChunks {
    /// The fields that every message of the update repeats.
    pub(super) head: pb::Update,
    removed: LazyProtoIter<ResourceKey, String>,
    upserts: LazyProtoIter<CatalogResource, pb::Resource>,
    has_ended: bool,
}

impl UpdateChunks {
    /// Encoded length of the next item.
    fn next_item_len(&mut self) -> Option<usize> {
        let removed = self.removed.peek().map(String::len);
        removed.or_else(|| self.upserts.peek().map(prost::Message::encoded_len))
    }
}

impl Iterator for UpdateChunks {
    type Item = pb::Update;

    fn next(&mut self) -> Option<pb::Update> {
        if self.has_ended {
            return None;
        }
        let (mut chunk, mut count, mut bytes) = (self.head.clone(), 0, 0);
        while let Some(len) = self.next_item_len() {
            if count > 0 && (count == CHUNK_RESOURCES_MAX || bytes + len > CHUNK_BYTES_MAX) {
                chunk.more = true;
                return Some(chunk);
            }
            (count, bytes) = (count + 1, bytes + len);
            match self.removed.next() {
                Some(key) => chunk.removed.push(key),
                None => chunk.upserts.extend(self.upserts.next()),
            }
        }
        self.has_ended = true;
        Some(chunk)
    }
}
