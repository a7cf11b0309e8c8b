//! Crash tests for the log: after power loss at any operation, acknowledged entries survive and appends still work.

use std::{collections::BTreeMap, sync::Arc};

use openraft::CommittedLeaderId;

use super::lossy::{LossyFileSystem, PowerLossMode};
use crate::store::raft::{
    log::{EncodedEntry, LogError, SegmentLimits, SegmentedLog, read_durable_mark, recover_log},
    snapshot::{self, SnapshotStore},
    state_machine::build_snapshot_header,
    storage::FileSystem,
    type_config::{LogId, Membership},
};

/// Segment limits so small that a few entries fill a segment.
const LIMITS: SegmentLimits = SegmentLimits {
    segment_bytes: 300,
    preallocate_bytes: 0,
};

fn build_log_id(index: u64, term: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, 1), index)
}

fn build_log_entry(index: u64, term: u64) -> EncodedEntry {
    let payload = format!("entry {index} of term {term}").repeat(1 + (index % 4) as usize);
    EncodedEntry {
        log_id: build_log_id(index, term),
        payload: payload.into_bytes(),
    }
}

fn open_log(disk: &LossyFileSystem, purged: Option<LogId>) -> Result<SegmentedLog, LogError> {
    recover_log(Arc::new(disk.clone()), purged, LIMITS)
}

fn read_payloads(log: &SegmentedLog, from: u64, to: u64) -> Vec<Vec<u8>> {
    log.read(from, to + 1, usize::MAX).unwrap()
}

/// An operation in the test script.
#[derive(Clone, Copy, Debug)]
enum LogOperation {
    Append(u64),
    /// Removes this many entries from the end and starts a new term.
    Truncate(u64),
    /// Purges all but this many entries.
    Purge(u64),
    /// Purges the log up to an index this many entries past its end.
    PurgePast(u64),
}

const STEPS: [LogOperation; 16] = [
    LogOperation::Append(1),
    LogOperation::Append(3),
    LogOperation::Append(4),
    LogOperation::Append(1),
    LogOperation::Append(6),
    LogOperation::Truncate(2),
    LogOperation::Append(5),
    LogOperation::Append(7),
    LogOperation::Truncate(14),
    LogOperation::Append(2),
    LogOperation::Append(6),
    LogOperation::Purge(6),
    LogOperation::Append(4),
    LogOperation::PurgePast(10),
    LogOperation::Append(3),
    LogOperation::Append(5),
];

/// Model of the log entries that recovery must or may find.
#[derive(Default)]
struct ExpectedLog {
    /// Acknowledged entries, which must survive.
    acknowledged: BTreeMap<u64, EncodedEntry>,
    /// Entries affected by the operation in flight, which may or may not survive.
    in_flight: BTreeMap<u64, Vec<EncodedEntry>>,
    purged: Option<LogId>,
    term: u64,
}

impl ExpectedLog {
    fn last_index(&self) -> u64 {
        let purged = self.purged.map_or(0, |purged| purged.index);
        self.acknowledged.keys().next_back().copied().unwrap_or(0).max(purged)
    }

    fn apply_operation(&mut self, log: &mut SegmentedLog, step: LogOperation) -> Result<(), LogError> {
        self.in_flight.clear();
        let last = self.last_index();
        match step {
            LogOperation::Append(count) => {
                let entries: Vec<_> = (last + 1..=last + count)
                    .map(|index| build_log_entry(index, self.term))
                    .collect();
                let perhaps = entries.iter().map(|entry| (entry.log_id.index, vec![entry.clone()]));
                self.in_flight.extend(perhaps);
                log.append(&entries, last)?;
                self.acknowledged
                    .extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
            }
            LogOperation::Truncate(count) => {
                let from = last + 1 - count;
                let gone = self.acknowledged.split_off(&from);
                self.in_flight
                    .extend(gone.into_iter().map(|(index, entry)| (index, vec![entry])));
                self.term += 1;
                log.truncate(from)?;
            }
            LogOperation::Purge(keep) => self.purge(log, last - keep)?,
            LogOperation::PurgePast(more) => self.purge(log, last + more)?,
        }
        self.in_flight.clear();
        Ok(())
    }

