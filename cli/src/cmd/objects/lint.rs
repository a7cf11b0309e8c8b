//! `isthmus lint`: validates objects as `apply` would, without a registry. Uses the registry's parser, and cross-checks
//! the objects as if no others existed.

use std::collections::BTreeMap;

use mesh::{
    edge::GatewayReviewer,
    limits,
    model::{ConfigObject, ExportAudience, Namespace, ObjectId, RegionId, TenantId, Timestamp},
    route::{ObjectReviewer, warn_about_new_effects},
    rules::{self, FieldFinding, FindingSeverity, IngressRole, ObjectMetadata, RecordSpec, Spec},
};
use serde_json::Value;

use super::{
    ApplyReport, LocatedFinding, ObjectApplyResult, ObjectFromFile, build_catalog_view, files, format_object_name, send,
};
use crate::{
    args::LintArgs,
    cmd::CommandContext,
    failure::{CliError, CliResult, OrFail},
    render::pluralize,
};

pub(crate) fn lint_files(context: &CommandContext, args: LintArgs) -> CliResult {
    let report = ApplyReport {
        objects: lint_objects(&files::read_source_objects(&[args.files, args.more].concat(), None)?)?,
        ..ApplyReport::default()
    };
    context.print_output(&report, ApplyReport::render_text)?;
    match report.error_count() {
        0 => Ok(()),
        faults => Err(CliError::refused(pluralize(faults as u64, "fault"))),
    }
}

/// Validates the objects and returns one result for each.
pub(super) fn lint_objects(sources: &[ObjectFromFile]) -> CliResult<Vec<ObjectApplyResult>> {
    let region = RegionId::parse("lint").or_fail()?;
    let (mut lines, mut objects, mut earlier) = (Vec::new(), BTreeMap::new(), DuplicateObjectDetector::default());
    let uses_ingress = files::has_own_gateway(sources);
    for (at, source) in sources.iter().enumerate() {
        if let Some(outcome) = send::build_skipped_outcome(source) {
            lines.push(ObjectApplyResult::new(&outcome, Some(source)));
            continue;
        }
        let (read, mut findings) = validate_object(&source.parse_body());
        let rule = read.as_ref().map(|(_, rule)| rule);
        findings.extend(earlier.add_and_check(source, rule));
        let mut is_skipped = matches!(rule, Some(Spec::Elsewhere));
        let is_invalid = findings
            .iter()
            .any(|finding| finding.verdict == FindingSeverity::Refused);
        if is_invalid && !uses_ingress && source.ingress_role == IngressRole::IngressOnly {
            findings.push(build_error_finding("kind", IngressRole::SKIPPED));
            for finding in &mut findings {
                finding.verdict = FindingSeverity::Warned;
            }
            is_skipped = true;
        }
        lines.push(ObjectApplyResult {
            object: format_object_name(Some(&source.name)),
            change: if is_skipped { "skipped" } else { "good" }.to_owned(),
            findings: LocatedFinding::locate_all(findings, source),
        });
        if let Some((metadata, _)) = read.filter(|(_, rule)| !is_skipped && !matches!(rule, Spec::Record(_))) {
            // Ignore an invalid name here: it was already reported when the object was read.
            let id = ObjectId::new(&metadata.kind, metadata.namespace, &metadata.name, region.clone());
            objects.extend(id.ok().map(|id| (id, at)));
        }
    }
    let object = |(id, at): (&ObjectId, &usize)| ConfigObject {
        id: id.clone(),
        body: sources[*at].body.as_str().into(),
        created_at: Timestamp::default(),
        generation: 1,
    };
    let view = build_catalog_view(region.as_str(), objects.iter().map(object))?;
    let (mut reviewer, mut gateways) = (ObjectReviewer::new(&view), GatewayReviewer::new(&view));
    for (id, at) in &objects {
        let parsed = view.object(id);
        let findings = parsed.map(|parsed| {
            [
                reviewer.review(parsed),
                gateways.review(parsed),
                Vec::from_iter(warn_about_new_effects(&view, parsed)),
            ]
            .concat()
        });
        let located = LocatedFinding::locate_all(findings.unwrap_or_default(), &sources[*at]);
        lines[*at].findings.extend(located);
    }
    for (line, source) in lines.iter_mut().zip(sources) {
        let hint = files::suggest_migration(source).map(|text| FieldFinding {
            verdict: FindingSeverity::Warned,
            ..build_error_finding("", text)
        });
        line.findings
            .extend(LocatedFinding::locate_all(Vec::from_iter(hint), source));
    }
    for line in lines.iter_mut().filter(|line| line.error_count() > 0) {
        "refused".clone_into(&mut line.change);
    }
    Ok(lines)
}

