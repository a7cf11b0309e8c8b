//! Tries every field that a parser knows: it has an effect or gets a warning, and a mistake in it is reported alone.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    misplaced_keys::{SamplePosition, list_maps, load_samples},
    parse_object,
};
use crate::rules::{
    Spec, join_field_path,
    notes::UNKNOWN_FIELD,
    testing::{assert_finding, build_test_object},
    unreadable::fail_closed_object,
};

/// One field of a sample, which need not have it.
struct SampleField<'a> {
    sample: &'a Value,
    map: SamplePosition,
    key: String,
}

impl SampleField<'_> {
    /// Returns the sample with this field changed. `null` removes it.
    fn set(&self, value: &Value) -> Value {
        let mut changed = self.sample.clone();
        let map = changed.pointer_mut(&self.map.pointer).unwrap().as_object_mut().unwrap();
        match value {
            Value::Null => map.remove(&self.key),
            _ => map.insert(self.key.clone(), value.clone()),
        };
        changed
    }

    /// The words that follow `intro` in the error for a wrong value.
    fn list_choices(&self, intro: &str) -> Vec<String> {
        let findings = parse_object(&self.set(&json!("?"))).1;
        let lists = findings
            .iter()
            .filter_map(|it| it.text.split_once(intro)?.1.split(';').next());
        lists.flat_map(|list| list.split(", ")).map(str::to_owned).collect()
    }

    /// The result of a value that is accepted, and whether the field got a warning.
    fn parse(&self, value: &Value) -> Option<(Spec, bool)> {
        let ((parsed, findings), path) = (
            parse_object(&self.set(value)),
            join_field_path(&self.map.path, &self.key),
        );
        Some((
            parsed?.1,
            findings
                .iter()
                .any(|it| path.starts_with(&it.path) || it.path.starts_with(&path)),
        ))
    }

    fn name(&self) -> String {
        format!(
            "{} {}.{}",
            self.sample["kind"].as_str().unwrap(),
            self.map.shape,
            self.key
        )
    }
}

fn list_fields(sample: &Value) -> Vec<SampleField<'_>> {
    let mut fields = Vec::new();
    for (map, present) in list_maps(sample)
        .into_iter()
        .filter(|(at, _)| at.path.starts_with("spec"))
    {
        let field = |key| SampleField {
            sample,
            map: map.clone(),
            key,
        };
        let known = field("unknownKey".to_owned()).list_choices("known here: ");
        fields.extend(
            known
                .into_iter()
                .chain(present.keys().cloned())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .map(field),
        );
    }
    fields
}

#[test]
fn every_field_and_enum_value_has_an_effect_or_a_warning() {
    let (samples, mut silent, mut effective) = (load_samples(), BTreeSet::new(), BTreeSet::new());
    let values = json!([null, true, false, 7, 503, "7s", "other", "/other", "10.9.9.9", ["other"], {"other": "value"}]);
    // The controller and the CLI read the other kinds from their text.
    for field in samples
        .iter()
        .filter(|it| parse_object(it).0.unwrap().1 != Spec::Elsewhere)
        .flat_map(list_fields)
    {
        let mut record = |name, has_effect| {
            if has_effect {
                effective.insert(name)
            } else {
                silent.insert(name)
            }
        };
        let words = field.list_choices("one of ");
        let by_word: Vec<_> = words
            .iter()
            .filter_map(|word| Some((word, field.parse(&json!(word))?)))
            .collect();
        for (index, (word, (spec, is_warned))) in by_word.iter().enumerate() {
            let is_new = by_word[..index].iter().all(|(_, other)| other.1 || other.0 != *spec);
            record(format!("{}={word}", field.name()), *is_warned || is_new);
        }
        let own = &field.sample.pointer(&field.map.pointer).unwrap()[&field.key];
        let others = values.as_array().unwrap().iter().filter(|value| *value != own);
        let accepted: Vec<_> = others
            .chain([own])
            .filter_map(|value| Some((value, field.parse(value)?)))
            .collect();
        // A single accepted value may be the default, spelled out.
        if accepted.iter().filter(|(value, _)| !value.is_null()).count() > 1 || (own.is_null() && accepted.len() > 1) {
            record(
                field.name(),
                accepted
                    .iter()
                    .any(|(_, (spec, is_warned))| *is_warned || *spec != accepted[0].1.0),
            );
        }
    }
    let reviewed = include_str!("misplaced_keys/without_effect.txt").lines();
    let reviewed: BTreeSet<_> = reviewed
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(str::to_owned)
        .collect();
    let unexpected = &(&silent - &effective) ^ &reviewed;
    assert!(
        unexpected.is_empty() && effective.len() > 300,
        "of {}: {unexpected:#?}",
        effective.len()
    );
}

#[test]
fn one_mistake_does_not_make_valid_fields_unknown() {
    let mut blamed = BTreeSet::new();
    for field in load_samples().iter().flat_map(list_fields) {
        for value in [json!(null), json!("?"), json!(-1)] {
            let (unknown, others): (Vec<_>, Vec<_>) = parse_object(&field.set(&value))
                .1
                .into_iter()
                .partition(|it| it.text.starts_with(UNKNOWN_FIELD));
            if others.iter().any(|it| it.is_error()) {
                blamed.extend(unknown.iter().map(|it| format!("{}: {}", field.name(), it.path)));
            }
        }
    }
    assert!(blamed.is_empty(), "{blamed:#?}");
}

#[test]
fn annotation_of_another_mesh_gets_a_warning() {
    let mut route = load_samples().into_iter().find(|it| it["kind"] == "HTTPRoute").unwrap();
    route["metadata"]["annotations"] = json!({"timeout.linkerd.io/request": "1s"});
    assert_finding(
        &route,
        "warned",
        "metadata.annotations.timeout.linkerd.io/request",
        "isthmus migrate",
    );
}

#[test]
fn another_mistake_does_not_hide_an_unknown_restriction_from_the_fail_closed_form() {
    let rules = json!([{"to": [{"operation": {"paths": ["/admin"]}}]}, {"to": 7}]);
    let policy = build_test_object(
        "security.istio.io/v1",
        "AuthorizationPolicy",
        &json!({"onlyDuring": "night", "rules": rules}),
    );
    let form = fail_closed_object(&policy, &parse_object(&policy).1).unwrap();
    assert!(!form["spec"].to_string().contains("/admin"), "{form}");
}
