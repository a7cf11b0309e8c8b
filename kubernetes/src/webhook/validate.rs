//! Validates rule objects as `isthmus lint` does. Rejects only a new mistake in an object that is certainly meant for
//! Isthmus; every other finding is a warning. Deterministic, no I/O.

use mesh::{
    input::one_line,
    limits,
    rules::{FieldFinding, FindingSeverity, parse_object},
};
use serde_json::{Value, json};

use super::{AdmissionRequestError, AdmissionResult, build_result, parse_review};
use crate::rule_object::{GATEWAY_API, LAST_APPLIED, format_finding, is_relevant_finding, list_service_parents};

/// The most errors, and the most warnings, in one response.
const FINDINGS_MAX: usize = 20;

/// What the chart's selectors know about the namespace of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamespaceOwner {
    /// Isthmus injects its pods, and Istio does not.
    Isthmus,
    Unknown,
}

/// Which controllers an object is written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectAudience {
    Isthmus,
    /// It has an effect in Isthmus, but may need a field that only another controller supports.
    Shared,
    Others,
}

/// Handles an AdmissionReview for a rule object. Fails if `body` is not one.
pub(super) fn review_rule(body: &[u8], namespace: NamespaceOwner) -> Result<AdmissionResult, AdmissionRequestError> {
    let request = parse_review(body)?;
    let (object, old) = (&request["object"], &request["oldObject"]);
    let mut response = json!({"uid": request["uid"], "allowed": true});
    let audience = find_audience(object, namespace);
    let is_ending = !object.is_object() || !object["metadata"]["deletionTimestamp"].is_null();
    if is_ending || audience == ObjectAudience::Others {
        return Ok(build_result(&response, "skipped"));
    }
    let findings = lint_object(object).into_iter();
    let (errors, warnings): (Vec<_>, Vec<_>) = findings.partition(is_error);
    let was_invalid = || old.is_object() && old["spec"] == object["spec"] && lint_object(old).iter().any(is_error);
    let (errors, mut warnings) = (describe_findings(&errors), describe_findings(&warnings));
    let outcome = if errors.is_empty() {
        "valid"
    } else if audience == ObjectAudience::Isthmus && !was_invalid() {
        response["allowed"] = false.into();
        response["status"] = json!({"code": 400, "message": errors.join("; ")});
        "rejected"
    } else {
        let errors = errors.iter().map(|error| format!("not valid in Isthmus: {error}"));
        warnings = errors.chain(warnings).collect();
        "invalid_admitted"
    };
    if !warnings.is_empty() {
        response["warnings"] = warnings.into();
    }
    Ok(build_result(&response, outcome))
}

fn find_audience(object: &Value, namespace: NamespaceOwner) -> ObjectAudience {
    let (spec, version) = (&object["spec"], object["apiVersion"].as_str().unwrap_or_default());
    let group = version.split('/').next().unwrap_or_default();
    let count = |key: &str| spec[key].as_array().map_or(0, Vec::len);
    // How many of the things that the object is attached to are ours, and how many there are.
    let (ours, all) = match (group, object["kind"].as_str()) {
        ("isthmus.dev", _) => return ObjectAudience::Isthmus,
        (GATEWAY_API, _) => (list_service_parents(object).count(), count("parentRefs")),
        (_, Some("VirtualService")) if count("gateways") > 0 => {
            let gateways = spec["gateways"].as_array().into_iter().flatten();
            (gateways.filter(|name| *name == "mesh").count(), count("gateways"))
        }
        // Possibly the delegate of a gateway's VirtualService.
        (_, Some("VirtualService")) if count("hosts") == 0 => return ObjectAudience::Shared,
        // For a gateway or waypoint. The warning matters, because such a policy fails closed in Isthmus.
        _ if count("targetRefs") > 0 || spec["targetRef"].is_object() => return ObjectAudience::Shared,
        // Valid for an Istio gateway, which can read Secrets and call host names.
        (_, Some("WorkloadEntry")) => return ObjectAudience::Shared,
        (_, Some("DestinationRule")) if spec.to_string().contains("\"credentialName\":") => {
            return ObjectAudience::Shared;
        }
        _ => (1, 1),
    };
    let is_our_namespace = namespace == NamespaceOwner::Isthmus || object["metadata"]["namespace"] == "isthmus-system";
    match ours {
        0 => ObjectAudience::Others,
        _ if ours == all && is_our_namespace => ObjectAudience::Isthmus,
        _ => ObjectAudience::Shared,
    }
}

/// Returns the findings of `lint` for the parts of an object that the controller uses.
fn lint_object(object: &Value) -> Vec<FieldFinding> {
    let mut object = object.clone();
    let is_rule = !matches!(object["kind"].as_str(), Some("Tenant" | "Drill" | "Peer"));
    if is_rule {
        if let Err(error) = limits::check_object_size(object["spec"].to_string().len()) {
            let (path, verdict, text) = (String::new(), FindingSeverity::Refused, error.to_string());
            return vec![FieldFinding { path, verdict, text }];
        }
        let annotations = object.pointer_mut("/metadata/annotations");
        if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
            annotations.remove(LAST_APPLIED);
        }
    } else {
        object["metadata"] = json!({"name": object["metadata"]["name"]});
    }
    let (_, mut findings) = parse_object(&object);
    // For a Drill or Peer, `lint` advises to use kubectl.
    findings.retain(|finding| (is_rule || finding.path != "kind") && is_relevant_finding(&object, finding));
    findings
}

fn is_error(finding: &FieldFinding) -> bool {
    finding.verdict == FindingSeverity::Refused
}

/// The API server drops a warning that has control characters.
fn describe_findings(findings: &[FieldFinding]) -> Vec<String> {
    let (shown, rest) = findings.split_at(findings.len().min(FINDINGS_MAX));
    let mut lines: Vec<_> = shown.iter().map(|it| one_line(&format_finding(it))).collect();
    if !rest.is_empty() {
        lines.push(format!("{} more; run `isthmus lint` on the file", rest.len()));
    }
    lines
}

#[cfg(test)]
mod tests;
