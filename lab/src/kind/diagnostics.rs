//! What explains a story's result: the version that ran, the machine's load, and the clusters' logs.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use admin_client::failure::CliResult;

use super::cluster::{KindCluster, docker};

/// The cluster may be paused or dead.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// A machine is too slow if processes wait for a CPU for this percentage of the time.
const CPU_PRESSURE_MAX: u32 = 80;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks the highest CPU pressure until it is dropped, because a load is judged long after its requests.
pub(super) struct CpuMonitor {
    cluster: KindCluster,
    peak: Arc<AtomicU32>,
}

impl CpuMonitor {
    pub(super) fn start(cluster: &KindCluster) -> Self {
        let monitor = Self {
            cluster: cluster.clone(),
            peak: Arc::default(),
        };
        let (cluster, peak) = (cluster.clone(), Arc::downgrade(&monitor.peak));
        thread::spawn(move || {
            loop {
                thread::sleep(SAMPLE_INTERVAL);
                let Some(peak) = peak.upgrade() else { return };
                peak.fetch_max(cluster.read_cpu_pressure().unwrap_or(0), Ordering::Relaxed);
            }
        });
        monitor
    }

    /// The highest pressure so far, if it is too high.
    pub(super) fn find_shortage(&self) -> Option<u32> {
        let peak = self
            .peak
            .load(Ordering::Relaxed)
            .max(self.cluster.read_cpu_pressure().unwrap_or(0));
        (peak >= CPU_PRESSURE_MAX).then_some(peak)
    }
}

impl KindCluster {
    /// What the installed `isthmus --version` prints.
    pub(super) fn read_version(&self) -> CliResult<String> {
        let exec = self
            .system()
            .kubectl("exec deployment/isthmus-gateway -- /usr/bin/isthmus --version");
        exec.timeout(QUERY_TIMEOUT).run()
    }

    /// The CPU pressure of the last 10 s. A node reports it, because Docker may run in a virtual machine.
    fn read_cpu_pressure(&self) -> Option<u32> {
        let read = docker("exec").arg(self.node()).words("cat /proc/pressure/cpu");
        let text = read.timeout(QUERY_TIMEOUT).run().ok()?;
        text.strip_prefix("some avg10=")?.split('.').next()?.parse().ok()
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
