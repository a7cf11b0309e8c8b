//! A parsed document with the position of each key and value. Deterministic, no I/O.

use std::sync::Arc;

use serde_json::{Number, Value};
use serde_saphyr::granit_parser::Tag;

use super::{YamlError, error::TextPosition};
use crate::input;

/// A key or value. Cloning shares its content.
#[derive(Clone, Debug)]
pub(super) struct YamlNode {
    pub(super) at: TextPosition,
    pub(super) data: YamlData,
}

#[derive(Clone, Debug)]
pub(super) enum YamlData {
    Null,
    Bool(bool),
    Number(Number),
    Text(Arc<str>),
    /// A string with a local tag, as in `!Ref Port`.
    TaggedText(Arc<(LocalTag, Box<str>)>),
    /// The YAML merge key: an unquoted `<<`.
    Merge,
    List(Arc<YamlCollection>),
    /// Alternating keys and values. The keys are strings, sorted and unique.
    Map(Arc<YamlCollection>),
}

/// The name of an application's own tag, without its `!`.
#[derive(Debug)]
pub(super) struct LocalTag(Box<str>);

impl LocalTag {
    /// Longer names are cut, because tags do not count against the limit on alias expansion.
    const LENGTH_MAX: usize = 16;

    pub(super) fn read(tag: &Tag) -> Option<Self> {
        let name: Box<str> = tag.suffix_in_namespace("!")?.chars().take(Self::LENGTH_MAX).collect();
        (!name.is_empty()).then_some(Self(name))
    }
}

#[derive(Debug)]
pub(super) struct YamlCollection {
    pub(super) tag: Option<Box<LocalTag>>,
    pub(super) nodes: Box<[YamlNode]>,
    pub(super) size: AliasExpandedNodeSize,
    /// A key that was written twice, at any depth.
    pub(super) duplicate: Option<Arc<YamlNode>>,
}

/// The size of a YAML node with its aliases expanded. The input limits keep each count far below `u32::MAX`.
#[derive(Clone, Copy, Debug)]
pub(super) struct AliasExpandedNodeSize {
    pub(super) nodes: u32,
    /// Total length of the node's strings.
    pub(super) bytes: u32,
    pub(super) depth: u32,
}

impl YamlCollection {
    pub(super) fn entries(&self) -> &[[YamlNode; 2]] {
        self.nodes.as_chunks().0
    }
}

impl YamlNode {
    pub(super) fn is_null(&self) -> bool {
        matches!(self.data, YamlData::Null)
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.data {
            YamlData::Text(text) => Some(text),
            YamlData::TaggedText(tagged) => Some(&*tagged.1),
            YamlData::Merge => Some("<<"),
            _ => None,
        }
    }

    pub(super) fn collection(&self) -> Option<&YamlCollection> {
        match &self.data {
            YamlData::List(collection) | YamlData::Map(collection) => Some(collection),
            _ => None,
        }
    }

    pub(super) fn size(&self) -> AliasExpandedNodeSize {
        let scalar = AliasExpandedNodeSize {
            nodes: 1,
            bytes: u32::try_from(self.text().map_or(0, str::len)).unwrap_or(u32::MAX),
            depth: 0,
        };
        self.collection().map_or(scalar, |collection| collection.size)
    }

    fn entry(&self, key: &str) -> Option<&[Self; 2]> {
        let YamlData::Map(map) = &self.data else { return None };
        let entries = map.entries();
        let found = entries.binary_search_by(|[other, _]| other.text().cmp(&Some(key)));
        found.ok().map(|at| &entries[at])
    }

    fn get(&self, key: &str) -> Option<&Self> {
        self.entry(key).map(|[_, value]| value)
    }

    /// Follows the first step of a field path. Returns its line, its value and the rest of the path.
    fn follow_path_segment<'a>(&self, path: &'a str) -> Option<(u32, &Self, &'a str)> {
        if let YamlData::List(list) = &self.data {
            let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
            let item = list.nodes.get(index.parse::<usize>().ok()?)?;
            return Some((item.at.line, item, rest));
        }
        // Keys may contain dots, so prefer the longest match.
        let path = path.strip_prefix('.').unwrap_or(path);
        let mut ends = std::iter::once(path.len()).chain(path.rmatch_indices(['.', '[']).map(|(end, _)| end));
        ends.find_map(|end| {
            let [key, value] = self.entry(&path[..end])?;
            Some((key.at.line, value, &path[end..]))
        })
    }

    fn to_json(&self) -> Value {
        self.to_json_with(Self::to_json)
    }

    fn to_tagged_json(&self) -> Value {
        let value = self.to_json_with(Self::to_tagged_json);
        let tag = match &self.data {
            YamlData::TaggedText(tagged) => Some(&tagged.0),
            _ => self.collection().and_then(|collection| collection.tag.as_deref()),
        };
        match tag {
            Some(LocalTag(name)) => Value::Object([(format!("!{name}"), value)].into_iter().collect()),
            None => value,
        }
    }

    fn to_json_with(&self, convert_child: fn(&Self) -> Value) -> Value {
        match &self.data {
            YamlData::Null => Value::Null,
            YamlData::Bool(flag) => Value::Bool(*flag),
            YamlData::Number(number) => Value::Number(number.clone()),
            YamlData::Text(_) | YamlData::TaggedText(_) | YamlData::Merge => self.text().into(),
            YamlData::List(list) => list.nodes.iter().map(convert_child).collect(),
            YamlData::Map(map) => {
                let entry =
                    |[key, value]: &[Self; 2]| (key.text().unwrap_or_default().to_owned(), convert_child(value));
                Value::Object(map.entries().iter().map(entry).collect())
            }
        }
    }
}

