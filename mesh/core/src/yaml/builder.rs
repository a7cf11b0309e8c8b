//! Builds documents from the events of a parser, without recursion. Applies merge keys and enforces the limits.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use serde_saphyr::granit_parser;

use super::{
    YamlError,
    document::{AliasExpandedNodeSize, LocalTag, YamlCollection, YamlData, YamlNode, duplicate_key_error},
    error::{TEMPLATE_HINT, TextPosition},
};
use crate::input::{self, InputLimit};

/// Resources consumed by one command's inputs, checked against the input limits.
#[derive(Debug, Default)]
pub(super) struct YamlInputUsage {
    text_bytes: usize,
    documents: usize,
    nodes: usize,
    alias_bytes: usize,
    pub(super) repair_bytes: usize,
}

fn add_within_limit(used: &mut usize, more: usize, limit: &InputLimit) -> Result<(), InputLimit> {
    *used = used.saturating_add(more);
    limit.check(*used)
}

impl YamlInputUsage {
    pub(super) fn add_text(&mut self, bytes: usize) -> Result<(), InputLimit> {
        add_within_limit(&mut self.text_bytes, bytes, &input::INPUT_SIZE)
    }

    pub(super) fn add_documents(&mut self, documents: usize) -> Result<(), InputLimit> {
        add_within_limit(&mut self.documents, documents, &input::INPUT_DOCUMENTS)
    }
}

/// A list or map whose end has not been read yet.
struct UnclosedYamlCollection {
    at: TextPosition,
    /// The parser's anchor ID; 0 if there is none.
    anchor: usize,
    /// The stack index of the collection's first node.
    first: usize,
    tag: Option<LocalTag>,
}

pub(super) struct DocumentBuilder<'a> {
    pub(super) usage: &'a mut YamlInputUsage,
    /// Finished documents, then the nodes of each open collection.
    stack: Vec<YamlNode>,
    open: Vec<UnclosedYamlCollection>,
    anchors: HashMap<usize, YamlNode>,
}

impl<'a> DocumentBuilder<'a> {
    pub(super) fn new(usage: &'a mut YamlInputUsage) -> Self {
        Self {
            usage,
            stack: Vec::new(),
            open: Vec::new(),
            anchors: HashMap::new(),
        }
    }

    /// The number of finished documents, when no collection is open.
    pub(super) fn document_count(&self) -> usize {
        self.stack.len()
    }

    /// Keeps the first `documents` finished documents and discards everything parsed after them.
    pub(super) fn rewind(&mut self, documents: usize) {
        self.stack.truncate(documents);
        self.open.clear();
        self.anchors.clear();
    }

    /// The root of each document.
    pub(super) fn finish(self) -> Vec<YamlNode> {
        self.stack
    }

    pub(super) fn push_scalar(&mut self, node: YamlNode, anchor: usize) -> Result<(), YamlError> {
        self.push(node, anchor, 1)
    }

    pub(super) fn push_alias(&mut self, at: TextPosition, anchor: usize) -> Result<(), YamlError> {
        let Some(target) = self.anchors.get(&anchor) else {
            return Err(YamlError::syntax(at, "an alias is inside the value of its own anchor"));
        };
        let (data, size) = (target.data.clone(), target.size());
        // Add an allowance for JSON punctuation, so that empty values count too.
        let bytes = size.bytes as usize + 16 * size.nodes as usize;
        add_within_limit(&mut self.usage.alias_bytes, bytes, &input::ALIAS_EXPANSION)
            .and_then(|()| input::NESTING_DEPTH.check(self.open.len() + size.depth as usize))
            .map_err(|limit| YamlError::limit(at, limit))?;
        self.push(YamlNode { at, data }, 0, size.nodes as usize)
    }

    pub(super) fn open_collection(
        &mut self,
        at: TextPosition,
        anchor: usize,
        tag: Option<LocalTag>,
    ) -> Result<(), YamlError> {
        let first = self.stack.len();
        self.open.push(UnclosedYamlCollection { at, anchor, first, tag });
        let depth = input::NESTING_DEPTH.check(self.open.len());
        depth.map_err(|limit| YamlError::limit(at, limit))
    }

    pub(super) fn close_list(&mut self) -> Result<(), YamlError> {
        let UnclosedYamlCollection { at, anchor, first, tag } =
            self.open.pop().expect("a parser only closes what it opened");
        let data = YamlData::List(build_collection(self.stack.drain(first..).collect(), None, tag));
        self.push(YamlNode { at, data }, anchor, 1)
    }

    pub(super) fn close_map(&mut self) -> Result<(), YamlError> {
        let UnclosedYamlCollection { at, anchor, first, tag } =
            self.open.pop().expect("a parser only closes what it opened");
        let mut map = MapBuilder::default();
        for [key, value] in self.stack[first..].as_chunks().0 {
            match key.data {
                YamlData::Merge => map.merge(value)?,
                _ => map.insert(key, value)?,
            }
        }
        self.stack.truncate(first);
        // A duplicate top-level key usually means a missing `---`; the last object would silently replace the others.
        if let Some(key) = map.duplicate.as_ref().filter(|_| self.open.is_empty()) {
            return Err(duplicate_key_error(key));
        }
        let mut nodes = Vec::with_capacity(2 * map.entries.len());
        for (name, entry) in map.entries {
            let (at, data) = (entry.key_at, YamlData::Text(name));
            nodes.extend([YamlNode { at, data }, entry.value]);
        }
        let duplicate = map.duplicate.map(Arc::new).or(map.merged_duplicate);
        let data = YamlData::Map(build_collection(nodes.into(), duplicate, tag));
        self.push(YamlNode { at, data }, anchor, 1 + map.merged)
    }