fn build_error_finding(path: &str, text: impl ToString) -> FieldFinding {
    FieldFinding {
        path: path.to_owned(),
        verdict: FindingSeverity::Refused,
        text: text.to_string(),
    }
}

/// Parses one object and runs the registry's stateless checks on it.
fn validate_object(value: &Value) -> (Option<(ObjectMetadata, Spec)>, Vec<FieldFinding>) {
    // Reject an oversized object without parsing it. Tenants, exports and import policies have their own limits.
    let is_record = ["Tenant", "ServiceExport", "ImportPolicy"].contains(&value["kind"].as_str().unwrap_or_default());
    if !is_record && let Err(error) = limits::check_object_size(value["spec"].to_string().len()) {
        return (None, vec![build_error_finding("", error)]);
    }
    let (read, mut findings) = rules::parse_object(value);
    let error = read.as_ref().and_then(|(metadata, rule)| match rule {
        Spec::Split(_) => Some(build_error_finding(
            "kind",
            "is written by the registry only; control it with `isthmus rollout`",
        )),
        Spec::DrillEffect(_) => Some(build_error_finding(
            "kind",
            "is written by the registry only; start a drill with `isthmus drill`",
        )),
        Spec::Elsewhere => None,
        Spec::Record(record) => check_record_limits(record)
            .err()
            .map(|error| build_error_finding("spec", error)),
        _ => {
            let size = limits::check_object_size(rules::canonicalize_object(value, metadata, None).to_string().len());
            size.err().map(|error| build_error_finding("", error))
        }
    });
    let read = read.filter(|_| error.is_none());
    findings.extend(error);
    (read, findings)
}

fn check_record_limits(record: &RecordSpec) -> Result<(), limits::LimitError> {
    match record {
        RecordSpec::Tenant(_, namespaces, _) => limits::TENANT_NAMESPACES.check(namespaces.len()),
        RecordSpec::Export(_, ExportAudience::Regions(regions)) => limits::EXPORT_REGIONS.check(regions.len()),
        RecordSpec::Export(..) | RecordSpec::OidcIssuer(..) | RecordSpec::OidcBinding(..) => Ok(()),
        RecordSpec::Import(_, services) => limits::IMPORT_SERVICES.check(services.len()),
    }
}

/// Detects objects that reuse the name or tenant namespace of an earlier object.
#[derive(Default)]
struct DuplicateObjectDetector<'a> {
    names: BTreeMap<String, &'a ObjectFromFile>,
    tenants: BTreeMap<Namespace, TenantId>,
}

