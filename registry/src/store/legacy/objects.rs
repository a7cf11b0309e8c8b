//! Rewrites objects for release 0.2.0. That release stops following the registry at an oversized object and silently
//! ignores a policy that it cannot parse, so it is sent a stricter policy instead. Deterministic, no I/O.

use serde_json::{Value, json};

const BODY_BYTES_MAX: usize = 64 * 1024;

/// The form in which release 0.2.0 receives an object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LegacyObjectRewrite {
    Unchanged,
    /// Rewritten to an equivalent body that release 0.2.0 can parse.
    Equivalent(String),
    /// Rewritten to a stricter policy that release 0.2.0 can parse.
    Stricter(String),
    Withheld,
}

pub(crate) fn rewrite_for_0_2(kind: &str, body: &str) -> LegacyObjectRewrite {
    let is_large = body.len() > BODY_BYTES_MAX;
    if kind == "RequestLimit" && !is_large {
        return rewrite_request_limit(body);
    }
    if kind == "EgressPolicy"
        && let Some(closed) = close_gateway_policy(body)
    {
        return LegacyObjectRewrite::Stricter(closed);
    }
    let policy = (kind == "AuthorizationPolicy").then(|| serde_json::from_str::<Value>(body).ok());
    let Some(original) = policy.flatten().filter(|policy| policy["spec"].is_object()) else {
        return match is_large {
            true => LegacyObjectRewrite::Withheld,
            false => LegacyObjectRewrite::Unchanged,
        };
    };
    let mut policy = original.clone();
    let is_allow = matches!(policy["spec"]["action"].as_str(), None | Some("ALLOW"));
    let mut is_stricter = false;
    if let Some(rules) = policy.pointer_mut("/spec/rules").and_then(Value::as_array_mut) {
        rules.retain_mut(|rule| {
            remove_empty_lists(rule);
            let had_pseudo_headers = remove_pseudo_headers(rule);
            is_stricter |= had_pseudo_headers;
            // Removing a condition makes a rule match more requests. That is safe for DENY, but an ALLOW rule must be
            // dropped instead.
            !(had_pseudo_headers && is_allow)
        });
    }
    if policy.to_string().len() > BODY_BYTES_MAX {
        policy["spec"]["rules"] = if is_allow { json!([]) } else { json!([{}]) };
        is_stricter = true;
    }
    match policy.to_string() {
        _ if policy == original && !is_large => LegacyObjectRewrite::Unchanged,
        body if body.len() > BODY_BYTES_MAX => LegacyObjectRewrite::Withheld,
        body if is_stricter => LegacyObjectRewrite::Stricter(body),
        body => LegacyObjectRewrite::Equivalent(body),
    }
}

/// Release 0.2.0 would ignore an EgressPolicy that names a gateway, and call every host directly. Returns one that denies.
fn close_gateway_policy(body: &str) -> Option<String> {
    let policy = serde_json::from_str::<Value>(body).ok()?;
    policy["spec"].get("gateway")?;
    let metadata = json!({"name": policy["metadata"]["name"], "namespace": policy["metadata"]["namespace"]});
    let spec = json!({"default": "deny"});
    Some(
        json!({"apiVersion": policy["apiVersion"], "kind": policy["kind"], "metadata": metadata, "spec": spec})
            .to_string(),
    )
}

/// Removes the fields that would make 0.2.0 ignore an enforced limit. It then enforces the same rate with the default
/// burst. A dry run is left for it to ignore.
fn rewrite_request_limit(body: &str) -> LegacyObjectRewrite {
    let original = serde_json::from_str::<Value>(body).unwrap_or_default();
    let mut limit = original.clone();
    if let Some(spec) = limit.get_mut("spec").filter(|spec| spec["dryRun"] != true) {
        remove_bursts(spec);
        if let Some(fields) = spec.as_object_mut() {
            fields.remove("dryRun");
            fields.remove("homeRegion");
        }
    }
    match limit == original {
        true => LegacyObjectRewrite::Unchanged,
        false => LegacyObjectRewrite::Equivalent(limit.to_string()),
    }
}

fn remove_bursts(parent: &mut Value) {
    if let Some(rate) = parent.get_mut("rate_limit").and_then(Value::as_object_mut) {
        rate.remove("burst");
    }
    if let Some(descriptors) = parent.get_mut("descriptors").and_then(Value::as_array_mut) {
        descriptors.iter_mut().for_each(remove_bursts);
    }
}

/// An empty list sets no condition, and 0.2.0 rejects it.
fn remove_empty_lists(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| value.as_array().is_none_or(|list| !list.is_empty()));
            fields.values_mut().for_each(remove_empty_lists);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_empty_lists),
        _ => {}
    }
}

