//! What explains a story's result: the version that ran, the machine's load, and the clusters' logs.

use std::{fs, path::Path, time::Duration};

use admin_client::failure::CliResult;

use super::cluster::{KindCluster, docker};

/// The cluster may be paused or dead.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// A machine is too slow if processes wait for a CPU for this percentage of the time.
const CPU_PRESSURE_MAX: f64 = 80.0;

impl KindCluster {
    /// What the installed `isthmus --version` prints.
    pub(super) fn read_version(&self) -> CliResult<String> {
        let exec = self
            .system()
            .kubectl("exec deployment/isthmus-gateway -- /usr/bin/isthmus --version");
        exec.timeout(QUERY_TIMEOUT).run()
    }

    /// The recent CPU pressure, if it is too high. A node reports it, because Docker may run in a virtual machine.
    pub(super) fn find_cpu_shortage(&self) -> Option<f64> {
        let read = docker("exec").arg(self.node()).words("cat /proc/pressure/cpu");
        let text = read.timeout(QUERY_TIMEOUT).run().ok()?;
        let fields = text
            .lines()
            .next()?
            .split(' ')
            .filter_map(|field| field.split_once('='));
        let recent = fields.filter(|(name, _)| matches!(*name, "avg10" | "avg60"));
        recent
            .filter_map(|(_, percent)| percent.parse().ok())
            .find(|percent| *percent >= CPU_PRESSURE_MAX)
    }

    /// Saves as much as the cluster can still tell. Includes no Secrets.
    pub(super) fn save_logs(&self, directory: &Path) -> CliResult {
        fs::create_dir_all(directory)?;
        for (file, command) in [
            (
                "pods.txt",
                self.kubectl("get nodes,pods --all-namespaces --output wide"),
            ),
            ("events.txt", self.kubectl("events --all-namespaces")),
            ("doctor.txt", self.isthmus("doctor")),
            ("export.txt", self.kind("export logs").arg(directory)),
        ] {
            let mut running = command.timeout(QUERY_TIMEOUT).spawn()?;
            let error = running.wait().err().map(|error| error.to_string());
            let lines = running.lines().into_iter().map(|line| line.text).chain(error);
            fs::write(directory.join(file), lines.map(|line| line + "\n").collect::<String>())?;
        }
        Ok(())
    }
}
