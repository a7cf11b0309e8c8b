//! Parses the ConfigMap format of Envoy's rate limit service: files with a domain and descriptors.
//! Deterministic, no I/O.

use serde_json::Value;

use super::{RateLimitDomain, descriptor::DescriptorNode};
use crate::{
    rules::{
        SpecField,
        access::{DescriptorLimit, limit},
    },
    yaml,
};

/// Whether the `data` of a ConfigMap has a file with rate limits.
pub(in crate::rules) fn has_descriptors(data: &Value) -> bool {
    data.as_object()
        .is_some_and(|files| files.values().any(is_rate_limit_file))
}

fn is_rate_limit_file(file: &Value) -> bool {
    let mut lines = file.as_str().unwrap_or_default().lines();
    lines.any(|line| line.starts_with("descriptors:"))
}

/// Parses a ConfigMap's `data`. Returns `None` if it has no rate limit file.
pub(in crate::rules) fn parse_domains(data: &SpecField<'_>) -> Option<Vec<RateLimitDomain>> {
    let files = data.entries();
    let is_ours = |(_, file): &(&str, SpecField<'_>)| file.raw().is_some_and(is_rate_limit_file);
    let (ours, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_ours);
    if ours.is_empty() {
        return None;
    }
    for (_, other) in others {
        other.warn("has no effect: it has no rate limit descriptors");
    }
    Some(ours.iter().filter_map(|(_, file)| read_domain_file(file)).collect())
}

fn read_domain_file(file: &SpecField<'_>) -> Option<RateLimitDomain> {
    let documents = yaml::read_documents(file.text()?).and_then(|documents| {
        documents.iter().try_for_each(yaml::YamlDocument::check_unique_keys)?;
        Ok(documents)
    });
    let value = match documents.as_deref() {
        Ok([document]) => document.value(),
        Ok(_) => {
            return file.reject_as_none("has several YAML documents; write one file for each domain");
        }
        Err(error) => {
            return file.reject_as_none(format!("is not valid YAML: line {}: {error}", error.line));
        }
    };
    let notes = file.nested_collector();
    let root = notes.root(&value);
    let name = root.get("domain").required();
    let domain = name.text().map(|name| RateLimitDomain {
        name: name.into(),
        nodes: root.get("descriptors").read_items(read_descriptor_node),
    });
    file.add_nested_findings(notes.finish(&value));
    domain
}

fn read_descriptor_node(item: &SpecField<'_>) -> Option<DescriptorNode> {
    let (limit, shadow) = (item.get("rate_limit"), item.get("shadow_mode"));
    // Accept and ignore `detailed_metric`, which only affects Envoy's metrics.
    item.get("detailed_metric").mark_all_read();
    let is_shadow = shadow.flag();
    if is_shadow {
        shadow.warn_keep_checking("disables this limit, and nothing is counted; use a RequestLimit with dryRun");
    }
    let read = |limit: SpecField<'_>| {
        limit.get("name").mark_all_read();
        if limit.get("unlimited").flag() {
            return None;
        }
        limit::read_rate(&limit).map(DescriptorLimit::Shared)
    };
    let value = item.get("value").text().filter(|value| !value.is_empty());
    Some(DescriptorNode {
        value: value.map(Into::into),
        limit: limit.present().and_then(read).filter(|_| !is_shadow),
        children: item.get("descriptors").read_items(read_descriptor_node),
        key: item.get("key").required().text()?.into(),
    })
}
