//! Parses the ConfigMap format of Envoy's rate limit service: files with a domain and descriptors.
//! Deterministic, no I/O.

use serde_json::Value;

use super::{
    RateLimitDomain,
    descriptor::{DescriptorNode, DomainLimit},
};
use crate::{
    rules::{
        FieldFinding, SpecField,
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
    let is_domain = |document: &yaml::YamlDocument| {
        let value = document.value();
        value["domain"].is_string() && value["descriptors"].is_array()
    };
    // Most ConfigMaps belong to other programs, and are not worth parsing.
    let text = file.as_str().filter(|text| text.contains("descriptors"));
    is_block_style(file)
        || text.is_some_and(|text| yaml::read_documents(text).is_ok_and(|all| all.iter().any(is_domain)))
}

fn is_block_style(file: &Value) -> bool {
    let mut lines = file.as_str().unwrap_or_default().lines();
    lines.any(|line| line.starts_with("descriptors:"))
}

/// Parses a ConfigMap's `data`.
pub(in crate::rules) fn parse_domains(data: &SpecField<'_>) -> Vec<RateLimitDomain> {
    let files = data.entries();
    let is_ours = |(_, file): &(&str, SpecField<'_>)| file.raw().is_some_and(is_rate_limit_file);
    let (ours, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_ours);
    for (_, other) in others {
        other.warn("has no effect: it has no rate limit descriptors");
    }
    let usable = ours.iter().filter(|(_, file)| check_flow_style_file(file));
    usable.filter_map(|(_, file)| read_domain_file(file)).collect()
}

/// Returns whether to read the file. Earlier releases stored JSON and flow YAML unchecked, so an error in such a file
/// must not disable the other files of a stored object.
fn check_flow_style_file(file: &SpecField<'_>) -> bool {
    let Some(raw) = file.raw().filter(|raw| !is_block_style(raw)) else {
        return true;
    };
    let notes = file.nested_collector();
    read_domain_file(&notes.root(raw));
    let Some(error) = notes.finish(raw).into_iter().find(FieldFinding::is_error) else {
        return true;
    };
    file.reject_unless_stored(format!("{} {}", error.path, error.text).trim_start());
    false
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
    // These only add requests' values to the names of metrics.
    item.skip_keys(&["detailed_metric", "value_to_metric"]);
    let quota_mode = item.get("quota_mode");
    if quota_mode.flag() {
        quota_mode.reject("is not supported: a request is rejected if any descriptor is over its limit; remove it");
    }
    let value = read_scalar(&item.get("value")).filter(|value| !value.is_empty());
    let share = item.get("share_threshold");
    let shares_counter = share.flag();
    if shares_counter && !value.as_ref().is_some_and(|value| value.contains('*')) {
        share.reject("needs a value with a '*'");
    } else if shares_counter {
        share.warn("applies only in the rate limit service; an EnvoyFilter counts each value separately");
    }
    let service_limit = read_domain_limit(item);
    let enforced = service_limit.as_ref().filter(|limit| !limit.is_shadow);
    let limit = enforced.and_then(|limit| limit.rate).map(DescriptorLimit::Shared);
    Some(DescriptorNode {
        value,
        limit,
        service_limit,
        shares_counter,
        children: item.get("descriptors").read_items(read_descriptor_node),
        key: read_scalar(&item.get("key").required())?,
    })
}

/// Envoy's service reads `value: 404` and `value: true` as text. A fraction needs quotes, or `1.10` would become `1.1`.
fn read_scalar(field: &SpecField<'_>) -> Option<Box<str>> {
    match field.peek()? {
        value if value.is_i64() || value.is_boolean() => Some(value.to_string().into()),
        _ => field.text().map(Into::into),
    }
}

fn read_domain_limit(item: &SpecField<'_>) -> Option<DomainLimit> {
    let shadow = item.get("shadow_mode");
    let is_shadow = shadow.flag();
    if is_shadow {
        shadow.warn_keep_checking(
            "disables this limit, and only the rate limit service counts it; instead of an EnvoyFilter, use a \
             RequestLimit with dryRun",
        );
    }
    let field = item.get("rate_limit").present()?;
    // Stored objects may have a name of any type.
    let name = field.get("name").raw().and_then(Value::as_str);
    let list = field.get("replaces");
    let replaces = list.read_items(|other| other.get("name").required().text().map(Box::<str>::from));
    if replaces.iter().any(|other| other.is_empty() || Some(&**other) == name) {
        list.reject("has an empty name or this limit's own; name other limits");
    } else if !replaces.is_empty() {
        list.warn_keep_checking("applies only in the rate limit service; an EnvoyFilter enforces both limits");
    }
    let is_unlimited = field.get("unlimited").flag();
    Some(DomainLimit {
        rate: if is_unlimited { None } else { limit::read_rate(&field) },
        is_shadow,
        name: name.map(Into::into),
        replaces,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::rules::{Spec, parse_object};

    #[test]
    fn json_and_flow_yaml_files_have_rate_limits() {
        for (file, expected) in [
            (r#"{"domain": "a", "descriptors": [{"key": "k"}]}"#, true),
            ("{domain: a, descriptors: [{key: k}]}", true),
            (r#"{"descriptors": ["of another program"]}"#, false),
        ] {
            let metadata = json!({"name": "limits", "namespace": "shop"});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"a": file}});
            let (_, spec) = parse_object(&object).0.unwrap();
            assert_eq!(matches!(spec, Spec::Domains(all) if all.len() == 1), expected, "{file}");
        }
    }
}