    /// Purges the log and the model, assuming that the purge point is durable before any file is deleted, as
    /// `purge_durably` guarantees.
    fn purge(&mut self, log: &mut SegmentedLog, upto: u64) -> Result<(), LogError> {
        self.purged = Some(build_log_id(upto, self.term));
        self.acknowledged = self.acknowledged.split_off(&(upto + 1));
        log.purge(build_log_id(upto, self.term))
    }

    fn check_recovered_log(&self, disk: &LossyFileSystem, context: &str) {
        let mut log = open_log(disk, self.purged).unwrap_or_else(|error| panic!("{context}: {error}"));
        let (begin, last) = (self.purged.map_or(1, |purged| purged.index + 1), self.last_index());
        assert!(
            read_durable_mark(disk).unwrap() <= log.last(),
            "{context}: a crash looks like damage"
        );
        let found_last = log.last().map_or(0, |last| last.index);
        assert!(
            found_last >= last,
            "{context}: {found_last} of {last} acknowledged entries"
        );
        for (at, payload) in (begin..).zip(read_payloads(&log, begin, found_last)) {
            let sure = self.acknowledged.get(&at).into_iter();
            let allowed: Vec<_> = sure.chain(self.in_flight.get(&at).into_iter().flatten()).collect();
            assert!(
                allowed.iter().any(|entry| entry.payload == payload),
                "{context}: entry {at} is something else"
            );
        }
        let committed = log.committed().unwrap().map_or(0, |committed| committed.index);
        assert!(
            committed <= found_last,
            "{context}: committed {committed} of {found_last}"
        );
        // The recovered log accepts appends and can be recovered again.
        let next: Vec<_> = (found_last + 1..found_last + 6)
            .map(|index| build_log_entry(index, 99))
            .collect();
        log.append(&next, 0)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        drop(log);
        let log = open_log(&disk.reboot(PowerLossMode::Everything), self.purged)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(log.last(), Some(build_log_id(found_last + 5, 99)), "{context}");
    }
}

/// Runs the steps until the power is cut.
fn run_until_power_loss(disk: &LossyFileSystem) -> ExpectedLog {
    let mut expected = ExpectedLog {
        term: 1,
        ..ExpectedLog::default()
    };
    let Ok(mut log) = open_log(disk, None) else {
        return expected;
    };
    for step in STEPS {
        if expected.apply_operation(&mut log, step).is_err() {
            assert!(
                matches!(
                    log.append(&[build_log_entry(expected.last_index() + 1, 50)], 0),
                    Err(LogError::Broken | LogError::File { .. } | LogError::Order { .. })
                ),
                "after a failure nothing is acknowledged"
            );
            break;
        }
    }
    expected
}

#[test]
fn acknowledged_entries_survive_power_loss_at_every_operation() {
    let whole = LossyFileSystem::default();
    run_until_power_loss(&whole).check_recovered_log(&whole, "no cut");
    let total = whole.operation_count();
    assert!(total > 60, "{total} operations");
    let mut losses = vec![PowerLossMode::Everything, PowerLossMode::Nothing];
    losses.extend((0..40).map(PowerLossMode::Some));
    for at in 0..total {
        for loss in &losses {
            let disk = LossyFileSystem::default();
            disk.cut_power_at(at);
            let expected = run_until_power_loss(&disk);
            expected.check_recovered_log(&disk.reboot(*loss), &format!("cut at {at} of {total}, {loss:?}"));
        }
    }
}

