//! Immutable labels of workloads and endpoints. A workload's lease, its endpoints and all catalog views share one
//! allocation. Serialized as a map.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
};

/// A sorted map of label keys to values.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Labels(Option<Arc<[LabelPair]>>);

type LabelPair = (Box<str>, Box<str>);

impl Labels {
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        let all = self.as_slice();
        let at = all.binary_search_by(|(known, _)| known.as_ref().cmp(key)).ok()?;
        Some(&all[at].1)
    }

    /// Whether every label in `others` is present with the same value.
    #[must_use]
    pub fn has_all(&self, others: &Self) -> bool {
        others.iter().all(|(key, value)| self.get(key) == Some(value))
    }

    /// Iterates over the labels in key order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.as_slice().iter().map(|(key, value)| (&**key, &**value))
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.as_slice().len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Reuses `other`'s allocation if the labels are equal.
    pub fn share_allocation(&mut self, other: &Self) {
        if self == other {
            self.0.clone_from(&other.0);
        }
    }

    /// Whether both share one allocation.
    #[must_use]
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    fn as_slice(&self) -> &[LabelPair] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Sorts and deduplicates the pairs. The last value of a duplicate key wins.
    fn from_pairs(mut all: Vec<LabelPair>) -> Self {
        // Input is usually sorted already, which makes this stable sort cheap.
        all.sort_by(|one, other| one.0.cmp(&other.0));
        all.dedup_by(|next, kept| {
            let is_same = next.0 == kept.0;
            if is_same {
                std::mem::swap(&mut next.1, &mut kept.1);
            }
            is_same
        });
        Self((!all.is_empty()).then(|| all.into()))
    }
}

impl<K: Into<Box<str>>, V: Into<Box<str>>> FromIterator<(K, V)> for Labels {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(labels: T) -> Self {
        let labels = labels.into_iter().map(|(key, value)| (key.into(), value.into()));
        Self::from_pairs(labels.collect())
    }
}

impl From<&Labels> for BTreeMap<String, String> {
    fn from(labels: &Labels) -> Self {
        let labels = labels.iter();
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct LabelsVisitor;

        impl<'de> Visitor<'de> for LabelsVisitor {
            type Value = Labels;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map of strings")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Labels, A::Error> {
                // Do not trust the length hint for preallocation.
                let mut all = Vec::with_capacity(map.size_hint().unwrap_or(0).min(8));
                while let Some(label) = map.next_entry()? {
                    all.push(label);
                }
                Ok(Labels::from_pairs(all))
            }
        }

        from.deserialize_map(LabelsVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_serialize_as_a_map() {
        for pairs in [
            &[][..],
            &[("app", "pay")],
            &[("version", "v1"), ("app", "pay"), ("b", "")],
        ] {
            let map: BTreeMap<String, String> = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
            let labels: Labels = pairs.iter().copied().collect();
            assert_eq!(BTreeMap::from(&labels), map);
            let bytes = postcard::to_vec(&labels).unwrap();
            assert_eq!(bytes, postcard::to_vec(&map).unwrap());
            assert_eq!(postcard::from_bytes::<Labels>(&bytes).unwrap(), labels);
            let text = serde_json::to_string(&labels).unwrap();
            assert_eq!(text, serde_json::to_string(&map).unwrap());
            assert_eq!(serde_json::from_str::<Labels>(&text).unwrap(), labels);
        }
    }

    #[test]
    fn last_duplicate_key_wins() {
        let labels: Labels = [("b", "1"), ("a", "2"), ("b", "3"), ("b", "4")].into_iter().collect();
        assert_eq!(labels.iter().collect::<Vec<_>>(), [("a", "2"), ("b", "4")]);
        assert_eq!((labels.get("b"), labels.get("c"), labels.len()), (Some("4"), None, 2));
    }

    #[test]
    fn equal_labels_share_an_allocation() {
        let made = |value: &str| -> Labels { [("app", value)].into_iter().collect() };
        let (pay, cart) = (made("pay"), made("cart"));
        let (mut same, mut other) = (made("pay"), made("pay"));
        same.share_allocation(&pay);
        other.share_allocation(&cart);
        assert!(same.ptr_eq(&pay) && !other.ptr_eq(&cart) && other == pay);
    }
}
