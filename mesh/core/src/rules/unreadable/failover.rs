//! The fail-closed form of a FailoverPolicy. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{UnreadableFallback, node::FieldWithErrors};
use crate::model::RegionId;

/// Fields that cannot exclude a region.
const PREFERENCES: [&str; 6] = ["fallback", "mode", "weights", "order", "evidence", "maxRemotePercent"];

/// Drops unreadable preferences. If any other field is unreadable, it may have excluded any region, so no request leaves
/// the region and the region names that can still be made out stay in effect.
pub(super) fn rewrite_failover_policy(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let (allowed, denied) = (spec.get("allowedRegions"), spec.get("deniedRegions"));
    let mut unreadable = root.unreadable_fields_except(&["apiVersion", "kind", "metadata", "spec"]);
    unreadable.extend(spec.unreadable_fields_except(&PREFERENCES));
    // An unreadable item of `allowedRegions` just allows nothing.
    unreadable.retain(|(key, _)| *key != "allowedRegions" || allowed.has_error());
    let is_closed = root.has_error() || spec.has_error() || !unreadable.is_empty();

    let mut form = spec.readable_entries();
    if !spec.get("maxRemotePercent").is_readable() {
        form.insert("maxRemotePercent".to_owned(), 0.into());
    }
    if !allowed.is_readable() {
        let regions = match allowed.has_error() {
            true => mentioned_regions(allowed.value),
            false => allowed.readable_items().into(),
        };
        form.insert("allowedRegions".to_owned(), regions);
    }
    if !denied.is_readable() {
        form.insert("deniedRegions".to_owned(), mentioned_regions(denied.value));
    }
    if is_closed {
        form.retain(|key, _| !PREFERENCES.contains(&key.as_str()));
        form.insert("localOnly".to_owned(), true.into());
    }
    if root.has_error() {
        form.retain(|key, _| key == "service" || key == "localOnly");
    }
    Some((form.into(), UnreadableFallback::closed_or_partial(is_closed)))
}

/// Lists the words of a value that are valid region names.
fn mentioned_regions(value: &Value) -> Value {
    let text = value.to_string().to_lowercase();
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    let regions: BTreeSet<_> = words.filter(|word| RegionId::parse(word).is_ok()).collect();
    json!(regions)
}