/// A named way to corrupt a file at an offset.
type NamedCorruption = (&'static str, fn(&mut Vec<u8>, usize));

#[test]
fn torn_write_loses_only_unacknowledged_entries() {
    let disk = LossyFileSystem::default();
    let limits = SegmentLimits {
        segment_bytes: 1 << 20,
        preallocate_bytes: 0,
    };
    let mut log = recover_log(Arc::new(disk.clone()), None, limits).unwrap();
    for index in 1..=5 {
        log.append(&[build_log_entry(index, 1)], 0).unwrap();
    }
    let name = "log/00000000000000000001.log";
    let kept = log.usage().bytes() as usize;
    let last = [build_log_entry(6, 1), build_log_entry(7, 1), build_log_entry(8, 1)];
    log.append(&last, 0).unwrap();
    let whole = log.usage().bytes() as usize;
    drop(log);
    // Recovery scans the zeros after the last frame, and a few are enough.
    disk.edit_file(name, |bytes| bytes.truncate(whole + 64));
    let damages: [NamedCorruption; 5] = [
        ("cut", |bytes, at| bytes.truncate(at)),
        ("zeros from", |bytes, at| bytes[at..].fill(0)),
        ("garbage from", |bytes, at| {
            for (offset, byte) in bytes[at..].iter_mut().enumerate() {
                *byte = (offset as u8).wrapping_mul(31) ^ 0xa5;
            }
        }),
        ("one byte changed", |bytes, at| bytes[at] ^= 0x40),
        ("a hole", |bytes, at| {
            let end = bytes.len().min(at + 20);
            bytes[at..end].fill(0);
        }),
    ];
    for at in kept..whole {
        for (what, damage) in damages {
            let torn = disk.copy_with_unsynced_data();
            torn.edit_file(name, |bytes| damage(bytes, at));
            let context = format!("{what} at byte {at}, {kept} were acknowledged");
            let mut log =
                recover_log(Arc::new(torn.clone()), None, limits).unwrap_or_else(|error| panic!("{context}: {error}"));
            let found = log.last().unwrap().index;
            assert!((5..=8).contains(&found), "{context}: {found}");
            let expected: Vec<_> = (1..=found).map(|index| build_log_entry(index, 1).payload).collect();
            assert_eq!(read_payloads(&log, 1, found), expected, "{context}");
            log.append(&[build_log_entry(found + 1, 2)], 0).unwrap();
            drop(log);
            let log = recover_log(Arc::new(torn), None, limits).unwrap();
            assert_eq!(log.last(), Some(build_log_id(found + 1, 2)), "{context}");
        }
    }
}

#[test]
fn most_appends_keep_the_length_of_the_file() {
    let (disk, limits) = (LossyFileSystem::default(), SegmentLimits::for_log_size(1 << 30));
    let mut log = recover_log(Arc::new(disk.clone()), None, limits).unwrap();
    let mut lengths = Vec::new();
    for index in 1..=100 {
        log.append(&[build_log_entry(index, 1)], 0).unwrap();
        lengths.push(disk.open("log/00000000000000000001.log").unwrap().length().unwrap());
    }
    lengths.dedup();
    assert_eq!(lengths.len(), 1, "{lengths:?}");
    let log = recover_log(Arc::new(disk.reboot(PowerLossMode::Everything)), None, limits).unwrap();
    assert_eq!(log.last(), Some(build_log_id(100, 1)));
}

#[test]
fn restart_keeps_the_zeros_unless_they_pass_the_segment_size() {
    let (disk, limits) = (LossyFileSystem::default(), SegmentLimits::for_log_size(1 << 30));
    let reopen = |limits| recover_log(Arc::new(disk.clone()), None, limits).unwrap();
    let length = || disk.open("log/00000000000000000001.log").unwrap().length().unwrap();
    reopen(limits).append(&[build_log_entry(1, 1)], 0).unwrap();
    let filled = length();

    let mut log = reopen(limits);
    assert_eq!(length(), filled);
    log.append(&[build_log_entry(2, 1)], 0).unwrap();

    let log = reopen(LIMITS);
    assert_eq!((log.last(), length()), (Some(build_log_id(2, 1)), log.usage().bytes()));
}

#[test]
fn mid_log_corruption_fails_recovery_and_names_the_place() {
    let disk = LossyFileSystem::default();
    let mut log = open_log(&disk, None).unwrap();
    for index in 1..=20 {
        log.append(&[build_log_entry(index, 1)], 0).unwrap();
    }
    drop(log);
    let mut names = disk.list("log").unwrap();
    names.sort();
    assert!(names.len() > 3, "{names:?}");
    for (at, name) in names.iter().enumerate().rev().skip(1) {
        let damaged = disk.copy_with_unsynced_data();
        damaged.edit_file(&format!("log/{name}"), |bytes| bytes[60] ^= 1);
        let error = open_log(&damaged, None)
            .err()
            .unwrap_or_else(|| panic!("corrupt segment {at} was accepted"))
            .to_string();
        assert!(
            error.starts_with(&format!("log/{name} is damaged at byte 24")),
            "{error}"
        );
    }
    let gap = disk.copy_with_unsynced_data();
    gap.remove(&format!("log/{}", names[1])).unwrap();
    let error = open_log(&gap, None).err().expect("a gap").to_string();
    assert!(error.contains("is missing before log/"), "{error}");
    let newer = disk.copy_with_unsynced_data();
    newer.edit_file(&format!("log/{}", names[0]), |bytes| {
        bytes[11] = 9;
        let sum = crc32fast::hash(&bytes[..20]).to_be_bytes();
        bytes[20..24].copy_from_slice(&sum);
    });
    let error = open_log(&newer, None).err().expect("newer").to_string();
    assert!(
        error.contains("has log format 9, but this binary supports 1; use the newer version"),
        "{error}"
    );
}

#[test]
fn log_fails_on_full_disk_and_recovers_after_space_is_freed() {
    let disk = LossyFileSystem::default();
    let mut log = open_log(&disk, None).unwrap();
    log.append(&[build_log_entry(1, 1)], 0).unwrap();
    disk.set_free_space(Some(0));
    while log
        .append(&[build_log_entry(log.last().unwrap().index + 1, 1)], 0)
        .is_ok()
    {}
    let acknowledged = log.last().unwrap().index;
    assert!(
        matches!(
            log.append(&[build_log_entry(acknowledged + 1, 1)], 0),
            Err(LogError::Broken)
        ),
        "after a failure nothing is acknowledged"
    );
    drop(log);
    disk.set_free_space(None);
    let mut log = open_log(&disk.reboot(PowerLossMode::Everything), None).unwrap();
    assert_eq!(log.last().unwrap().index, acknowledged);
    log.append(&[build_log_entry(acknowledged + 1, 1)], 0).unwrap();
}

#[test]
fn power_loss_while_saving_leaves_a_complete_snapshot() {
    let state = crate::store::catalog::CatalogState::default();
    let make = |index| {
        build_snapshot_header(
            &state,
            Some(build_log_id(index, 1)),
            Default::default(),
            &Membership::default(),
        )
    };
    let (one, two) = (make(10), make(20));
    let run = |disk: &LossyFileSystem| {
        let shelf = SnapshotStore::open(Arc::new(disk.clone()))?;
        shelf.save(&one, &state).map_err(std::io::Error::other)?;
        let kept = disk.operation_count();
        shelf.save(&two, &state).map_err(std::io::Error::other)?;
        Ok::<_, std::io::Error>(kept)
    };
    let whole = LossyFileSystem::default();
    let kept = run(&whole).unwrap();
    for at in kept..=whole.operation_count() {
        for loss in [PowerLossMode::Everything, PowerLossMode::Nothing]
            .into_iter()
            .chain((0..40).map(PowerLossMode::Some))
        {
            let disk = LossyFileSystem::default();
            disk.cut_power_at(at);
            let done = run(&disk).is_ok();
            let shelf = SnapshotStore::open(Arc::new(disk.reboot(loss))).unwrap();
            let (found, file) = shelf
                .newest()
                .unwrap()
                .unwrap_or_else(|| panic!("none after a cut at {at}, {loss:?}"));
            let index = found.last.unwrap().index;
            assert!(index == 20 || (!done && index == 10), "cut at {at}, {loss:?}: {index}");
            let mut reader = snapshot::buffered_reader(file);
            snapshot::read_snapshot(&mut reader).unwrap();
        }
    }
}
