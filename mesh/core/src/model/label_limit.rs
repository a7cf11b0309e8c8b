//! Kubernetes allows a pod more labels and longer keys than an endpoint can have. Deterministic, no I/O.

use std::collections::BTreeMap;

/// Maximum labels per endpoint.
pub const LABELS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 256;

/// Returns as many of a pod's labels as an endpoint can have: first those of Isthmus, then the conventional ones and
/// those whose key `is_selected`, then the others in the given order.
pub fn fit_labels<'a>(
    labels: impl Iterator<Item = (&'a str, &'a str)>,
    is_selected: impl Fn(&str) -> bool,
) -> BTreeMap<String, String> {
    let mut labels: Vec<_> = labels.filter(|(key, _)| key.len() <= KEY_BYTES_MAX).collect();
    labels.sort_by_key(|(key, _)| match key.split('/').next() {
        Some("isthmus.dev") => 0,
        Some("app" | "version" | "app.kubernetes.io" | "topology.kubernetes.io" | "service.istio.io") => 1,
        _ if is_selected(key) => 1,
        _ => 2,
    });
    let fitting = labels.into_iter().take(LABELS_MAX);
    fitting.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
