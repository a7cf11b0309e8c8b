//! RequestPriority, an Isthmus kind that defines which requests are shed first when a workload nears its capacity.
//! Deterministic, no I/O.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    AccessRequest, MeshDomains, PolicyAction,
    policy::{PolicyRule, read_rule},
    read_selector,
};
use crate::{
    model::{Labels, ObjectId},
    rules::{ObjectMetadata, SpecField},
};

/// Each priority class may use this many percentage points less of the capacity than the one above, which reserves
/// headroom for higher classes.
const CLASS_STEP_PERCENT: u32 = 20;
/// Maximum priority classes, so that the lowest still gets a nonzero share of the capacity.
const CLASSES_MAX: usize = (100 / CLASS_STEP_PERCENT) as usize;
/// A longer wait would hide an overload instead of absorbing a burst.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A parsed RequestPriority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestPrioritySpec {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// Maximum concurrent requests per replica. With `None`, only the capacity that the workload declares applies.
    concurrent: Option<u32>,
    /// The priority classes with their match rules and `maxWait`, most important first. Never empty.
    classes: Vec<(Box<str>, PolicyRule, Duration)>,
}

/// Parses a RequestPriority's `spec`.
pub(in crate::rules) fn read_request_priority(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> RequestPrioritySpec {
    let classes = spec.get("classes").required();
    let mut read: Vec<(Box<str>, PolicyRule, Duration)> = Vec::new();
    for class in classes.items_up_to(CLASSES_MAX) {
        let name = class.get("name").required();
        let text = name.text().unwrap_or_default();
        if let Err(error) = ObjectId::check_name(text) {
            name.reject(error.to_string());
        } else if read.iter().any(|(other, ..)| **other == *text) {
            name.reject("is already the name of another class");
        }
        // Classes match as strictly as ALLOW rules, since they grant a privilege.
        let rule = read_rule(&class, &PolicyAction::Allow, &metadata.namespace, &[]);
        let field = class.get("maxWait");
        let max_wait = field.duration().unwrap_or_default();
        if max_wait > WAIT_MAX {
            field.reject("is longer than 60s; lower it");
        }
        read.push((text.into(), rule, max_wait));
    }
    if classes.is_some() && read.is_empty() {
        classes.reject("is empty; name the most important class first");
    }
    RequestPrioritySpec {
        selector: read_selector(spec),
        concurrent: spec.get("concurrent").integer_in(1..=u32::MAX),
        classes: read,
    }
}

/// The priority class of a request.
#[derive(Clone, Debug)]
pub struct PriorityClass {
    object: Arc<str>,
    priorities: Arc<RequestPrioritySpec>,
    at: usize,
}

impl PriorityClass {
    /// Returns the first class that matches the request, or else the lowest.
    pub(crate) fn classify(
        object: &Arc<str>,
        priorities: &Arc<RequestPrioritySpec>,
        call: &AccessRequest<'_>,
        mesh: &MeshDomains,
    ) -> Self {
        let mut classes = priorities.classes.iter();
        let at = classes.position(|(_, rule, _)| rule.matches(call, mesh, true));
        Self {
            object: Arc::clone(object),
            priorities: Arc::clone(priorities),
            at: at.unwrap_or(priorities.classes.len() - 1),
        }
    }

    /// How long a request may wait for capacity. Zero if it is shed immediately.
    #[doc(hidden)]
    #[must_use]
    pub fn max_wait(&self) -> Duration {
        self.priorities.classes[self.at].2
    }

    /// The percentage of the capacity that this class may use.
    #[must_use]
    pub fn percent(&self) -> u32 {
        100 - CLASS_STEP_PERCENT * u32::try_from(self.at).unwrap_or_default()
    }

    /// The concurrency at which requests of this class are shed, if concurrency is limited.
    #[must_use]
    pub fn concurrency_limit(&self) -> Option<u32> {
        // Round down to leave headroom for higher classes, but allow at least one request.
        let part = u64::from(self.priorities.concurrent?) * u64::from(self.percent()) / 100;
        u32::try_from(part.max(1)).ok()
    }
}

/// Formats as `RequestPriority shop/pay, class batch`.
impl fmt::Display for PriorityClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, class {}", self.object, self.priorities.classes[self.at].0)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        access::{AccessPolicies, tests},
        rules::{
            Spec,
            testing::{assert_finding, build_test_object},
        },
        spiffe::SpiffeId,
    };

    fn build_request_priority(spec: &Value) -> Value {
        build_test_object("isthmus.dev/v1", "RequestPriority", spec)
    }

    #[test]
    fn first_matching_class_wins_and_default_is_lowest() {
        let from = |account: &str| json!([{"source": {"serviceAccounts": [account]}}]);
        let classes = json!([
            {"name": "checkout", "from": from("web")}, {"name": "people", "from": from("blog")}, {"name": "batch", "from": from("cron")},
        ]);
        let compiled = |concurrent| {
            let view = tests::build_view(&[build_request_priority(
                &json!({"concurrent": concurrent, "classes": classes}),
            )]);
            AccessPolicies::compile(&view, &tests::build_workload()).expect("there is an object")
        };
        let (few, many) = (compiled(2), compiled(5));
        for (caller, class, percent, concurrent) in [
            ("web", "checkout", 100, [2, 5]),
            ("blog", "people", 80, [1, 4]),
            ("cron", "batch", 60, [1, 3]),
            ("other", "batch", 60, [1, 3]),
        ] {
            let caller = SpiffeId::parse(&format!("spiffe://eu/ns/shop/sa/{caller}")).expect("valid");
            let call = AccessRequest {
                caller: Some(&caller),
                ..AccessRequest::default()
            };
            let ranks = [&few, &many].map(|access| access.priority(&call).expect("each has one"));
            assert_eq!(ranks[0].to_string(), format!("RequestPriority shop/pay, class {class}"));
            assert_eq!(
                (ranks[0].percent(), ranks.map(|rank| rank.concurrency_limit())),
                (percent, concurrent.map(Some)),
                "{class}"
            );
        }
    }

    #[test]
    fn invalid_specs_are_rejected() {
        let named = |names: &[&str]| names.iter().map(|name| json!({"name": name})).collect::<Value>();
        for (spec, path, error) in [
            (
                json!({"classes": [{"name": "a", "maxWait": "2m"}]}),
                "spec.classes[0].maxWait",
                "60s",
            ),
            (json!({}), "spec.classes", "missing"),
            (json!({"classes": []}), "spec.classes", "empty"),
            (json!({"classes": [{}]}), "spec.classes[0].name", "missing"),
            (
                json!({"classes": named(&["a", "a"])}),
                "spec.classes[1].name",
                "another class",
            ),
            (
                json!({"classes": named(&["a", "b", "c", "d", "e", "f"])}),
                "spec.classes",
                "5",
            ),
            (
                json!({"classes": named(&["a"]), "concurrent": 0}),
                "spec.concurrent",
                "1",
            ),
        ] {
            assert_finding(&build_request_priority(&spec), "refused", path, error);
        }
        let (read, findings) =
            crate::rules::parse_object(&build_request_priority(&json!({"classes": named(&["a", "b"])})));
        assert!(
            matches!(read, Some((_, Spec::Priorities(_)))) && findings.is_empty(),
            "{findings:?}"
        );
    }
}
