//! The chart's backup pod: saves snapshots to its volume at an interval, and deletes old ones. It outlives any failure,
//! because a restore reads the volume through it.

use std::{
    collections::HashSet,
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use kubernetes::cluster::{RegionTrust, TOKEN_FILE};
use mesh::{input::read_credential, model::Timestamp, runtime::clock};

use super::snapshot_file::{PART_PREFIX, save_snapshot};
use crate::{
    cmd::CommandContext,
    failure::{CliError, CliResult, OrFail},
    kubectl::TokenLogin,
    render::print_stderr,
};

const REGISTRY: &str = "isthmus-registry.isthmus-system.svc:15012";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A restart of the registry must not count as a missed backup.
const OVERDUE_AFTER: Duration = Duration::from_secs(300);

/// A file named like `2026-05-04T10.00.00Z_1a2b3c4d.snapshot`: its time, and a fingerprint of the region's roots.
pub(super) struct BackupFile {
    pub(super) name: String,
    taken_at: Timestamp,
    roots: String,
}

impl BackupFile {
    fn parse(name: String) -> Option<Self> {
        let (time, roots) = name.strip_suffix(".snapshot")?.split_once('_')?;
        let time = humantime::parse_rfc3339(&time.replace('.', ":")).ok()?;
        let taken_at = Timestamp(time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()?);
        Some(Self {
            roots: roots.to_owned(),
            taken_at,
            name,
        })
    }
}

fn list_names(dir: &Path) -> CliResult<impl Iterator<Item = String>> {
    let entries = fs::read_dir(dir).or_fail_with(format!("cannot read {}", dir.display()))?;
    Ok(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()))
}

/// Oldest first. A backup from the future, after a wrong clock, has an unknown age and must not be the latest.
pub(super) fn list_backups(dir: &Path) -> CliResult<Vec<BackupFile>> {
    let mut backups: Vec<_> = list_names(dir)?.filter_map(BackupFile::parse).collect();
    let now = clock::wall();
    backups.sort_by_key(|it| (it.taken_at <= now, it.taken_at));
    Ok(backups)
}

/// A backup from the future, after a wrong clock, does not stop the schedule.
fn has_backup_within(dir: &Path, age: Duration) -> CliResult<bool> {
    let now = clock::wall();
    Ok(list_backups(dir)?
        .iter()
        .any(|it| it.taken_at <= now && now.since(it.taken_at) < age))
}

pub(super) fn require_recent_backup(dir: &Path, interval: Duration) -> CliResult {
    match has_backup_within(dir, interval.saturating_add(OVERDUE_AFTER))? {
        true => Ok(()),
        false => Err(CliError::failed("a backup is overdue; see this pod's log")),
    }
}

/// Never returns.
pub(super) async fn run_schedule(context: &CommandContext, dir: &Path, interval: Duration, keep: usize) {
    loop {
        let saved = Box::pin(save_if_due(context, dir, interval)).await;
        if let Err(error) = saved.and(delete_old_backups(dir, keep)) {
            print_stderr(&format!("isthmus: backup failed; retrying: {error}"));
        }
        tokio::time::sleep(POLL_INTERVAL.min(interval)).await;
    }
}

async fn save_if_due(context: &CommandContext, dir: &Path, interval: Duration) -> CliResult {
    if has_backup_within(dir, interval)? {
        return Ok(());
    }

    let trust = RegionTrust::from_keys(|key| read_credential(Path::new(TOKEN_FILE).with_file_name(key)).ok());
    let (trust, token) = (trust.or_fail()?, read_credential(TOKEN_FILE)?);
    let login = TokenLogin::obtain(&trust, &token, REGISTRY.to_owned()).await?;

    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + clock::wall().since(Timestamp(0)));
    let name = format!("{time}_{}.snapshot", trust.fingerprint()).replace(':', ".");
    save_snapshot(
        &CommandContext::new(&login.override_options(&context.global)),
        &dir.join(name),
    )
    .await?;
    // The new name must be durable before an old backup is deleted.
    Ok(fs::File::open(dir)?.sync_all()?)
}

/// Also keeps the last backup of each set of roots, or the backups of a region that was created again by mistake
/// would displace those of the real one.
fn delete_old_backups(dir: &Path, keep: usize) -> CliResult {
    let (mut seen_roots, now) = (HashSet::new(), clock::wall());
    let past = list_backups(dir)?.into_iter().filter(|backup| backup.taken_at <= now);
    for (newer, backup) in past.rev().enumerate() {
        if !seen_roots.insert(backup.roots) && newer >= keep {
            fs::remove_file(dir.join(backup.name))?;
        }
    }

    let mut unfinished = list_names(dir)?.filter(|name| name.starts_with(PART_PREFIX));
    Ok(unfinished.try_for_each(|name| fs::remove_file(dir.join(name)))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_spares_the_newest_backups_the_last_of_other_roots_and_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("2020-01-01T00.00.00Z_old.snapshot", false),
            ("2020-01-02T00.00.00Z_old.snapshot", true),
            ("2020-01-03T00.00.00Z_new.snapshot", false),
            ("2020-01-04T00.00.00Z_new.snapshot", true),
            ("2020-01-05T00.00.00Z_new.snapshot", true),
            ("2999-01-01T00.00.00Z_new.snapshot", true),
            ("before_upgrade.snapshot", true),
            (".isthmus-part-x", false),
        ];
        for (name, _) in files {
            fs::write(dir.path().join(name), "").unwrap();
        }

        delete_old_backups(dir.path(), 2).unwrap();
        assert_eq!(files.map(|(name, _)| (name, dir.path().join(name).exists())), files);
        assert_eq!(list_backups(dir.path()).unwrap().pop().unwrap().name, files[4].0);
        assert!(require_recent_backup(dir.path(), Duration::from_secs(3_600)).is_err());
    }
}
