//! The fail-closed form of an AuthorizationPolicy: an unreadable condition does not match in an ALLOW, and matches in any other action.
//! Deterministic, no I/O.

use serde_json::{Map, Value, json};

use super::{
    UnreadableFallback, has_dry_run_annotation,
    node::{FieldWithErrors, PartlyParsedPolicy},
};

/// Part of an authorization rule, after each unparsable condition has been replaced by "always matches" or "never
/// matches".
enum FailClosedMatch {
    Never,
    Always,
    When(Value),
}

impl FailClosedMatch {
    fn for_unreadable_condition(is_allow_policy: bool) -> Self {
        if is_allow_policy { Self::Never } else { Self::Always }
    }

    /// Returns a match on the readable conditions in `kept`, or `otherwise` if there are none.
    fn from_readable_conditions(kept: Value, otherwise: Self) -> Self {
        let is_empty = kept == json!([]) || kept == json!({});
        if is_empty { otherwise } else { Self::When(kept) }
    }
}

pub(super) fn rewrite_authorization_policy(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let outline = PartlyParsedPolicy::analyze(root, &["action", "provider", "rules"])?;
    let spec = &outline.spec;
    let (action, provider, rules) = (spec.get("action"), spec.get("provider"), spec.get("rules"));
    let is_dry = has_dry_run_annotation(&root.value["metadata"]);
    let says_deny = |field: &FieldWithErrors<'_>| field.any_leaf(&|leaf| leaf == "DENY" || leaf == "CUSTOM");
    let is_allow =
        action.value.is_null() && (spec.value.is_object() || spec.value.is_null()) || action.value == "ALLOW";
    let mut form = match action.value.as_str() {
        _ if is_allow && !outline.extras.iter().any(says_deny) => json!({"action": "ALLOW"}),
        Some("AUDIT" | "CUSTOM") if is_dry => return None,
        Some("CUSTOM") if provider.value_if_valid().is_some() => {
            json!({"action": "CUSTOM", "provider": provider.value})
        }
        Some("CUSTOM" | "DENY") => json!({"action": "DENY"}),
        Some("AUDIT") => json!({"action": "AUDIT"}),
        _ => return deny_all(root),
    };
    // An ALLOW must not grant anything to workloads or under conditions that its author did not mean.
    let is_in_doubt = outline.is_widened || !outline.extras.is_empty() || !provider.is_blank();
    let is_closed = outline.is_spec_unreadable || rules.has_error() || is_allow && is_in_doubt;
    let items = rules.items();
    form["rules"] = match (is_closed, is_allow) {
        (true, true) => json!([]),
        (true, false) => json!([{}]),
        (false, _) => items.iter().filter_map(|item| rewrite_rule(item, is_allow)).collect(),
    };
    Some((
        outline.with_selector(form),
        UnreadableFallback::closed_or_partial(is_closed),
    ))
}

/// Denies every request to the workloads that an object may select.
pub(super) fn deny_all(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let form = PartlyParsedPolicy::analyze(root, &[])?.with_selector(json!({"action": "DENY", "rules": [{}]}));
    Some((form, UnreadableFallback::Closed))
}

/// Rewrites one rule. Returns `None` if it can never match.
fn rewrite_rule(rule: &FieldWithErrors<'_>, is_allow_policy: bool) -> Option<Value> {
    if is_allow_policy && (rule.has_error() || !rule.unreadable_fields_except(&["from", "to", "when"]).is_empty()) {
        return None;
    }
    let mut parts = vec![("to", rewrite_any_of(&rule.get("to"), "operation", is_allow_policy))];
    // A CUSTOM rule that tests the client's identity is rejected as a whole. Such tests are in `from` and `when`, so
    // drop both.
    if !rule.has_error() {
        parts.push(("from", rewrite_any_of(&rule.get("from"), "source", is_allow_policy)));
        parts.push(("when", rewrite_conditions(&rule.get("when"), is_allow_policy)));
    }
    let mut kept = json!({});
    for (key, part) in parts {
        match part {
            FailClosedMatch::Never => return None,
            FailClosedMatch::Always => {}
            FailClosedMatch::When(value) => kept[key] = value,
        }
    }
    Some(kept)
}

/// Rewrites `from` or `to`, of which one item must match.
fn rewrite_any_of(list: &FieldWithErrors<'_>, inner: &str, is_allow_policy: bool) -> FailClosedMatch {
    if list.has_error() {
        return FailClosedMatch::for_unreadable_condition(is_allow_policy);
    }
    if list.value.is_null() {
        return FailClosedMatch::Always;
    }
    let mut kept = Vec::new();
    for item in list.items() {
        let fields = item.get(inner);
        let is_unreadable = item.has_error()
            || fields.has_error()
            || is_allow_policy && !item.unreadable_fields_except(&[inner]).is_empty();
        let matcher = if is_unreadable {
            FailClosedMatch::for_unreadable_condition(is_allow_policy)
        } else {
            rewrite_all_of(fields.entries(), is_allow_policy)
        };
        match matcher {
            FailClosedMatch::Never => {}
            FailClosedMatch::Always => return FailClosedMatch::Always,
            FailClosedMatch::When(value) => kept.push(json!({ inner: value })),
        }
    }
    FailClosedMatch::from_readable_conditions(kept.into(), FailClosedMatch::Never)
}

/// Rewrites `when`, of which every item must match.
fn rewrite_conditions(list: &FieldWithErrors<'_>, is_allow_policy: bool) -> FailClosedMatch {
    if list.has_error() {
        return FailClosedMatch::for_unreadable_condition(is_allow_policy);
    }
    let mut kept = Vec::new();
    for item in list.items() {
        let key = item.get("key");
        let mut lists = item.entries();
        lists.retain(|(name, _)| *name != "key");
        let matcher = if item.has_error() || key.has_error() {
            FailClosedMatch::for_unreadable_condition(is_allow_policy)
        } else {
            rewrite_all_of(lists, is_allow_policy)
        };
        match matcher {
            FailClosedMatch::Never => return FailClosedMatch::Never,
            FailClosedMatch::Always => {}
            FailClosedMatch::When(mut value) => {
                value["key"] = key.value.clone();
                kept.push(value);
            }
        }
    }
    FailClosedMatch::from_readable_conditions(kept.into(), FailClosedMatch::Always)
}

/// Rewrites value lists such as `paths` and `notPaths`, all of which must match.
fn rewrite_all_of(lists: Vec<(&str, FieldWithErrors<'_>)>, is_allow_policy: bool) -> FailClosedMatch {
    let mut kept = Map::new();
    for (key, list) in lists {
        let values = list.readable_items();
        // Dropping a value makes a list match less, and a negated list match more.
        let may_drop_values = is_allow_policy != key.starts_with("not") && !list.has_error() && !values.is_empty();
        if !list.is_readable() && !may_drop_values {
            if is_allow_policy {
                return FailClosedMatch::Never;
            }
        } else if !values.is_empty() {
            kept.insert(key.to_owned(), values.into());
        }
    }
    FailClosedMatch::from_readable_conditions(kept.into(), FailClosedMatch::for_unreadable_condition(is_allow_policy))
}