    /// Adds a finished node to the open collection, and counts `nodes` against the limit.
    fn push(&mut self, node: YamlNode, anchor: usize, nodes: usize) -> Result<(), YamlError> {
        let at = node.at;
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        self.stack.push(node);
        let stack_limit = match self.open.is_empty() {
            true => input::INPUT_DOCUMENTS,
            false => input::OBJECT_NODES,
        };
        (stack_limit.check(self.stack.len()))
            .and_then(|()| add_within_limit(&mut self.usage.nodes, nodes, &input::INPUT_NODES))
            .and_then(|()| input::ANCHORS.check(self.anchors.len()))
            .map_err(|limit| YamlError::limit(at, limit))
    }
}

fn build_collection(
    nodes: Box<[YamlNode]>,
    duplicate: Option<Arc<YamlNode>>,
    tag: Option<LocalTag>,
) -> Arc<YamlCollection> {
    let empty = AliasExpandedNodeSize {
        nodes: 1,
        bytes: 0,
        depth: 1,
    };
    let size = nodes
        .iter()
        .map(YamlNode::size)
        .fold(empty, |sum, size| AliasExpandedNodeSize {
            nodes: sum.nodes.saturating_add(size.nodes),
            bytes: sum.bytes.saturating_add(size.bytes),
            depth: sum.depth.max(size.depth + 1),
        });
    let duplicate = duplicate.or_else(|| nodes.iter().find_map(|node| node.collection()?.duplicate.clone()));
    Arc::new(YamlCollection {
        tag: tag.map(Box::new),
        nodes,
        size,
        duplicate,
    })
}

struct YamlMapEntry {
    key_at: TextPosition,
    value: YamlNode,
    /// The key is written in the map itself, not only merged into it.
    is_explicit: bool,
}

/// Entries are applied in the order in which they are written. So, as in kubectl, a merge key overrides the keys above it.
#[derive(Default)]
struct MapBuilder {
    entries: BTreeMap<Arc<str>, YamlMapEntry>,
    /// The first duplicate key in this map.
    duplicate: Option<YamlNode>,
    /// The first duplicate key in the maps merged into this one.
    merged_duplicate: Option<Arc<YamlNode>>,
    /// Entries copied by merge keys.
    merged: usize,
}

impl MapBuilder {
    fn insert(&mut self, key: &YamlNode, value: &YamlNode) -> Result<(), YamlError> {
        let name = key_to_string(key)?;
        let entry = YamlMapEntry {
            key_at: key.at,
            value: value.clone(),
            is_explicit: true,
        };
        let before = self.entries.insert(Arc::clone(&name), entry);
        if before.is_some_and(|before| before.is_explicit) {
            let (at, data) = (key.at, YamlData::Text(name));
            self.duplicate.get_or_insert(YamlNode { at, data });
        }
        Ok(())
    }

    /// Applies a `<<` merge key. In a list of maps, earlier ones take precedence.
    fn merge(&mut self, value: &YamlNode) -> Result<(), YamlError> {
        let sources = match &value.data {
            YamlData::List(list) => &list.nodes[..],
            _ => std::slice::from_ref(value),
        };
        for source in sources.iter().rev() {
            let YamlData::Map(map) = &source.data else {
                return Err(YamlError::syntax(source.at, "<< needs a map or a list of maps"));
            };
            self.merged += map.entries().len();
            self.merged_duplicate = self.merged_duplicate.take().or_else(|| map.duplicate.clone());
            for [key, value] in map.entries() {
                let name = key_to_string(key)?;
                let entry = YamlMapEntry {
                    key_at: key.at,
                    value: value.clone(),
                    is_explicit: self.entries.get(&name).is_some_and(|before| before.is_explicit),
                };
                self.entries.insert(name, entry);
            }
        }
        Ok(())
    }
}

/// Converts a key to a string, as JSON requires. Port keys are written as numbers: `8080: {mode: STRICT}`.
fn key_to_string(key: &YamlNode) -> Result<Arc<str>, YamlError> {
    match &key.data {
        YamlData::Text(text) => Ok(Arc::clone(text)),
        YamlData::TaggedText(tagged) => Ok(Arc::from(&*tagged.1)),
        YamlData::Number(number) => Ok(number.to_string().into()),
        YamlData::Bool(flag) => Ok(flag.to_string().into()),
        YamlData::Map(_) => Err(YamlError::syntax(key.at, &format!("a key is a map{TEMPLATE_HINT}"))),
        _ => Err(YamlError::syntax(key.at, "a key is not a string or number")),
    }
}

pub(super) fn parser_options() -> granit_parser::Options {
    granit_parser::options! { emit_comments: false }
}
