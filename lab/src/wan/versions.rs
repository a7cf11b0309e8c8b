//! Chooses the `isthmus` binary of each process in a run that mixes two releases, as an upgrade does.

use std::path::{Path, PathBuf};

use super::topology::Region;

/// The processes that have not been upgraded yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PreviousRuns {
    /// The clients' proxies
    Clients,
    /// The servers' proxies
    Servers,
    /// Every process outside eu
    Peers,
}

/// What a process does in its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessRole {
    /// The registry, the gateway and the operator's commands.
    Infrastructure,
    ClientProxy,
    ServerProxy,
}

/// Two `isthmus` binaries, and the processes that run the older one.
#[derive(Clone, Debug)]
pub struct MixedVersions {
    pub current: PathBuf,
    pub previous: PathBuf,
    pub previous_runs: PreviousRuns,
}

impl MixedVersions {
    pub(super) fn executable(&self, region: Region, role: ProcessRole) -> &Path {
        let is_previous = match self.previous_runs {
            PreviousRuns::Clients => role == ProcessRole::ClientProxy,
            PreviousRuns::Servers => role == ProcessRole::ServerProxy,
            PreviousRuns::Peers => region != Region::Eu,
        };
        if is_previous { &self.previous } else { &self.current }
    }
}

#[cfg(test)]
mod tests {
    use super::{ProcessRole::*, *};

    #[test]
    fn only_the_selected_processes_run_the_previous_binary() {
        for (previous_runs, in_eu, in_us) in [
            (PreviousRuns::Clients, ["new", "old", "new"], ["new", "old", "new"]),
            (PreviousRuns::Servers, ["new", "new", "old"], ["new", "new", "old"]),
            (PreviousRuns::Peers, ["new", "new", "new"], ["old", "old", "old"]),
        ] {
            let versions = MixedVersions {
                current: "new".into(),
                previous: "old".into(),
                previous_runs,
            };
            for (region, expected) in [(Region::Eu, in_eu), (Region::Us, in_us)] {
                let chosen = [Infrastructure, ClientProxy, ServerProxy].map(|role| versions.executable(region, role));
                assert_eq!(chosen, expected.map(Path::new), "{previous_runs:?} in {region}");
            }
        }
    }
}
