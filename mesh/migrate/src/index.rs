//! Lookups whose cost does not grow with the size of the input. Deterministic, no I/O.

use std::collections::BTreeMap;

use crate::names::LabelMap;

/// Items by a name that several may have.
pub(crate) struct NameIndex<T>(BTreeMap<String, Vec<T>>);

impl<T> NameIndex<T> {
    pub(crate) fn new<'a>(items: impl IntoIterator<Item = (&'a str, T)>) -> Self {
        let mut index = BTreeMap::<_, Vec<_>>::new();
        for (name, item) in items {
            index.entry(name.to_owned()).or_default().push(item);
        }
        Self(index)
    }

    pub(crate) fn get(&self, name: &str) -> &[T] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }
}

/// Finds the items of a list by their labels or selectors.
#[derive(Default)]
pub(crate) struct LabelIndex {
    all: Vec<usize>,
    /// For each key, the positions of the items without it, and of those with each value.
    keys: BTreeMap<String, (Vec<usize>, NameIndex<usize>)>,
}

impl LabelIndex {
    pub(crate) fn insert(&mut self, labels: &LabelMap, position: usize) {
        for key in labels.keys() {
            self.keys
                .entry(key.clone())
                .or_insert_with(|| (self.all.clone(), NameIndex::new([])));
        }
        for (key, (without, values)) in &mut self.keys {
            labels
                .get(key)
                .map_or(without, |value| values.0.entry(value.clone()).or_default())
                .push(position);
        }
        self.all.push(position);
    }

    /// The sorted positions of at least those items that give no key of `labels` another value.
    pub(crate) fn candidates(&self, labels: &LabelMap) -> impl Iterator<Item = usize> + use<> {
        let lists = labels.iter().filter_map(|(key, value)| {
            let (without, values) = self.keys.get(key)?;
            Some([without.as_slice(), values.get(value)])
        });
        let shortest = lists.min_by_key(|[without, with]| without.len() + with.len());
        let mut found = shortest.map_or_else(|| self.all.clone(), |lists| lists.concat());
        found.sort_unstable();
        found.dedup();
        found.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_come_from_the_most_selective_label() {
        let labels = |app: usize| LabelMap::from([("app".into(), app.to_string()), ("team".into(), "shop".into())]);
        let mut index = LabelIndex::default();
        index.insert(&LabelMap::new(), 0);
        (1..1000).for_each(|app| index.insert(&labels(app), app));
        index.insert(&LabelMap::from([("tier".into(), "web".into())]), 1000);
        assert_eq!(Vec::from_iter(index.candidates(&labels(7))), [0, 7, 1000]);
        assert_eq!(index.candidates(&LabelMap::new()).count(), 1001);
    }
}