/// Removes conditions on `:authority` and the like. Returns whether there were any.
fn remove_pseudo_headers(rule: &mut Value) -> bool {
    let Some(conditions) = rule.get_mut("when").and_then(Value::as_array_mut) else {
        return false;
    };
    let before = conditions.len();
    let is_pseudo_header = |key: &str| key.starts_with("request.headers[:");
    conditions.retain(|condition| !condition["key"].as_str().is_some_and(is_pseudo_header));
    let has_removed = conditions.len() < before;
    remove_empty_lists(rule);
    has_removed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_policy_json(action: &str, rules: &Value) -> String {
        json!({"spec": {"selector": {"matchLabels": {"app": "pay"}}, "action": action, "rules": rules}}).to_string()
    }

    #[test]
    fn egress_policy_with_a_gateway_denies() {
        let body = |spec: Value| {
            let metadata = json!({"name": "default", "namespace": "shop"});
            json!({"apiVersion": "isthmus.dev/v1", "kind": "EgressPolicy", "metadata": metadata, "spec": spec})
                .to_string()
        };
        let rewrite = |spec| rewrite_for_0_2("EgressPolicy", &body(spec));
        let closed = LegacyObjectRewrite::Stricter(body(json!({"default": "deny"})));
        assert_eq!(rewrite(json!({"default": "allow", "gateway": "a.b"})), closed);
        assert_eq!(rewrite(json!({"default": "allow"})), LegacyObjectRewrite::Unchanged);
    }

    #[test]
    fn unsupported_policy_is_rewritten_to_fail_closed() {
        let get = json!({"to": [{"operation": {"methods": ["GET"]}}]});
        let empty_list = json!([{"to": [{"operation": {"methods": ["GET"], "paths": []}}]}]);
        let mut by_authority = get.clone();
        by_authority["when"] = json!([{"key": "request.headers[:authority]", "values": ["pay"]}]);
        let large = json!([{"from": [{"source": {"ipBlocks": vec!["10.100.100.0/24"; 4_500]}}]}]);
        for (action, rules, expected) in [
            ("DENY", json!([get]), LegacyObjectRewrite::Unchanged),
            (
                "ALLOW",
                empty_list,
                LegacyObjectRewrite::Equivalent(build_policy_json("ALLOW", &json!([get]))),
            ),
            (
                "DENY",
                json!([by_authority]),
                LegacyObjectRewrite::Stricter(build_policy_json("DENY", &json!([get]))),
            ),
            (
                "ALLOW",
                json!([by_authority, get]),
                LegacyObjectRewrite::Stricter(build_policy_json("ALLOW", &json!([get]))),
            ),
            (
                "DENY",
                large.clone(),
                LegacyObjectRewrite::Stricter(build_policy_json("DENY", &json!([{}]))),
            ),
            (
                "ALLOW",
                large,
                LegacyObjectRewrite::Stricter(build_policy_json("ALLOW", &json!([]))),
            ),
        ] {
            assert_eq!(
                rewrite_for_0_2("AuthorizationPolicy", &build_policy_json(action, &rules)),
                expected
            );
        }
    }

    #[test]
    fn enforced_limit_loses_its_burst_and_a_dry_run_is_not_enforced() {
        let nest = |rate: Value| json!([{"key": "caller", "descriptors": [{"key": "path", "rate_limit": rate}]}]);
        let plain = json!({"spec": {"descriptors": nest(json!({"unit": "day"}))}}).to_string();
        let with_burst = |is_dry: bool| {
            json!({"spec": {"descriptors": nest(json!({"unit": "day", "burst": 2})), "dryRun": is_dry}}).to_string()
        };
        let rewrite = |body: &str| rewrite_for_0_2("RequestLimit", body);
        assert_eq!(rewrite(&plain), LegacyObjectRewrite::Unchanged);
        assert_eq!(rewrite(&with_burst(true)), LegacyObjectRewrite::Unchanged);
        assert_eq!(rewrite(&with_burst(false)), LegacyObjectRewrite::Equivalent(plain));
    }

    #[test]
    fn other_kinds_are_withheld_only_when_too_large() {
        let body = |bytes| " ".repeat(bytes);
        assert_eq!(
            rewrite_for_0_2("HTTPRoute", &body(BODY_BYTES_MAX)),
            LegacyObjectRewrite::Unchanged
        );
        assert_eq!(
            rewrite_for_0_2("HTTPRoute", &body(BODY_BYTES_MAX + 1)),
            LegacyObjectRewrite::Withheld
        );
    }
}
