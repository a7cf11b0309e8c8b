//! Splits values that are too large for one sled entry. The first part is stored under the value's own key, so small
//! values keep the format of earlier versions. The other parts go under reserved keys in the same tree, so one atomic
//! batch writes them all.

use std::{cell::RefCell, collections::BTreeMap};

/// Largest value of one sled entry: sixteen of them stay under a quarter of a segment. Versions before 0.3.0 stored nothing larger.
pub(super) const PART_BYTES: usize = 132 * 1024;
/// First byte of the keys that hold the extra parts of split values. These keys sort after all others.
pub(super) const RESERVED: u8 = 0xff;

/// A sled tree that holds values of any size.
pub(super) struct LargeValueTree {
    tree: sled::Tree,
    /// The number of extra parts of each split value. Kept in memory, so that small values cost no extra lookup.
    extra_parts: RefCell<BTreeMap<Vec<u8>, u32>>,
}

/// Builds the key of a split value's extra part: the reserved byte, the value's key and the part's number, from 1.
fn build_part_key(key: &[u8], number: u32) -> Vec<u8> {
    [&[RESERVED], key, &number.to_be_bytes()].concat()
}

impl LargeValueTree {
    pub(super) fn open(tree: sled::Tree) -> sled::Result<Self> {
        let mut extra_parts = BTreeMap::new();
        for key in tree.scan_prefix([RESERVED]).keys() {
            if let Some((key, _number)) = key?[1..].split_last_chunk::<4>() {
                *extra_parts.entry(key.to_vec()).or_default() += 1;
            }
        }
        let extra_parts = RefCell::new(extra_parts);
        Ok(Self { tree, extra_parts })
    }

    pub(super) fn get(&self, key: &[u8]) -> sled::Result<Option<sled::IVec>> {
        self.tree.get(key)?.map(|first| self.join_parts(key, first)).transpose()
    }

    /// Iterates in key order from `from`, with split values reassembled.
    pub(super) fn range(&self, from: &[u8]) -> impl Iterator<Item = sled::Result<(sled::IVec, sled::IVec)>> {
        self.tree.range(from..[RESERVED].as_slice()).map(|entry| {
            let (key, first) = entry?;
            let value = self.join_parts(&key, first)?;
            Ok((key, value))
        })
    }

    fn join_parts(&self, key: &[u8], first: sled::IVec) -> sled::Result<sled::IVec> {
        let Some(count) = self.extra_parts.borrow().get(key).copied() else {
            return Ok(first);
        };
        let mut value = first.to_vec();
        for number in 1..=count {
            let missing = || sled::Error::ReportableBug(format!("part {number} of record {key:?} is missing"));
            value.extend_from_slice(&self.tree.get(build_part_key(key, number))?.ok_or_else(missing)?);
        }
        Ok(value.into())
    }

    /// Applies all changes atomically. After an error the tree must be reopened.
    pub(super) fn write(&self, changes: Vec<(Vec<u8>, Option<Vec<u8>>)>) -> sled::Result<()> {
        let (mut batch, mut extra_parts) = (sled::Batch::default(), self.extra_parts.borrow_mut());
        for (key, value) in changes {
            for number in 1..=extra_parts.remove(&key).unwrap_or(0) {
                batch.remove(build_part_key(&key, number));
            }
            let Some(value) = value else {
                batch.remove(key);
                continue;
            };
            let (first, rest) = value.split_at(value.len().min(PART_BYTES));
            for (number, part) in (1..).zip(rest.chunks(PART_BYTES)) {
                batch.insert(build_part_key(&key, number), part);
                extra_parts.insert(key.clone(), number);
            }
            batch.insert(key, first);
        }
        self.tree.apply_batch(batch)
    }

    pub(super) fn clear(&self) -> sled::Result<()> {
        self.extra_parts.borrow_mut().clear();
        self.tree.clear()
    }
}
