use mesh::model::{Cursor, Incarnation, Revision, Timestamp};
use openraft::CommittedLeaderId;

use super::*;
use crate::{
    golden::releases::{find_retired_samples, read_release_samples},
    store::catalog::{
        CatalogCommand, CommandBatch, ImportSet, LEVEL, RELEASE_0_1_LEVEL,
        testing::{build_import_set, import_command},
        tests::golden::sample_commands,
    },
};

/// Bytes of a sample entry before its number of commands: version, log id, payload tag, time.
const ENTRY_HEAD_BYTES: usize = 11;

fn build_log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(3, 2), index)
}

fn build_log_entry(commands: Vec<CatalogCommand>) -> RaftEntry {
    let batch = CommandBatch::new(Timestamp(1_700_000_000_000), commands);
    RaftEntry {
        log_id: build_log_id(9),
        payload: EntryPayload::Normal(Arc::new(batch)),
    }
}

/// Formats an entry's commands for comparison, because commands do not implement `PartialEq`.
fn format_entry_commands(entry: &RaftEntry) -> Vec<String> {
    let EntryPayload::Normal(batch) = &entry.payload else {
        return Vec::new();
    };
    batch.commands.iter().map(|command| format!("{command:?}")).collect()
}

/// The samples of a release that hold one command.
fn read_command_samples(version: &str) -> Vec<Vec<u8>> {
    let has_command = |name: &str| {
        name.strip_prefix("entry.")
            .is_some_and(|kind| kind.starts_with(char::is_uppercase))
    };
    let entries = read_release_samples(version, "raft")
        .into_iter()
        .filter(|(name, _)| has_command(name));
    entries.map(|(_, bytes)| bytes).collect()
}

fn wrap_in_envelope<T>(body: T) -> RequestEnvelope<T> {
    RequestEnvelope {
        group: Incarnation(7),
        from: 1,
        to: 2,
        members_at: Some(5),
        body,
    }
}

#[test]
fn v0_1_quota_lease_commands_decode_as_noop_and_imports_are_preserved() {
    let current = sample_commands()
        .into_iter()
        .find(|(name, _)| *name == "Import")
        .unwrap()
        .1;
    let retired = find_retired_samples("0.1.0", "raft");
    assert_eq!(retired.len(), 7);
    for (name, bytes) in retired {
        let expected = if name == "entry.Import" {
            &current
        } else {
            &CatalogCommand::Noop
        };
        assert_eq!(
            format_entry_commands(&decode_entry(&bytes).unwrap()),
            [format!("{expected:?}")],
            "{name}"
        );
    }
}

#[test]
fn three_command_batches_of_past_releases_round_trip() {
    for (version, level) in [("0.1.0", 2), ("0.2.0", 5)] {
        let entries = read_command_samples(version);
        let alone: Vec<_> = entries
            .iter()
            .map(|bytes| format_entry_commands(&decode_entry(bytes).unwrap()))
            .collect();
        let indexes = || 0..entries.len();
        for picked in indexes().flat_map(|a| indexes().flat_map(move |b| indexes().step_by(5).map(move |c| [a, b, c])))
        {
            let mut bytes = [&entries[0][..ENTRY_HEAD_BYTES], &[3]].concat();
            bytes.extend(picked.iter().flat_map(|at| &entries[*at][ENTRY_HEAD_BYTES + 1..]));
            let decoded = decode_entry(&bytes).unwrap();
            assert_eq!(
                format_entry_commands(&decoded),
                picked.map(|at| alone[at][0].clone()),
                "{version}"
            );
            assert_eq!(
                encode_for_level("entry", &decoded, level).unwrap(),
                bytes,
                "followers get the same bytes"
            );
        }
    }
}

#[test]
fn requests_decode_at_every_receiver_level() {
    // Include the ambiguous case: with a default base cursor and no committed entry, an append in the level 2 encoding
    // also decodes in the current one.
    let bases = [
        None,
        Some(Cursor::default()),
        Some(Cursor {
            incarnation: Incarnation(1),
            revision: Revision(3),
        }),
    ];
    for (base, leader_commit) in bases
        .into_iter()
        .flat_map(|base| [(base, None), (base, Some(build_log_id(7)))])
    {
        let command = import_command(
            "us",
            ImportSet {
                base,
                ..build_import_set(4, false)
            },
        );
        let append = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(3, 2),
            prev_log_id: Some(build_log_id(8)),
            entries: vec![build_log_entry(vec![command.clone()])],
            leader_commit,
        };
        let ask = NodeRequestRef::Propose {
            commands: vec![&command],
            patience_ms: 5_000,
        };
        for (sender, receiver) in [(2, 2), (5, 1), (5, 5), (LEVEL, 1), (LEVEL, 2), (LEVEL, LEVEL)] {
            let bytes = encode_for_level("request", &wrap_in_envelope(&append), sender).unwrap();
            let received: AppendEntriesRequest<TypeConfig> = decode_request(&bytes, receiver).unwrap().body;
            assert_eq!(
                format_entry_commands(&received.entries[0]),
                format_entry_commands(&append.entries[0])
            );
            assert_eq!(received.leader_commit, leader_commit);

            let bytes = encode_for_level("request", &wrap_in_envelope(&ask), sender).unwrap();
            let NodeRequest::Propose { commands, patience_ms } = decode_request(&bytes, receiver).unwrap().body else {
                panic!("not a proposal");
            };
            assert_eq!(
                (format!("{commands:?}"), patience_ms),
                (format!("{:?}", [&command]), 5_000)
            );
        }
    }
}

#[test]
fn newer_commands_use_current_encoding_even_at_level_2() {
    let newer = build_log_entry(vec![CatalogCommand::Together(vec![CatalogCommand::Sweep])]);
    let bytes = encode_for_level("entry", &newer, RELEASE_0_1_LEVEL).unwrap();
    assert_eq!(
        format_entry_commands(&decode_entry(&bytes).unwrap()),
        format_entry_commands(&newer)
    );
}

#[test]
fn current_level_uses_unambiguous_version_byte() {
    for (name, command) in sample_commands() {
        let entry = build_log_entry(vec![command]);
        let bytes = encode_for_level("entry", &entry, LEVEL).unwrap();
        assert_eq!(bytes[0], VERSION_UNAMBIGUOUS);
        assert_eq!(
            format_entry_commands(&decode_entry(&bytes).unwrap()),
            format_entry_commands(&entry),
            "{name}"
        );
    }
}