impl<'a> DuplicateObjectDetector<'a> {
    /// Adds an object, and returns its conflicts with the earlier ones.
    fn add_and_check(&mut self, source: &'a ObjectFromFile, rule: Option<&Spec>) -> Vec<FieldFinding> {
        let mut findings = Vec::new();
        if matches!(rule, Some(Spec::Elsewhere)) {
            return findings;
        }
        let first = *self
            .names
            .entry(format_object_name(Some(&source.name)))
            .or_insert(source);
        if !std::ptr::eq(first, source) {
            let (file, line) = first.field_location("metadata.name");
            let text = format!("is defined in {file}:{line}, too; one would overwrite the other");
            findings.push(build_error_finding("metadata.name", text));
        }
        if let Some(Spec::Record(RecordSpec::Tenant(id, namespaces, _))) = rule {
            for namespace in namespaces {
                let owner = self.tenants.entry(namespace.clone()).or_insert_with(|| id.clone());
                if owner != id {
                    let text = format!("namespace {namespace} belongs to tenant {owner} already");
                    findings.push(build_error_finding("spec.namespaces", text));
                }
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_object_is_rejected_with_both_locations() {
        let dir = tempfile::tempdir().unwrap();
        let object = |kind: &str, name: &str| {
            format!(
                "apiVersion: security.istio.io/v1\nkind: {kind}\nmetadata:\n  name: {name}\n  namespace: shop\nspec: {{}}\n---\n"
            )
        };
        let twice = object("AuthorizationPolicy", "none") + &object("PeerAuthentication", "none");
        std::fs::write(dir.path().join("a.yaml"), &twice).unwrap();
        std::fs::write(dir.path().join("b.yaml"), object("AuthorizationPolicy", "none")).unwrap();
        let sources = files::read_source_objects(&[dir.path().to_owned()], None).unwrap();
        let report = ApplyReport {
            objects: lint_objects(&sources).unwrap(),
            ..ApplyReport::default()
        };
        assert_eq!(report.error_count(), 1);
        let text = report.render_text();
        assert!(
            text.contains("b.yaml:4: metadata.name: is defined in ") && text.contains("a.yaml:4, too"),
            "{text}"
        );
    }

    fn lint_text(text: &str) -> ApplyReport {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        ApplyReport {
            objects: lint_objects(&files::read_source_objects(&[file.path().to_owned()], None).unwrap()).unwrap(),
            ..ApplyReport::default()
        }
    }

    fn format_test_object(kind: &str, metadata: &str, spec: &str) -> String {
        format!("---\napiVersion: isthmus.dev/v1\nkind: {kind}\nmetadata: {{{metadata}}}\nspec: {{{spec}}}\n")
    }

    #[test]
    fn lint_runs_the_registrys_stateless_checks() {
        let large = "a".repeat(mesh::model::BODY_BYTES_MAX);
        let state = "service: pay, from: a, to: b, generation: 1, phase: done, step: 1, since: 0, weight: 0, obeyed: 0, reason: a";
        let tenant = |name| format_test_object("Tenant", name, "namespaces: [shop]");
        let many: Vec<_> = (0..=limits::TENANT_NAMESPACES.max).map(|at| format!("n{at}")).collect();
        for (text, error) in [
            (
                format_test_object("Tenant", "name: a", &format!("namespaces: {many:?}")),
                "`tenant-namespaces`",
            ),
            (
                format_test_object("EgressPolicy", "name: a", &format!("default: deny, allow: [{large}]")),
                "`object-size`",
            ),
            (
                format_test_object(
                    "EgressPolicy",
                    &format!("name: a, annotations: {{a: {large}}}"),
                    "default: deny",
                ),
                "`object-size`",
            ),
            (
                format_test_object("RolloutState", "name: pay", state),
                "written by the registry only",
            ),
            (
                format_test_object("DrillEffect", "name: a", "expiresAtMs: 1, cutLink: {peer: us}"),
                "written by the registry only",
            ),
            (tenant("name: a") + &tenant("name: b"), "belongs to tenant a"),
            (
                format_test_object("Drill", "name: a", "region: eu, percent: 101"),
                "spec.percent",
            ),
            (
                format_test_object("Peer", "name: us", "tokenSecrets: a"),
                "did you mean tokenSecret?",
            ),
        ] {
            let report = lint_text(&text);
            assert!(
                report.error_count() == 1 && report.render_text().contains(error),
                "{error}: {}",
                report.render_text()
            );
        }
        let status = format_test_object("EgressPolicy", "name: a", "default: deny") + &format!("status: {large}");
        assert_eq!(
            lint_text(&status).error_count(),
            0,
            "status is not stored, so it does not count against the size limit"
        );
        assert_eq!(
            lint_text(&format_test_object("Drill", "name: a", "region: eu")).error_count(),
            0
        );
    }

    #[test]
    fn newlines_in_names_and_keys_are_escaped() {
        let text = lint_text(&format_test_object(
            "EgressPolicy",
            r#"name: "a\nforged""#,
            r#"default: deny, "b\nforged": 1"#,
        ))
        .render_text();
        assert!(
            text.contains("a\\nforged refused") && !text.contains("\nforged"),
            "{text}"
        );
    }

    #[test]
    fn errors_in_objects_for_an_ingress_count_only_beside_a_gateway_of_our_class() {
        let object =
            |version: &str, kind: &str, rest: &str| format!("---\napiVersion: {version}\nkind: {kind}\n{rest}\n");
        let api = "gateway.networking.k8s.io/v1";
        let spec = "spec: {gatewayClassName: isthmus, listeners: [{name: a, port: 80, protocol: HTTP}]}";
        let own = object(api, "Gateway", &format!("metadata: {{name: own}}\n{spec}"));
        for text in [
            object("v1", "Namespace", "metadata: {name: '${NS}', labels: {a: b}}"),
            object("v1", "Namespace", "metadata: {name: shop, labels: {a: b}}").repeat(2),
            object("v1", "ConfigMap", "metadata: {name: ca}\ndata: {ca.crt: PRIVATE KEY}"),
            object(
                "networking.istio.io/v1",
                "Gateway",
                "metadata: {name: a}\nspec: {servers: [{}]}",
            ),
            object(api, "BackendTLSPolicy", "metadata: {name: a}\nspec: {tls: {}}"),
        ] {
            let report = lint_text(&text);
            assert_eq!(report.error_count(), 0, "{text}");
            assert_eq!(report.objects.last().unwrap().change, "skipped", "{text}");
            assert!(lint_text(&(text + &own)).error_count() > 0);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_for_shop = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            files::read_source_objects(&[file.path().to_owned()], Some("shop"))
        };
        let grant = object(api, "ReferenceGrant", "metadata: {name: a, namespace: bank}");
        assert!(read_for_shop(&grant).unwrap()[0].is_skipped());
        assert!(read_for_shop(&(grant + &own)).is_err());
    }
}
