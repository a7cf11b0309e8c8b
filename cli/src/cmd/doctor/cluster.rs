//! With `--context`, adds the problems that `isthmus check` finds in the Kubernetes cluster.

use kubernetes::install::{CheckSeverity, InstallFinding, check_cluster};

use super::finding::{DoctorCheckFindings, DoctorFinding};

const CHECK: &str = "kubernetes";

pub(super) async fn diagnose_cluster(context: &str) -> Vec<DoctorFinding> {
    let checked = async {
        crate::kubeconfig::check_kubeconfig_size().map_err(|error| error.to_string())?;
        check_cluster(Some(context)).await.map_err(|error| error.to_string())
    };
    convert_findings(Box::pin(checked).await)
}

fn convert_findings(checked: Result<Vec<InstallFinding>, String>) -> Vec<DoctorFinding> {
    let mut findings = DoctorCheckFindings::new(CHECK);
    if let Err(error) = &checked {
        findings.add_unknown(error);
    }
    for finding in checked.iter().flatten() {
        let (name, seen) = (name_problem(finding), format!("{}: {}", finding.check, finding.seen));
        match finding.level {
            CheckSeverity::Ok => {}
            CheckSeverity::Unknown => findings.add_unknown(&seen),
            CheckSeverity::Warning => findings.add_warning(name, &seen, &finding.next),
            // A fault without a next step follows from another one.
            CheckSeverity::Fault if finding.next.is_empty() => {}
            CheckSeverity::Fault => findings.add_fault(name, &seen, &finding.next),
        }
    }
    if findings.is_empty() {
        findings.add_ok("components run, and namespaces accept sidecars");
    }
    findings.list
}

fn name_problem(finding: &InstallFinding) -> &'static str {
    match (finding.check, finding.level) {
        ("controller" | "webhook", CheckSeverity::Fault) => "controller-down",
        ("sidecars" | "pods", CheckSeverity::Fault) => "pods-rejected",
        ("sidecars", _) => "sidecars-missing",
        ("network", _) => "port-blocked",
        ("egress", _) => "egress-unenforced",
        ("exposure", _) => "federation-open",
        _ => "installation-incomplete",
    }
}

#[cfg(test)]
mod tests {
    use super::{super::FindingSeverity, *};

    #[test]
    fn cluster_problems_get_documented_names_and_passed_checks_one_line() {
        let finding = |check, level, next: &str| InstallFinding {
            level,
            check,
            seen: "seen".to_owned(),
            next: next.to_owned(),
        };
        let summarize = |checked| {
            let findings = convert_findings(checked).into_iter();
            findings.map(|one| (one.level, one.name)).collect::<Vec<_>>()
        };
        let passed = vec![finding("registry", CheckSeverity::Ok, ""); 2];
        assert_eq!(summarize(Ok(passed)), [(FindingSeverity::Ok, "")]);
        assert_eq!(
            summarize(Err("no kubeconfig".to_owned())),
            [(FindingSeverity::Unknown, "")]
        );
        let problems = summarize(Ok(vec![
            finding("controller", CheckSeverity::Fault, "fix"),
            finding("webhook", CheckSeverity::Fault, ""),
            finding("gateway", CheckSeverity::Warning, "fix"),
            finding("exposure", CheckSeverity::Warning, "fix"),
            finding("sidecars", CheckSeverity::Fault, "fix"),
            finding("sidecars", CheckSeverity::Warning, "fix"),
            finding("network", CheckSeverity::Fault, "fix"),
        ]));
        let expected = [
            (FindingSeverity::Fault, "controller-down"),
            (FindingSeverity::Warning, "installation-incomplete"),
            (FindingSeverity::Warning, "federation-open"),
            (FindingSeverity::Fault, "pods-rejected"),
            (FindingSeverity::Warning, "sidecars-missing"),
            (FindingSeverity::Fault, "port-blocked"),
        ];
        assert_eq!(problems, expected);
        let guide = include_str!("../../../../docs/guides/doctor.md");
        assert!(expected.iter().all(|(_, name)| guide.contains(&format!("`{name}`"))));
    }
}
