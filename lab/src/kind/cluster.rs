//! One kind cluster, which is one region, and the commands that address it.

use std::{fmt, sync::Arc};

use admin_client::failure::CliResult;

use super::{KindOptions, command::ToolCommand};

/// A cluster's name is this prefix and its region.
pub(super) const CLUSTER_PREFIX: &str = "isthmus-";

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

    /// The names of all nodes, also of stopped ones. The control plane comes first.
    pub(super) fn list_nodes(&self) -> CliResult<Vec<String>> {
        let mut nodes: Vec<_> = self.kind("get nodes").run()?.lines().map(str::to_owned).collect();
        nodes.sort_unstable();
        Ok(nodes)
    }
}

pub(super) fn docker(words: &str) -> ToolCommand {
    ToolCommand::new("docker").words(words)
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
