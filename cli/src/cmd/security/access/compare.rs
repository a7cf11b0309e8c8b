//! Compares the access policies of several regions. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    model::View,
    rules::{ParsedObject, Spec},
};
use serde::Serialize;
use serde_json::Value;

use super::report::AccessReport;
use crate::render::TextTable;

/// The kinds that decide who may call what, and where.
const COMPARED_KINDS: [&str; 8] = [
    "AuthorizationPolicy",
    "EgressPolicy",
    "ExternalAuthorization",
    "FailoverPolicy",
    "PeerAuthentication",
    "RequestAuthentication",
    "ServiceEntry",
    "Sidecar",
];

/// The compared values of one object or service, by field.
type ComparedFields = BTreeMap<String, Value>;
/// By subject, then by region.
type ComparedSubjects = BTreeMap<String, BTreeMap<String, ComparedFields>>;

#[derive(Debug, Serialize)]
pub(super) struct MultiRegionReport {
    pub(super) regions: Vec<AccessReport>,
    differences: Vec<PolicyDifference>,
}

#[derive(Debug, Serialize)]
struct PolicyDifference {
    /// An object or a service.
    subject: String,
    field: String,
    /// By region. Null where the field is not set.
    values: BTreeMap<String, Value>,
}

impl MultiRegionReport {
    pub(super) fn new(regions: Vec<(AccessReport, View)>) -> Self {
        let (mut objects, mut services) = (ComparedSubjects::new(), ComparedSubjects::new());
        for (report, view) in &regions {
            for parsed in view
                .objects()
                .filter(|it| COMPARED_KINDS.contains(&it.object.id.kind()))
            {
                let by_region = objects.entry(parsed.object.id.to_string()).or_default();
                by_region.insert(report.region.clone(), collect_object_fields(view, parsed));
            }
            add_services(&mut services, report);
        }
        let regions: Vec<_> = regions.into_iter().map(|(report, _)| report).collect();
        let mut differences = Vec::new();
        for (subject, by_region) in objects.iter().filter(|(_, it)| it.len() < regions.len()) {
            let exists = |it: &AccessReport| (it.region.clone(), Value::from(by_region.contains_key(&it.region)));
            differences.push(PolicyDifference {
                subject: subject.clone(),
                field: "exists".to_owned(),
                values: regions.iter().map(exists).collect(),
            });
        }
        for (subject, by_region) in objects.iter().chain(&services) {
            differences.extend(compare_fields(subject, by_region));
        }
        differences.sort_by(|one, other| one.subject.cmp(&other.subject));
        Self { regions, differences }
    }

    pub(super) fn build_difference_table(&self) -> TextTable {
        let mut table = TextTable::new("DIFFERENCE | FIELD | REGION | VALUE");
        for difference in &self.differences {
            for (region, value) in &difference.values {
                let value = match value {
                    Value::Null => "not set".to_owned(),
                    Value::String(text) => text.clone(),
                    other => other.to_string(),
                };
                table.add_row(&[&difference.subject, &difference.field, region, &value]);
            }
        }
        table
    }
}

fn collect_object_fields(view: &View, parsed: &ParsedObject) -> ComparedFields {
    let body: Value = serde_json::from_str(&parsed.object.body).unwrap_or_default();
    let spec = body["spec"].as_object().into_iter().flatten();
    let mut fields: ComparedFields = spec.map(|(key, it)| (format!("spec.{key}"), it.clone())).collect();
    if let Spec::Policy(policy) = &parsed.rule {
        fields.entry("spec.action".to_owned()).or_insert_with(|| "ALLOW".into());
        fields.insert("dry_run".to_owned(), policy.is_dry.into());
    }
    fields.insert("guardrail".to_owned(), parsed.guardrail().is_some().into());
    let exceptions = parsed.guardrail().into_iter().flat_map(|it| &it.exceptions);
    for exception in exceptions.filter(|it| view.is_exception_active(it)) {
        fields.insert(format!("exceptions.{}", exception.name), exception.to_string().into());
    }
    fields
}

/// Adds the services that a region runs. Equal objects can have different effects on them, by labels or by age.
fn add_services(services: &mut ComparedSubjects, report: &AccessReport) {
    let tagged: BTreeSet<_> = report.personal_data.iter().map(|it| &it.service).collect();
    for service in report.services.iter().filter(|it| it.mtls.is_some()) {
        // Rows without an action count endpoints, and regions may have different numbers of them.
        let rules = service
            .callers
            .iter()
            .map(|it| if it.action == "-" { &it.who } else { &it.by });
        let rules: BTreeSet<String> = rules.cloned().collect();
        let fields = ComparedFields::from([
            ("mtls".to_owned(), Value::from(service.mtls.clone())),
            ("callers".to_owned(), Value::from_iter(rules)),
            (
                "foreign_trust_domains".to_owned(),
                Value::from(service.foreign_trust_domains.clone()),
            ),
            ("personal_data".to_owned(), Value::from(tagged.contains(&service.name))),
        ]);
        let by_region = services.entry(format!("service {}", service.name)).or_default();
        by_region.insert(report.region.clone(), fields);
    }
}

fn compare_fields(subject: &str, by_region: &BTreeMap<String, ComparedFields>) -> Vec<PolicyDifference> {
    let names: BTreeSet<&String> = by_region.values().flat_map(BTreeMap::keys).collect();
    let differences = names.into_iter().filter_map(|field| {
        let values = by_region
            .iter()
            .map(|(region, it)| (region.clone(), it.get(field).cloned().unwrap_or_default()));
        let values: BTreeMap<String, Value> = values.collect();
        let differs = values.values().any(|it| Some(it) != values.values().next());
        differs.then(|| PolicyDifference {
            subject: subject.to_owned(),
            field: field.clone(),
            values,
        })
    });
    differences.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cmd::security::access::{build_catalog_view, testing::build_test_object};

    fn build_region(name: &str, spec: Option<Value>) -> (AccessReport, View) {
        let objects = spec
            .iter()
            .map(|it| build_test_object(0, "AuthorizationPolicy", "pay", it));
        let report = AccessReport {
            region: name.to_owned(),
            ..AccessReport::default()
        };
        (report, build_catalog_view("eu", objects).unwrap())
    }

    #[test]
    fn missing_objects_and_changed_fields_differ_but_defaults_do_not() {
        let report = MultiRegionReport::new(vec![
            build_region("eu", Some(json!({"rules": [{}]}))),
            build_region("us", Some(json!({"action": "ALLOW"}))),
            build_region("ap", None),
        ]);
        let subject = "AuthorizationPolicy shop/pay";
        let expected = json!([
            {"subject": subject, "field": "exists", "values": {"ap": false, "eu": true, "us": true}},
            {"subject": subject, "field": "spec.rules", "values": {"eu": [{}], "us": null}},
        ]);
        assert_eq!(json!(report.differences), expected);
    }
}
