//! Breaks a cluster's nodes, and heals them.

use std::{fmt, net::IpAddr};

use admin_client::failure::CliResult;

use super::{
    cluster::{KindCluster, docker},
    command::{ToolCommand, retry},
    namespace::POD_TIMEOUT,
};

/// A way to break a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFault {
    /// Freezes all its processes.
    Pause,
    /// Stops it abruptly.
    Kill,
    /// Drops its packets to other clusters.
    Cut,
}

impl fmt::Display for ClusterFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pause => "pause",
            Self::Kill => "kill",
            Self::Cut => "cut",
        })
    }
}

impl KindCluster {
    /// Breaks this cluster. A cut separates it from `others`, which may include itself.
    pub(super) fn inject_fault(&self, fault: ClusterFault, others: &[Self]) -> CliResult {
        self.prepare_fault(fault, others)?
            .into_iter()
            .try_for_each(|command| command.run().map(drop))
    }

    /// The commands that inject a fault. Finding them takes time that a story must not count as an outage.
    pub(super) fn prepare_fault(&self, fault: ClusterFault, others: &[Self]) -> CliResult<Vec<ToolCommand>> {
        match fault {
            ClusterFault::Pause | ClusterFault::Kill => {
                Ok(vec![docker(&format!("{fault} {}", self.list_nodes()?.join(" ")))])
            }
            ClusterFault::Cut => self.change_blackholes("replace", others),
        }
    }

    /// Undoes every fault, whichever was injected, and waits until the region accepts commands.
    pub(super) fn heal(&self, others: &[Self]) -> CliResult {
        for node in self.list_nodes()? {
            docker("unpause").arg(&node).run_ignoring_failure();
            docker("start").arg(&node).run()?;
        }
        self.change_blackholes("del", others)?
            .into_iter()
            .for_each(ToolCommand::run_ignoring_failure);
        // First, because Kubernetes shows the state from before a restart for a while.
        retry(POD_TIMEOUT, || self.isthmus("services").run())?;
        self.system().wait_for_rollouts()
    }

    /// One command for each node, which changes its routes to the other clusters' running nodes.
    fn change_blackholes(&self, verb: &str, others: &[Self]) -> CliResult<Vec<ToolCommand>> {
        let format =
            "{{.NetworkSettings.Networks.kind.IPAddress}} {{.NetworkSettings.Networks.kind.GlobalIPv6Address}}";
        let mut batch = String::new();
        for other in others.iter().filter(|other| other.region != self.region) {
            let listed = docker("inspect --format")
                .arg(format)
                .words(&other.list_nodes()?.join(" "))
                .run()?;
            let addresses = listed.split_whitespace().filter_map(|word| word.parse::<IpAddr>().ok());
            batch.extend(addresses.map(|address| format!("route {verb} blackhole {address}\n")));
        }
        let command = |node| docker(&format!("exec --interactive {node} ip -force -batch -")).input(&batch);
        Ok(self.list_nodes()?.iter().map(command).collect())
    }
}