/// One document, or one item of a `List`.
#[derive(Clone, Debug)]
pub struct YamlDocument {
    root: YamlNode,
    /// The enclosing list, if any. Items of a typed list such as `RolloutList` may omit `apiVersion` and `kind`.
    list: Option<YamlNode>,
}

impl YamlDocument {
    pub(super) fn new(root: YamlNode) -> Self {
        Self { root, list: None }
    }

    /// Expands the document to JSON. The result takes many times the memory, so keep only one at a time.
    #[must_use]
    pub fn value(&self) -> Value {
        let mut value = self.root.to_json();
        if let (Some(list), Value::Object(fields)) = (&self.list, &mut value)
            && let Some(kind) = list.get("kind").and_then(|kind| kind.text()?.strip_suffix("List"))
            && !kind.is_empty()
            && !fields.contains_key("kind")
        {
            fields.insert("kind".to_owned(), kind.into());
            let version = list.get("apiVersion").map(YamlNode::to_json);
            fields.entry("apiVersion").or_insert(version.unwrap_or_default());
        }
        value
    }

    /// Expands the document to JSON in which a local tag, which kubectl drops, is kept: `!Ref a` becomes `{"!Ref": "a"}`.
    #[must_use]
    pub fn tagged_value(&self) -> Value {
        self.root.to_tagged_json()
    }

    /// The line of a field such as `spec.http[0].timeout`, or of its nearest ancestor if it is missing.
    #[must_use]
    pub fn line(&self, mut path: &str) -> usize {
        let (mut line, mut node) = (self.root.at.line, &self.root);
        while !path.is_empty()
            && let Some(next) = node.follow_path_segment(path)
        {
            (line, node, path) = next;
        }
        line as usize
    }

    /// Rejects a key that is written twice. Without this check the last value counts, as in kubectl.
    pub fn check_unique_keys(&self) -> Result<(), YamlError> {
        let duplicate = self.root.collection().and_then(|root| root.duplicate.as_ref());
        duplicate.map_or(Ok(()), |key| Err(duplicate_key_error(key)))
    }

    pub(super) fn check_node_limit(&self) -> Result<(), YamlError> {
        let nodes = input::OBJECT_NODES.check(self.root.size().nodes as usize);
        nodes.map_err(|limit| YamlError::limit(self.root.at, limit))
    }

    /// Adds the items of a `List`, or else the document itself.
    pub(super) fn add_objects(&self, objects: &mut Vec<Self>) -> Result<(), YamlError> {
        let Some(items) = self.items() else {
            objects.push(self.clone());
            let count = input::INPUT_DOCUMENTS.check(objects.len());
            return count.map_err(|limit| YamlError::limit(self.root.at, limit));
        };
        let item = |item: &YamlNode| Self {
            root: item.clone(),
            list: Some(self.root.clone()),
        };
        let mut items = items.iter().filter(|item| !item.is_null()).map(item);
        items.try_for_each(|item| item.add_objects(objects))
    }

    /// The items, if this is a `List`. A list with unknown keys is not unwrapped: such a key could be a misspelled
    /// `items` or part of an item.
    fn items(&self) -> Option<&[YamlNode]> {
        let is_known =
            |[key, _]: &[YamlNode; 2]| matches!(key.text(), Some("apiVersion" | "kind" | "metadata" | "items"));
        if !self.root.get("kind")?.text()?.ends_with("List") || !self.root.collection()?.entries().iter().all(is_known)
        {
            return None;
        }
        match self.root.get("items").map(|items| &items.data) {
            None | Some(YamlData::Null) => Some(&[]),
            Some(YamlData::List(items)) => Some(&items.nodes),
            Some(_) => None,
        }
    }
}

pub(super) fn duplicate_key_error(key: &YamlNode) -> YamlError {
    let name = key.text().unwrap_or_default();
    let text = format!("duplicated key {name:?}; remove one, or put a line with --- between two objects");
    YamlError::syntax(key.at, &text)
}
