//! Power loss tests. Unlike killing a process, power loss also drops the page cache.
//!
//! It is simulated by shutting down an ext4 file system on a loop device, without flushing its journal, during writes.
//! Requires root and loop devices.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::{model::NodeId, runtime::ExitPolicy};

use super::world::{RaftTestCluster, eventually, next_node_id};
use crate::store::catalog::{self, CommandReply};

const CUTS: u64 = 3;
const WRITERS: usize = 8;
/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const SHUTDOWN: &str =
    "open(my $d, '<', $ARGV[0]) or die $!; my $f = pack('L', 2); ioctl($d, 0x8004587d, $f) or die $!;";

/// A loop-mounted ext4 file system that can simulate power loss.
struct PowerLossDisk {
    image: PathBuf,
    mount: PathBuf,
}

fn command_succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

impl PowerLossDisk {
    fn new(dir: &Path) -> Self {
        let (image, mount) = (dir.join("image"), dir.join("mount"));
        std::fs::create_dir(&mount).unwrap();
        std::fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
        assert!(command_succeeds(
            Command::new("mkfs.ext4").arg("-q").arg("-F").arg(&image)
        ));
        let disk = Self { image, mount };
        assert!(disk.mount(), "cannot mount {}", disk.image.display());
        disk
    }

    fn mount(&self) -> bool {
        command_succeeds(
            Command::new("mount")
                .args(["-o", "loop"])
                .arg(&self.image)
                .arg(&self.mount),
        )
    }

    fn unmount(&self) -> bool {
        command_succeeds(Command::new("umount").arg(&self.mount))
    }

    fn cut_power(&self) -> bool {
        command_succeeds(Command::new("perl").args(["-e", SHUTDOWN]).arg(&self.mount))
    }

    /// Mounts a copy of the image. A mount namespace that any process has created meanwhile keeps the file system that was
    /// shut down, and mounting the same file would return that one.
    fn restore_power(&self) -> bool {
        let copy = self.image.with_extension("copy");
        assert!(command_succeeds(Command::new("cp").arg(&self.image).arg(&copy)));
        std::fs::rename(copy, &self.image).unwrap();
        self.mount()
    }
}

impl Drop for PowerLossDisk {
    fn drop(&mut self) {
        self.unmount();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_power_loss() {
    test_support::require!(LoopDevice, Tool("mkfs.ext4"), Tool("perl"));
    let dir = tempfile::tempdir().unwrap();
    let disk = PowerLossDisk::new(dir.path());
    let mut world = RaftTestCluster::with_base_dir(dir, disk.mount.clone());
    world.start(1).await;
    world.replica(1).initialise(world.node(1)).await.unwrap();
    world.leader().await;
    let acknowledged = Arc::new(AtomicU64::new(0));
    for round in 1..=CUTS {
        let before = acknowledged.load(Ordering::Relaxed);
        for _ in 0..WRITERS {
            let (replica, acknowledged) = (world.replica(1), Arc::clone(&acknowledged));
            let write = async move {
                while let Ok(committed) = replica.propose(catalog::CatalogCommand::AllocateNode).await {
                    let CommandReply::Node(NodeId(id)) = committed.reply else {
                        return;
                    };
                    acknowledged.fetch_max(id, Ordering::Relaxed);
                }
            };
            world.running[&1].tasks.spawn("writer", ExitPolicy::Ignore, write);
        }
        let some = || (acknowledged.load(Ordering::Relaxed) > before + 200).then_some(());
        eventually("some writes are acknowledged", some).await;
        // A flush racing with the shutdown can falsely succeed, unlike in real power loss. So require all writes
        // acknowledged before the shutdown, and allow one in-flight batch to be lost after it.
        let acknowledged_before = acknowledged.load(Ordering::Relaxed);
        assert!(disk.cut_power(), "cannot shut down the file system");
        let running = world.running.remove(&1).unwrap();
        drop(running.replica);
        let ended = running.tasks.join(Duration::from_secs(60)).await;
        assert!(
            ended.is_err(),
            "a failed disk ends the node: it must not acknowledge anything more"
        );
        drop(running.tasks);
        eventually("the cut file system is released", || disk.unmount().then_some(())).await;
        assert!(disk.restore_power(), "the file system is mounted again");
        world.start(1).await;
        let replica = world.replica(1);
        replica.linearize().await.unwrap();
        let found = next_node_id(&replica) - 1;
        assert!(
            found >= acknowledged_before,
            "round {round}: {found} of {acknowledged_before} acknowledged writes are left"
        );
        let lost = acknowledged.swap(found, Ordering::Relaxed).saturating_sub(found);
        assert!(
            lost <= WRITERS as u64,
            "round {round}: lost {lost} writes, more than were in flight"
        );
    }
    world.stop(1).await;
    eprintln!(
        "{CUTS} cuts, {} acknowledged writes, none lost",
        acknowledged.load(Ordering::Relaxed)
    );
}
