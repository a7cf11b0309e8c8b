//! Checks the operator's and the region's certificates. Deterministic, no I/O.

use mesh::codes::ProbeFault;
use proto::admin::v1::Certificate;

use super::{DiagnosisContext, DoctorCheckFindings, clocks, format_duration_ms, format_node_ids, is_port_closed};
use crate::cmd::doctor::{
    FindingSeverity,
    gather::{CredentialStatus, NodeProbeOutcome},
};

const DAY_MS: i64 = 24 * 3600 * 1000;
/// Warn when a signing certificate expires within this time.
const SIGNER_SOON_MS: i64 = 30 * DAY_MS;
const COPY_AGAIN: &str = "copy <data_dir>/operator again from the node that created the region: it is renewed there";

/// Checks the operator's certificate.
pub(super) fn check_operator_credentials(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    match &case.inputs.credentials {
        CredentialStatus::Missing(text) => {
            let next =
                "pass the directory that `isthmus registry init` wrote (<data_dir>/operator) with --credentials DIR";
            findings.add_fault("credentials-missing", text, next);
        }
        CredentialStatus::Wrong(text) => {
            let next = "the certificate and bundle.pem must be from the same region; copy the whole directory again";
            findings.add_fault("certificate-wrong", text, next);
        }
        CredentialStatus::Expired { id, not_after } => {
            let ago = format_duration_ms(case.now().0 - not_after.0);
            let text = format!("your certificate ({id}) expired {ago} ago");
            findings.add_fault("certificate-expired", &text, COPY_AGAIN);
        }
        CredentialStatus::Good {
            id,
            not_before,
            not_after,
        } => {
            let left = not_after.0 - case.now().0;
            let text = format!("{id}, valid for another {}", format_duration_ms(left));
            if left < (not_after.0 - not_before.0).max(0) / 4 {
                return findings.add_warning("certificate-near-expiry", &text, COPY_AGAIN);
            }
            findings.add_ok(&text);
        }
    }
}

/// Checks the node, issuing and root certificates.
pub(super) fn check_region_certificates(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    case.add_node_findings("machine-locked-out", findings);
    case.add_node_findings("oidc-issuer", findings);
    case.add_node_findings("certificates-shortened", findings);
    for report in &case.reports {
        for certificate in report.facts.certificates.iter().filter(|one| one.r#use == "node") {
            let (left, whole) = measure_certificate_lifetime(case, certificate);
            let who = format!("the certificate of node {} ({})", report.node, certificate.subject);
            let next = "see that node's log for \"renewed\": a node renews its own certificate; restart it if it hangs";
            let time = format_duration_ms(left);
            if left <= 0 {
                findings.add_fault("certificate-expired", &format!("{who} expired {time} ago"), next);
            } else if left < whole / 4 {
                let text = format!("{who} is overdue for renewal and expires in {time}");
                findings.add_warning("certificate-near-expiry", &text, next);
            }
        }
    }
    check_signing_certificates(case, findings);
    check_external_ca(case, findings);
    check_presented_certificates(case, findings);

    if let Some(forecast) = case.inputs.expiry.filter(|_| findings.is_empty()) {
        let time = format_duration_ms(forecast.expires_at.0 - forecast.seen_at.0);
        findings.add_ok(&format!(
            "none expires soon; without the registry, workloads have {time} left"
        ));
    }
}

/// Reports how long traffic continues while no node is reachable. The registry may have run since it was last seen.
pub(super) fn check_time_left(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut outcomes = case.inputs.probes.iter().map(|probe| &probe.outcome);
    let is_down = outcomes.all(|it| matches!(it, NodeProbeOutcome::Unreached(error) if is_port_closed(error.fault())));
    let Some(forecast) = case.inputs.expiry.filter(|_| is_down) else {
        return;
    };

    let (now, seen_at, expires_at) = (case.inputs.now.0, forecast.seen_at.0, forecast.expires_at.0);
    let left = match expires_at > now {
        true => format!("have at least {} left", format_duration_ms(expires_at - now)),
        false => "may have expired".to_owned(),
    };
    let (whole, ago) = (
        format_duration_ms(expires_at - seen_at),
        format_duration_ms(now - seen_at),
    );
    let text =
        format!("workload certificates {left}: they outlast the registry by {whole}, and it was last seen {ago} ago");
    let next = "start or restore the registry; each proxy reports its own time as isthmus_certificate_seconds_left";
    findings.add_warning("certificates-running-out", &text, next);
}

