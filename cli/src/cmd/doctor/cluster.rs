//! With `--context`, asks each registry pod, and adds the problems of the Kubernetes cluster.

use futures_util::future::try_join_all;
use kubernetes::install::{CheckSeverity, InstallFinding, check_cluster, check_connections};

use super::{
    finding::{DoctorCheckFindings, DoctorFinding},
    gather::{DoctorInputs, NodeProbe, collect_doctor_inputs},
    judge::run_doctor_checks,
};
use crate::{
    cmd::CommandContext,
    failure::{CliExitCode, CliResult},
    kubectl::{list_ready_registry_pods, start_port_forward},
};

const CHECK: &str = "kubernetes";

/// Returns the findings, and whether the registry was reached. If it was not, the cluster may show why.
pub(super) async fn diagnose_cluster(
    context: &CommandContext,
    name: &str,
) -> CliResult<(Vec<DoctorFinding>, CliResult)> {
    let inputs = match Box::pin(ask_registry_pods(context, name)).await {
        Err(error) if error.exit != CliExitCode::Unreachable => return Err(error),
        inputs => inputs,
    };

    let checked = async {
        crate::kubeconfig::check_kubeconfig_size().map_err(|error| error.to_string())?;
        let mut found = Vec::new();
        // A node that did not respond may have any of the pods.
        let nodes: Option<Vec<_>> = inputs
            .as_ref()
            .ok()
            .and_then(|it| it.probes.iter().map(NodeProbe::facts).collect());
        if let Some(nodes) = nodes {
            let subscribers: Vec<_> = nodes
                .iter()
                .flat_map(|node| &node.subscribers)
                .map(|it| it.name.as_str())
                .collect();
            found = check_connections(name, &subscribers)
                .await
                .map_err(|error| error.to_string())?;
        }
        found.extend(check_cluster(Some(name)).await.map_err(|error| error.to_string())?);
        Ok(found)
    };
    let mut findings = inputs.as_ref().map(run_doctor_checks).unwrap_or_default();
    findings.extend(convert_findings(Box::pin(checked).await));
    Ok((findings, inputs.map(drop)))
}

/// The addresses that nodes advertise work only inside the cluster, so each pod needs its own tunnel.
async fn ask_registry_pods(context: &CommandContext, name: &str) -> CliResult<DoctorInputs> {
    let mut options = context.resolved_options().await?;
    let pods = list_ready_registry_pods(name).await?;
    let tunnels = try_join_all(pods.iter().map(|pod| start_port_forward(name, pod))).await;
    if let Some(tunnels) = tunnels.as_ref().ok().filter(|tunnels| !tunnels.is_empty()) {
        options.registry = tunnels.iter().map(|(_, address)| address.clone()).collect();
    }
    collect_doctor_inputs(&options).await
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
        ("restore", _) => "registry-lost",
        ("backup", _) => "backup-failing",
        ("connections", _) => "pods-disconnected",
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
