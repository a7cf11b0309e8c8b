//! What the lab needs of its machine: the tools, a Docker engine, and enough inotify resources.

use std::{env::consts, fs, time::Duration};

use admin_client::failure::{CliError, CliResult};

use super::{
    KindOptions,
    cluster::docker,
    command::{ToolCommand, require_program},
};

const TOOLS: [(&str, &str); 3] = [
    ("docker", "https://docs.docker.com/get-docker/"),
    ("kind", "https://kind.sigs.k8s.io/docs/user/quick-start/"),
    ("kubectl", "https://kubernetes.io/docs/tasks/tools/"),
];
/// Docker Desktop may first have to wake its virtual machine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);
/// Each limit, a generous share for one node, and a value that is enough for the largest lab.
const INOTIFY_LIMITS: [(&str, usize, usize); 2] =
    [("max_user_instances", 64, 1024), ("max_user_watches", 8192, 524_288)];

/// Names every missing tool at once, and Docker's engine if it is unreachable.
pub(super) fn check_tools() -> CliResult {
    let mut problems = Vec::new();
    for (program, page) in TOOLS {
        if let Err(error) = require_program(program, &format!("install it from {page}")) {
            problems.push(error.to_string());
        } else if program == "docker"
            && let Err(error) = docker("version").timeout(ENGINE_TIMEOUT).run()
        {
            let fix = match error.to_string().contains("permission denied") {
                true => "run sudo usermod -aG docker $USER, and log in again",
                false => "start it",
            };
            problems.push(format!("docker does not answer; {fix}: {error}"));
        }
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(CliError::failed(problems.join("\n"))),
    }
}

/// The platform of this binary in Docker's terms, such as `linux/amd64`.
pub(super) fn name_own_platform() -> String {
    let architecture = match consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!("{}/{architecture}", consts::OS)
}

/// The platform of Docker's engine. A replacement for Docker may not report it.
pub(super) fn read_docker_platform() -> Option<String> {
    docker("version --format {{.Server.Os}}/{{.Server.Arch}}").run().ok()
}

/// Whether containers use this machine's kernel, and not that of a virtual or remote machine.
pub(super) fn is_docker_local() -> bool {
    fs::read_to_string("/proc/sys/kernel/osrelease").is_ok_and(|own| {
        let kernel = docker("version --format {{.Server.KernelVersion}}").run();
        kernel.is_ok_and(|kernel| kernel == own.trim())
    })
}

/// Only warns, because the need depends on what else runs. `cat` prints files of Docker's host.
pub(super) fn warn_of_low_inotify_limits(options: &KindOptions, cat: ToolCommand, nodes: usize) {
    let files = INOTIFY_LIMITS.map(|(name, ..)| format!("/proc/sys/fs/inotify/{name}"));
    let values = cat.words(&files.join(" ")).run().unwrap_or_default();
    for ((name, per_node, enough), value) in INOTIFY_LIMITS.into_iter().zip(values.lines()) {
        if value.parse::<usize>().is_ok_and(|limit| limit < per_node * nodes) {
            options.report(&format!(
                "warning fs.inotify.{name} is only {value}, so nodes and pods may fail to start; \
                 on Docker's host, run sudo sysctl fs.inotify.{name}={enough}"
            ));
        }
    }
}
