//! The ConfigMap of Envoy's service for rate limits: files with a domain and descriptors. Pure.

use serde_json::Value;

use super::{Domain, Limit, Node, limit};
use crate::rules::{Field, Notes};

/// Deeper ones are no settings, but an attack on whoever reads them.
const DEPTH_MAX: usize = 40;

/// Reads `data`. None where no file of it is about rate limits.
pub(in crate::rules) fn read(data: &Field<'_>) -> Option<Vec<Domain>> {
    let files = data.entries();
    let is_ours = |(_, file): &(&str, Field<'_>)| {
        let text = file.raw().and_then(Value::as_str).unwrap_or_default();
        text.lines().any(|line| line.starts_with("descriptors:"))
    };
    let (ours, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_ours);
    if ours.is_empty() {
        return None;
    }
    for (_, other) in others {
        other.warn("has no effect: it has no descriptors of rate limits");
    }
    Some(ours.iter().filter_map(|(_, file)| read_file(file)).collect())
}

fn read_file(file: &Field<'_>) -> Option<Domain> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! { max_depth: DEPTH_MAX },
    };
    let value: Value = match serde_saphyr::from_str_with_options(file.text()?, options) {
        Ok(value) => value,
        Err(fault) => {
            let fault = fault.render_with_formatter(&serde_saphyr::UserMessageFormatter);
            file.refuse(format!("is not YAML: {fault}"));
            return None;
        }
    };
    let notes = Notes::default();
    let root = notes.root(&value);
    let name = root.get("domain").required();
    let domain = name.text().map(|name| Domain {
        name: name.into(),
        nodes: read_nodes(&root.get("descriptors")),
    });
    file.note_within(notes.finish(&value));
    domain
}

fn read_nodes(list: &Field<'_>) -> Vec<Node> {
    list.items().iter().filter_map(read_node).collect()
}

fn read_node(item: &Field<'_>) -> Option<Node> {
    let (limit, shadow) = (item.get("rate_limit"), item.get("shadow_mode"));
    // Only for its metrics.
    item.get("detailed_metric").take_whole();
    let is_tried = shadow.flag();
    if is_tried {
        shadow.warn_only("has no effect but that nobody is refused: nothing is counted");
    }
    let read = |limit: Field<'_>| {
        limit.get("name").take_whole();
        if limit.get("unlimited").flag() {
            return None;
        }
        limit::read_rate(&limit).map(Limit::Shared)
    };
    let value = item.get("value").text().filter(|value| !value.is_empty());
    Some(Node {
        value: value.map(Into::into),
        limit: limit.present().and_then(read).filter(|_| !is_tried),
        below: read_nodes(&item.get("descriptors")),
        key: item.get("key").required().text()?.into(),
    })
}
