//! Reports the configuration objects that this proxy cannot parse: in its log, in a metric, and to the registry, which
//! may be newer and able to parse them.

use std::collections::BTreeSet;

use mesh::{
    model::{ObjectId, View},
    ops::MetricsRegistry,
    rules::access::unreadable::UnreadableFallback,
    subscribe::UsageReporter,
};
use parking_lot::Mutex;
use proto::registry::v1 as pb;
use tracing::warn;

/// Reports configuration objects that this proxy cannot parse, logging each generation of an object once.
#[derive(Default)]
pub(super) struct UnreadableConfigReporter {
    logged: Mutex<BTreeSet<(ObjectId, u64)>>,
}

impl UnreadableConfigReporter {
    pub(super) fn report(&self, view: &View, metrics: &MetricsRegistry, usage: &UsageReporter) {
        let objects = view.objects();
        let mut found: Vec<_> = objects
            .filter_map(|parsed| Some((&parsed.object, parsed.unreadable()?)))
            .collect();
        let current = found.iter().map(|(object, _)| (object.id.clone(), object.generation));
        let logged = std::mem::replace(&mut *self.logged.lock(), current.collect());
        for (object, unreadable) in &found {
            if !logged.contains(&(object.id.clone(), object.generation)) {
                warn!(object = %object.id, error = %unreadable.reason, "cannot read object; {}", unreadable.fallback);
            }
        }
        for fallback in UnreadableFallback::ALL {
            let count = found.iter().filter(|(_, unreadable)| unreadable.fallback == fallback);
            let help = "objects that cannot be read, by the fallback in effect";
            let gauge = metrics.gauge("isthmus_unreadable_objects", help, &[("fallback", fallback.as_str())]);
            gauge.set(count.count() as f64);
        }
        // Only the first few unparsable objects are reported, so list first those that cause traffic to be denied.
        found.sort_by_key(|(_, unreadable)| unreadable.fallback);
        let messages = found.iter().map(|(object, unreadable)| pb::UnreadableObject {
            object: object.id.to_string(),
            reason: unreadable.reason.clone(),
            fallback: unreadable.fallback.as_str().to_owned(),
            proxies: Vec::new(),
        });
        usage.set_unreadable(messages);
    }
}
