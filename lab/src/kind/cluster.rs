//! One kind cluster, which is one region: the commands that address it, and the faults that break it.

use std::{fmt, net::IpAddr, sync::Arc};

use admin_client::failure::CliResult;

use super::{KindOptions, command::ToolCommand};

/// A cluster's name is this prefix and its region.
pub(super) const CLUSTER_PREFIX: &str = "isthmus-";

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

/// A handle of a cluster, which need not exist yet. It is displayed as its region.
#[derive(Clone)]
pub(super) struct KindCluster {
    pub(super) region: String,
    pub(super) options: Arc<KindOptions>,
}

impl KindCluster {
    pub(super) fn new(region: &str, options: Arc<KindOptions>) -> Self {
        Self {
            region: region.to_owned(),
            options,
        }
    }

    pub(super) fn context(&self) -> String {
        format!("kind-{CLUSTER_PREFIX}{self}")
    }

    /// The name of the control plane's node, which is also that of its Docker container.
    pub(super) fn node(&self) -> String {
        format!("{CLUSTER_PREFIX}{self}-control-plane")
    }

    pub(super) fn kind(&self, words: &str) -> ToolCommand {
        let command = ToolCommand::new("kind").words(words);
        command.arg("--name").arg(format!("{CLUSTER_PREFIX}{self}"))
    }

    pub(super) fn kubectl(&self, words: &str) -> ToolCommand {
        let command = ToolCommand::new("kubectl");
        command.arg("--context").arg(self.context()).words(words)
    }

    pub(super) fn helm(&self, words: &str) -> ToolCommand {
        let command = ToolCommand::new("helm").words(words);
        command
            .words("--namespace isthmus-system --kube-context")
            .arg(self.context())
    }

    pub(super) fn isthmus(&self, words: &str) -> ToolCommand {
        let command = ToolCommand::new(&self.options.executable);
        command.arg("--context").arg(self.context()).words(words)
    }

    /// Joins the region of `other`, with a token that it issues.
    pub(super) fn join(&self, other: &Self) -> CliResult {
        let token = other.isthmus(&format!("peer token --for {self}")).run()?;
        self.isthmus("peer join").arg(token).run().map(drop)
    }

    /// The address on which a server accepts connections to all of its pod's addresses.
    pub(super) fn find_wildcard_address(&self) -> CliResult<&'static str> {
        let ranges = self.kubectl("get nodes --output jsonpath={.items[*].spec.podCIDRs}");
        Ok(if ranges.run()?.contains(':') { "[::]" } else { "0.0.0.0" })
    }

    /// Breaks this cluster. A cut separates it from `others`, which may include itself.
    pub(super) fn inject_fault(&self, fault: ClusterFault, others: &[Self]) -> CliResult {
        match fault {
            ClusterFault::Pause => self.docker("pause").run().map(drop),
            ClusterFault::Kill => self.docker("kill").run().map(drop),
            ClusterFault::Cut => {
                for address in self.list_other_addresses(others)? {
                    let route = format!("ip route replace blackhole {address}");
                    self.docker("exec").words(&route).run()?;
                }
                Ok(())
            }
        }
    }

    /// Undoes every fault, whichever was injected.
    pub(super) fn heal(&self, others: &[Self]) -> CliResult {
        self.docker("unpause").run_ignoring_failure();
        self.docker("start").run()?;
        for address in self.list_other_addresses(others)? {
            let route = format!("ip route del blackhole {address}");
            self.docker("exec").words(&route).run_ignoring_failure();
        }
        Ok(())
    }

    fn docker(&self, verb: &str) -> ToolCommand {
        ToolCommand::new("docker").arg(verb).arg(self.node())
    }

    /// The addresses of the other clusters' nodes. A node that is not running has none.
    fn list_other_addresses(&self, others: &[Self]) -> CliResult<Vec<IpAddr>> {
        let format =
            "{{.NetworkSettings.Networks.kind.IPAddress}} {{.NetworkSettings.Networks.kind.GlobalIPv6Address}}";
        let mut addresses = Vec::new();
        for other in others.iter().filter(|other| other.region != self.region) {
            let listed = other.docker("inspect").arg("--format").arg(format).run()?;
            addresses.extend(listed.split_whitespace().filter_map(|word| word.parse::<IpAddr>().ok()));
        }
        Ok(addresses)
    }
}

impl fmt::Display for KindCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.region)
    }
}

/// The clusters' regions, separated by spaces.
pub(super) fn join_regions<'a>(clusters: impl IntoIterator<Item = &'a KindCluster>) -> String {
    let regions: Vec<_> = clusters.into_iter().map(|cluster| cluster.region.as_str()).collect();
    regions.join(" ")
}
