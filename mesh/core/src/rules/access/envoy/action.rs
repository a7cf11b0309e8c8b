//! Envoy rate limit actions. Each action produces one descriptor entry, and the limit is found by following all
//! entries. Deterministic, no I/O.

use super::descriptor::DescriptorNode;
use crate::{
    phrases::ONLY_FOR_ENVOY,
    rules::{
        SpecField, StringMatcher,
        access::{LimitDescriptor, limit::DescriptorKey},
    },
};

/// One `rate_limits` item: the actions that build a descriptor, and the requests that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RateLimitActions {
    pub(super) scope: DescriptorKey,
    pub(super) actions: Vec<RateLimitAction>,
}

/// An action that produces one descriptor entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RateLimitAction {
    key: Box<str>,
    /// The request attribute that supplies the value.
    source: DescriptorKey,
    /// A constant value, if any.
    value: Option<Box<str>>,
}

impl RateLimitActions {
    /// Builds the descriptor tree that these actions select from `nodes`.
    pub(super) fn to_descriptor(&self, nodes: &[DescriptorNode]) -> LimitDescriptor {
        LimitDescriptor::without_limit(self.scope.clone(), select_descriptors(&self.actions, nodes))
    }
}

fn select_descriptors(actions: &[RateLimitAction], nodes: &[DescriptorNode]) -> Vec<LimitDescriptor> {
    let Some((action, rest)) = actions.split_first() else {
        return Vec::new();
    };
    let same = || nodes.iter().filter(|node| node.key == action.key);
    let fitting: Vec<&DescriptorNode> = match &action.value {
        None => same().collect(),
        value => {
            let own = same().find(|node| node.value == *value);
            Vec::from_iter(own.or_else(|| same().find(|node| node.value.is_none())))
        }
    };
    let descriptor = |node: &DescriptorNode| LimitDescriptor {
        key: action.source.clone(),
        value: node.value.clone().filter(|_| action.value.is_none()),
        // As in Envoy, a node's limit applies only if it matches the descriptor's last entry.
        limit: node.limit.filter(|_| rest.is_empty()),
        below: select_descriptors(rest, &node.children),
    };
    fitting.into_iter().map(descriptor).collect()
}

/// Parses an Envoy `rate_limits` list.
pub(super) fn parse_rate_limits(list: &SpecField<'_>, scope: &DescriptorKey) -> Vec<RateLimitActions> {
    let read = |item: &SpecField<'_>| {
        item.skip_keys(&["stage", "disable_key"]);
        let actions: Vec<Option<RateLimitAction>> = item.get("actions").items().iter().map(read_action).collect();
        item.warn_other_keys(&["actions"], ONLY_FOR_ENVOY);
        Some(RateLimitActions {
            scope: scope.clone(),
            // One unsupported action disables the whole item.
            actions: actions.into_iter().collect::<Option<_>>()?,
        })
    };
    list.read_items(read)
}

fn read_action(item: &SpecField<'_>) -> Option<RateLimitAction> {
    let [header, fixed, tests] = ["request_headers", "generic_key", "header_value_match"].map(|key| item.get(key));
    let text = |field: SpecField<'_>, missing: &str| Box::from(field.text().unwrap_or(missing));
    if header.is_some() {
        let skips = header.get("skip_if_absent");
        if skips.flag() {
            skips.warn_keep_checking("has no effect: requests without the header are not counted");
        }
        let key = header.get("descriptor_key").required();
        return Some(RateLimitAction {
            source: read_header_key(&header.get("header_name").required())?,
            key: key.text()?.into(),
            value: None,
        });
    }
    if fixed.is_some() {
        return Some(RateLimitAction {
            key: text(fixed.get("descriptor_key"), "generic_key"),
            source: DescriptorKey::Generic,
            value: Some(fixed.get("descriptor_value").required().text()?.into()),
        });
    }
    if tests.is_some() {
        let expected = tests.get("expect_match");
        let headers = tests.get("headers").required();
        let fits = headers.items().iter().map(read_header_matcher).collect::<Option<_>>()?;
        return Some(RateLimitAction {
            key: text(tests.get("descriptor_key"), "header_match"),
            source: DescriptorKey::HeaderMatch(fits, !expected.is_some() || expected.flag()),
            value: Some(tests.get("descriptor_value").required().text()?.into()),
        });
    }
    let address = item.get("remote_address");
    if address.is_some() {
        address.mark_all_read();
        return Some(RateLimitAction {
            key: "remote_address".into(),
            source: DescriptorKey::ForwardedAddress,
            value: None,
        });
    }
    let text = "has no effect, and neither does the enclosing rate limit; requests are counted by request_headers, \
         generic_key, header_value_match and remote_address, or by caller in a RequestLimit";
    item.warn(text);
    None
}

/// Parses a header or pseudo-header name.
fn read_header_key(field: &SpecField<'_>) -> Option<DescriptorKey> {
    let text = field.text()?;
    let key = match text.to_ascii_lowercase().as_str() {
        ":path" => Some(DescriptorKey::Path),
        ":method" => Some(DescriptorKey::Method),
        ":authority" | "host" => Some(DescriptorKey::Host),
        name => name.parse().ok().map(DescriptorKey::Header),
    };
    key.or_else(|| field.reject_as_none(format!("{text:?} is not a valid header name")))
}

/// Parses a header matcher, in the current `string_match` format or the legacy one.
fn read_header_matcher(item: &SpecField<'_>) -> Option<(DescriptorKey, StringMatcher, bool)> {
    let key = read_header_key(&item.get("name").required())?;
    let (inverted, present) = (item.get("invert_match").flag(), item.get("present_match"));
    if present.is_some() {
        return Some((key, StringMatcher::present(), inverted == present.flag()));
    }
    let string_match = item.get("string_match");
    let has_string_match = string_match.is_some();
    let any_case = string_match.get("ignore_case").flag();
    let named = |name: &str| match has_string_match {
        true => string_match.get(name).present(),
        false => item.get(&format!("{name}_match")).present(),
    };
    let start = if any_case { "(?i)" } else { "" };
    let escaped = |field: SpecField<'_>| field.text().map(regex::escape);
    let found = if let Some(exact) = named("exact") {
        StringMatcher::regex(&format!("{start}{}", escaped(exact)?))
    } else if let Some(prefix) = named("prefix") {
        StringMatcher::unanchored_regex(&format!("{start}^{}", escaped(prefix)?))
    } else if let Some(suffix) = named("suffix") {
        StringMatcher::unanchored_regex(&format!("{start}{}$", escaped(suffix)?))
    } else if let Some(part) = named("contains") {
        StringMatcher::unanchored_regex(&format!("{start}{}", escaped(part)?))
    } else if let Some(regex) = named("safe_regex") {
        regex.get("google_re2").mark_all_read();
        StringMatcher::regex(regex.get("regex").required().text()?)
    } else {
        Ok(StringMatcher::present())
    };
    Some((key, item.ok_or_reject(found)?, inverted))
}
