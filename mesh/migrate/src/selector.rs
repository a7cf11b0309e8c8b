//! Kubernetes label selectors with expressions. Deterministic, no I/O.

use crate::{
    input::is_generated_label,
    names::{LabelMap, selects},
    source::Field,
};

/// Each alternative becomes a policy, and `In` expressions multiply them.
const ALTERNATIVES_MAX: usize = 32;

pub(crate) struct LabelSelector<'a> {
    pub(crate) labels: LabelMap,
    /// Key, operator and values.
    pub(crate) expressions: Vec<(&'a str, &'a str, Vec<&'a str>)>,
}

impl<'a> LabelSelector<'a> {
    pub(crate) fn read(field: &Field<'a>) -> Option<Self> {
        let (labels, mut expressions) = (field.required().get("matchLabels").labels(), Vec::new());
        for item in field.get("matchExpressions").items() {
            let operator = item.get("operator").required().text()?;
            if !["In", "NotIn", "Exists", "DoesNotExist"].contains(&operator) {
                item.get("operator").error("is not In, NotIn, Exists or DoesNotExist");
            }
            expressions.push((item.get("key").required().text()?, operator, item.get("values").texts()));
        }
        let mut keys = labels
            .keys()
            .map(String::as_str)
            .chain(expressions.iter().map(|(key, ..)| *key));
        if let Some(key) = keys.find(|key| field.source.kind() == "Server" && is_generated_label(key)) {
            field.error(format!(
                "uses {key}, which pods lose when they move, so the port is closed in the whole namespace; use a \
                 label of your own"
            ));
        }
        field.is_clean().then_some(Self { labels, expressions })
    }

    pub(crate) fn matches(&self, labels: &LabelMap) -> bool {
        selects(&self.labels, labels)
            && self
                .expressions
                .iter()
                .all(|(key, operator, values)| meets_expression(labels.get(*key), operator, values))
    }

    /// Plain selectors that together select the same pods, if there are such.
    pub(crate) fn alternatives(&self) -> Option<Vec<LabelMap>> {
        let mut all = vec![self.labels.clone()];
        for (key, operator, values) in &self.expressions {
            if *operator != "In" || all.len() * values.len() > ALTERNATIVES_MAX {
                return None;
            }
            for labels in std::mem::take(&mut all) {
                for value in values {
                    let mut labels = labels.clone();
                    labels.insert((*key).to_owned(), (*value).to_owned());
                    all.push(labels);
                }
            }
        }
        all.retain(|labels| self.matches(labels));
        Some(all)
    }
}

pub(crate) fn meets_expression(label: Option<&String>, operator: &str, values: &[&str]) -> bool {
    let is_listed = label.map(|label| values.contains(&label.as_str()));
    match operator {
        "In" => is_listed == Some(true),
        "NotIn" => is_listed != Some(true),
        "Exists" => is_listed.is_some(),
        _ => is_listed.is_none(),
    }
}