fn measure_certificate_lifetime(case: &DiagnosisContext<'_>, certificate: &Certificate) -> (i64, i64) {
    let (from, until) = (certificate.not_before_ms, certificate.not_after_ms);
    (until - case.now().0, (until - from).max(0))
}

/// Checks the issuing and root certificates. Only the latest expiry counts, because old roots remain during a rotation.
fn check_signing_certificates(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let facts = case.authoritative_report().facts;
    for (used, what) in [("authority", "issuing certificate"), ("anchor", "root certificate")] {
        let of_use = facts.certificates.iter().filter(|one| one.r#use == used);
        let Some(last) = of_use.max_by_key(|one| one.not_after_ms) else {
            continue;
        };
        let (left, whole) = measure_certificate_lifetime(case, last);
        let time = format_duration_ms(left);
        let next = "replace the authority: docs/guides/rotate-the-authority.md";
        if left <= 0 {
            let text = format!("the region's {what} expired {time} ago: no certificates can be issued");
            findings.add_fault("authority-expired", &text, next);
        } else if left < SIGNER_SOON_MS.min(whole / 4) {
            let text = format!("the region's {what} expires in {time}");
            findings.add_warning("authority-near-expiry", &text, next);
        }
    }
}

fn check_external_ca(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let Some(status) = &case.authoritative_report().facts.authority else {
        return;
    };
    if !status.signer_error.is_empty() {
        let text = format!("the issuing certificate is not signed: {}", status.signer_error);
        findings.add_warning(
            "authority-signer-failing",
            &text,
            "fix the cause; the leader retries within 5 minutes",
        );
    } else if status.renewal_due {
        let text = "the certificate from the external CA has less than a third of its lifetime left";
        findings.add_warning("authority-renewal-due", text, "renew it; see `isthmus ca status`");
    }
    let mut others = case.reports.iter().filter_map(|report| report.facts.authority.as_ref());
    if others.any(|other| other.signer != status.signer) {
        let text = "the nodes have different signers, and only the leader's is used";
        findings.add_warning("authority-signer-differs", text, "give every node the same [signer]");
    }
    if !status.shared_anchor.is_empty() {
        let next = match status.stage.as_str() {
            "" => "sign the output of `isthmus ca request --new-key`, then run `isthmus ca import`",
            _ => "wait until the rotation withdraws that anchor; see `isthmus ca status`",
        };
        findings.add_warning("authority-shared-anchor", &status.shared_anchor, next);
    }
}

/// Reports certificate errors that nodes saw when connecting to each other.
fn check_presented_certificates(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut skew = DoctorCheckFindings::new("clocks");
    clocks::check_clocks(case, &mut skew);
    let clock_is_named = skew.list.iter().any(|one| one.level == FindingSeverity::Fault);
    for (from, reach) in case.failed_probes().filter(|(_, reach)| reach.kind != "peer") {
        let name = match ProbeFault::from_code(&reach.fault) {
            ProbeFault::Expired => "certificate-expired",
            ProbeFault::WrongCa | ProbeFault::UnknownDomain => "certificate-wrong-ca",
            ProbeFault::WrongIdentity => "certificate-wrong-identity",
            ProbeFault::BadCertificate | ProbeFault::NotTls => "certificate-wrong",
            ProbeFault::Rejected => "certificate-rejected",
            ProbeFault::NotYetValid if !clock_is_named => "clock-skew",
            _ => continue,
        };
        let target = format!("{} {} at {} ({})", reach.kind, reach.target, reach.address, reach.port);
        let text = format!("{target}, seen from {}: {}", format_node_ids([from]), reach.detail);
        let next = "check that this is the right machine and a node of this region; `isthmus status --local` lists the addresses";
        findings.add_fault(name, &text, next);
    }
}
