//! Golden-file samples of everything Raft stores or sends between nodes.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

use mesh::{
    model::{
        EndpointState, ExportAudience, ImportPolicy, Incarnation, Protocol, RegionId, Revision, TenantId, Timestamp,
        WorkloadId,
    },
    traffic::TrafficCaller,
};
use openraft::{
    CommittedLeaderId, EntryPayload, SnapshotMeta, StoredMembership,
    error::{Infallible, InstallSnapshotError, RaftError},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    golden::{GoldenFile, samples},
    store::{
        catalog::{
            CommandBatch,
            testing::parse_id,
            tests::golden::{
                sample_commands, sample_history_changes, sample_rejections, sample_replies, sample_revocation_changes,
                sample_rotation_steps, sample_token_grants,
            },
        },
        raft::{
            NodeAddresses,
            log::frame,
            membership,
            propose::{self, ProposalFailure},
            snapshot::{self, SnapshotHeader},
            type_config::{LogId, RaftEntry, TypeConfig, Vote, decode_versioned, encode_with_version},
            wire::{NodeRequest, NodeResponse, ReadIndexResponse, RequestEnvelope, ResponseEnvelope},
        },
        transient::{
            ejections::ProxyEjections,
            quota::coordinator::{QuotaGrant, QuotaUsageReport},
        },
    },
};

const SECOND: Duration = Duration::from_secs(1);

fn build_log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(3, 2), index)
}

fn sample_vote() -> Vote {
    Vote::new_committed(3, 2)
}

fn sample_addresses() -> NodeAddresses {
    NodeAddresses {
        raft_address: "r2:15013".into(),
        api_address: "r2:15012".into(),
        federation_address: "r2:15016".into(),
        zone: "b".into(),
    }
}

fn sample_membership() -> openraft::Membership<u64, NodeAddresses> {
    let nodes = BTreeMap::from([
        (1, sample_addresses()),
        (2, sample_addresses()),
        (3, sample_addresses()),
    ]);
    openraft::Membership::new(vec![[1, 2].into()], nodes)
}

fn build_log_entry(index: u64, payload: EntryPayload<TypeConfig>) -> RaftEntry {
    RaftEntry {
        log_id: build_log_id(index),
        payload,
    }
}

fn add_sample<T: Serialize + DeserializeOwned>(book: &mut GoldenFile, name: &str, value: &T) {
    let today = encode_with_version("sample", value).unwrap();
    book.add_sample(name, today, |bytes| {
        let read: T = decode_versioned("sample", bytes).map_err(|error| format!("{error}: {error:?}"))?;
        encode_with_version("sample", &read).map_err(|error| error.to_string())
    });
}

fn add_request_sample<T: Serialize + DeserializeOwned>(book: &mut GoldenFile, name: &str, body: T) {
    let envelope = RequestEnvelope {
        group: Incarnation(7),
        from: 1,
        to: 2,
        members_at: Some(5),
        body,
    };
    add_sample(book, &format!("ask.{name}"), &envelope);
}

fn add_response_sample<T: Serialize + DeserializeOwned>(book: &mut GoldenFile, name: &str, body: T) {
    add_sample(book, &format!("answer.{name}"), &ResponseEnvelope::Body(body));
}

fn sample_propose_errors() -> Vec<(&'static str, propose::ProposeError)> {
    samples!(crate::store::raft::propose::ProposeError, {
        NoLeader => propose::ProposeError::NoLeader { waited: SECOND, majority: 2 },
        Full => propose::ProposeError::Full { bound: 1024 },
        TooLarge => propose::ProposeError::TooLarge { bytes: 200_000, max: 131_072 },
        DiskFull => propose::ProposeError::DiskFull { node: 2, free_mib: 3, reserve_mib: 64 },
        Unknown => propose::ProposeError::Unknown { waited: SECOND },
        Removed => propose::ProposeError::Removed,
        Stopped => propose::ProposeError::Stopped,
        Level => propose::ProposeError::Level { needs: 2, level: 1 },
    })
}

fn sample_membership_errors() -> Vec<(&'static str, membership::MembershipError)> {
    samples!(crate::store::raft::membership::MembershipError, {
        Initialised => membership::MembershipError::Initialised { node: 1 },
        NotFound => membership::MembershipError::NotFound { node: 4 },
        InUse => membership::MembershipError::InUse { what: "id 3".into(), node: 3 },
        LastVoter => membership::MembershipError::LastVoter { node: 1 },
        QuorumLost => membership::MembershipError::QuorumLost { node: 2, live: 1, voters: 2, majority: 2, silent: vec![3] },
        NotCaughtUp => membership::MembershipError::NotCaughtUp { node: 4, lag: 99, waited: SECOND },
        Busy => membership::MembershipError::Busy,
        Unknown => membership::MembershipError::Unknown { waited: SECOND },
        Unavailable => membership::MembershipError::Unavailable(propose::ProposeError::Removed),
    })
}

fn add_log_samples(book: &mut GoldenFile) {
    for (name, command) in sample_commands() {
        let batch = CommandBatch::new(Timestamp(1_700_000_000_000), vec![command]);
        add_sample(
            book,
            &format!("entry.{name}"),
            &build_log_entry(9, EntryPayload::Normal(Arc::new(batch))),
        );
    }
    add_sample(book, "entry.blank", &build_log_entry(9, EntryPayload::Blank));
    add_sample(
        book,
        "entry.membership",
        &build_log_entry(9, EntryPayload::Membership(sample_membership())),
    );
    add_sample(book, "vote", &sample_vote());
    add_sample(book, "purged", &build_log_id(8));
    add_sample(
        book,
        "membership",
        &StoredMembership::new(Some(build_log_id(4)), sample_membership()),
    );
}

fn sample_usage_report() -> QuotaUsageReport {
    QuotaUsageReport {
        limited: TenantId::parse("acme").unwrap().into(),
        proxy: WorkloadId::parse("web-1").unwrap(),
        used: 30,
        refused: 2,
        over_ms: 500,
    }
}

/// A usage report for a replica's per-caller rate limit.
fn sample_caller_report() -> QuotaUsageReport {
    QuotaUsageReport {
        limited: "shop/pay/1f/100/60".to_owned().try_into().unwrap(),
        ..sample_usage_report()
    }
}

fn sample_quota_grant() -> QuotaGrant {
    QuotaGrant {
        limited: TenantId::parse("acme").unwrap().into(),
        cap: Some(12.5),
        uses: vec![(RegionId::parse("eu").unwrap(), 60.0, 4.0)],
    }
}

fn sample_append_request() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: sample_vote(),
        prev_log_id: Some(build_log_id(8)),
        entries: vec![build_log_entry(9, EntryPayload::Blank)],
        leader_commit: Some(build_log_id(7)),
    }
}

fn add_request_samples(book: &mut GoldenFile) {
    add_request_sample(book, "append", sample_append_request());
    add_request_sample(book, "vote", VoteRequest::new(sample_vote(), Some(build_log_id(8))));
    let meta = SnapshotMeta {
        last_log_id: Some(build_log_id(8)),
        last_membership: StoredMembership::new(Some(build_log_id(4)), sample_membership()),
        snapshot_id: "3-8-0000002a".to_owned(),
    };
    let part = InstallSnapshotRequest::<TypeConfig> {
        vote: sample_vote(),
        meta,
        offset: 1 << 20,
        data: vec![1, 2, 3],
        done: true,
    };
    add_request_sample(book, "install", part);
    add_request_sample(book, "read-index", ());
    add_sample(book, "report.callers", &sample_caller_report());
    let node_requests = samples!(crate::store::raft::wire::NodeRequest, {
        Propose => NodeRequest::Propose { commands: sample_commands().into_iter().map(|(_, command)| command).take(1).collect(), patience_ms: 5000 },
        Change => NodeRequest::Change(membership::MembershipChange::Add { id: 4, node: sample_addresses() }),
        Report => NodeRequest::Report,
        Elect => NodeRequest::Elect,
        Level => NodeRequest::Level,
        Charge => NodeRequest::Charge(vec![sample_usage_report()]),
        Ejected => NodeRequest::Ejected,
        Diverted => NodeRequest::Diverted(vec!["ep-1".to_owned()]),
        Outcomes => NodeRequest::Outcomes(vec![("web-1".parse().unwrap(), b"\n\x08pay.shop\x10P".to_vec())]),
    });
    for (name, one) in node_requests {
        add_request_sample(book, name, one);
    }
    let changes = samples!(crate::store::raft::membership::MembershipChange, {
        Add => membership::MembershipChange::Add { id: 4, node: sample_addresses() },
        Remove => membership::MembershipChange::Remove { id: 3 },
        Move => membership::MembershipChange::Move { id: 3, node: sample_addresses() },
    });
    for (name, one) in changes {
        add_sample(book, &format!("change.{name}"), &one);
    }
}

fn add_raft_response_samples(book: &mut GoldenFile) {
    type Raft<T, E = Infallible> = Result<T, RaftError<u64, E>>;
    let appended: [(_, AppendEntriesResponse<u64>); 4] = [
        ("Success", AppendEntriesResponse::Success),
        (
            "PartialSuccess",
            AppendEntriesResponse::PartialSuccess(Some(build_log_id(8))),
        ),
        ("Conflict", AppendEntriesResponse::Conflict),
        ("HigherVote", AppendEntriesResponse::HigherVote(sample_vote())),
    ];
    for (name, one) in appended {
        add_response_sample::<Raft<_>>(book, &format!("append.{name}"), Ok(one));
    }
    let voted = VoteResponse::new(sample_vote(), Some(build_log_id(8)), true);
    add_response_sample::<Raft<VoteResponse<u64>>>(book, "vote", Ok(voted));
    let installed = InstallSnapshotResponse { vote: sample_vote() };
    add_response_sample::<Raft<_, InstallSnapshotError>>(book, "install", Ok(installed));
    add_sample::<ResponseEnvelope<()>>(book, "answer.removed", &ResponseEnvelope::Removed);
}

fn add_response_samples(book: &mut GoldenFile) {
    add_raft_response_samples(book);
    let responses = samples!(crate::store::raft::wire::NodeResponse, {
        Proposed => NodeResponse::Proposed(Vec::new()),
        Changed => NodeResponse::Changed(Ok(())),
        NotLeader => NodeResponse::NotLeader,
        Report => NodeResponse::Report(crate::store::raft::witness::MemberReport { last: Some(build_log_id(9)), held: [(2, build_log_id(8))].into(), can_lead: true }),
        Standing => NodeResponse::Standing,
        Recorded => NodeResponse::Recorded,
        Level => NodeResponse::Level(2),
        Charged => NodeResponse::Charged(vec![sample_quota_grant()]),
        Ejected => NodeResponse::Ejected(vec![ProxyEjections { proxy: WorkloadId::parse("web-1").unwrap(), ids: vec!["ep-1".to_owned()] }]),
    });
    for (name, one) in responses {
        add_response_sample(book, name, one);
    }
    for (name, reply) in sample_replies() {
        let committed = propose::CommittedProposal {
            revision: Revision(9),
            reply,
        };
        add_response_sample(
            book,
            &format!("reply.{name}"),
            NodeResponse::Proposed(vec![Ok(committed)]),
        );
    }
    for (name, refusal) in sample_rejections() {
        add_sample(book, &format!("refusal.{name}"), &refusal);
    }
    for (name, change) in sample_history_changes() {
        add_sample(book, &format!("history.{name}"), &change);
    }
    for (name, change) in sample_revocation_changes() {
        add_sample(book, &format!("revocation.{name}"), &change);
    }
    for (name, step) in sample_rotation_steps() {
        add_sample(book, &format!("rotation.{name}"), &step);
    }
    for (name, grant) in sample_token_grants() {
        add_sample(book, &format!("grant.{name}"), &grant);
    }
    for (name, error) in sample_propose_errors() {
        add_sample(book, &format!("propose-error.{name}"), &error);
    }
    for (name, error) in sample_membership_errors() {
        add_response_sample(book, &format!("change-error.{name}"), NodeResponse::Changed(Err(error)));
    }
    let failures = samples!(crate::store::raft::propose::ProposalFailure, {
        NotLeader => ProposalFailure::NotLeader,
        Error => ProposalFailure::Error(propose::ProposeError::Removed),
    });
    for (name, one) in failures {
        add_sample(book, &format!("failure.{name}"), &one);
    }
    let indexes = samples!(crate::store::raft::wire::ReadIndexResponse, {
        At => ReadIndexResponse::At(Revision(9)),
        NotLeader => ReadIndexResponse::NotLeader,
        Failed => ReadIndexResponse::Failed(propose::ProposeError::Removed),
    });
    for (name, one) in indexes {
        add_response_sample(book, &format!("index.{name}"), one);
    }
}

fn debug_string(error: impl Debug) -> String {
    format!("{error:?}")
}

/// Adds a sample of a whole snapshot file: magic, version and frames.
fn add_snapshot_sample(book: &mut GoldenFile) {
    let header = SnapshotHeader {
        last: Some(build_log_id(8)),
        membership: StoredMembership::new(Some(build_log_id(4)), sample_membership()),
        id: "3-8-0000002a".into(),
        at: Timestamp(1_700_000_000_000),
        region: Some(RegionId::parse("eu").unwrap()),
        incarnation: Incarnation(7),
    };
    let state = crate::store::catalog::testing::TestCatalog::new("eu").state;
    let mut bytes = Vec::new();
    snapshot::write_snapshot(&mut bytes, &header, &state).unwrap();
    book.add_sample("snapshot", bytes, |mut bytes| {
        let (header, state) = snapshot::read_snapshot(&mut bytes).map_err(debug_string)?;
        let mut again = Vec::new();
        snapshot::write_snapshot(&mut again, &header, &state).map_err(debug_string)?;
        Ok(again)
    });
}

/// Adds a sample of a Raft log segment with one frame.
fn add_segment_sample(book: &mut GoldenFile) {
    let head = frame::FrameHeader {
        log_id: build_log_id(9),
        durable: frame::HEADER_BYTES as u64,
        committed: 8,
    };
    let whole = |first: u64, head: &frame::FrameHeader, payload: &[u8]| {
        let mut bytes = frame::encode_segment_header(first);
        frame::encode_frame(&mut bytes, head, payload);
        bytes
    };
    book.add_sample("segment", whole(9, &head, b"payload"), |bytes| {
        let first = frame::read_segment_header(bytes).map_err(debug_string)?;
        let (head, payload) = frame::decode_frame(&bytes[frame::HEADER_BYTES..]).ok_or("no frame")?;
        Ok(whole(first, &head, payload))
    });
}

/// Adds samples of the `mesh` crate's stored enums. Their tags follow the variant order, so each variant needs a
/// sample.
fn add_model_enum_samples(book: &mut GoldenFile) {
    fn add_variant_samples<T: Serialize + DeserializeOwned>(
        book: &mut GoldenFile,
        kind: &str,
        samples: Vec<(&str, T)>,
    ) {
        for (name, sample) in samples {
            add_sample(book, &format!("{kind}.{name}"), &sample);
        }
    }
    let audiences = samples!(mesh::model::ExportAudience, {
        Nobody => ExportAudience::Nobody,
        Regions => ExportAudience::Regions([parse_id("us")].into()),
        Everybody => ExportAudience::Everybody,
    });
    add_variant_samples(book, "audience", audiences);
    let policies = samples!(mesh::model::ImportPolicy, {
        All => ImportPolicy::All,
        Services => ImportPolicy::Services([parse_id("pay.shop")].into()),
    });
    add_variant_samples(book, "import-policy", policies);
    let states = samples!(mesh::model::EndpointState, {
        Ready => EndpointState::Ready,
        Serving => EndpointState::Serving,
        Draining => EndpointState::Draining,
        Maintenance => EndpointState::Maintenance,
        Unhealthy => EndpointState::Unhealthy,
    });
    add_variant_samples(book, "endpoint-state", states);
    let protocols = samples!(mesh::model::Protocol, {
        Http => Protocol::Http,
        Http2 => Protocol::Http2,
        Grpc => Protocol::Grpc,
        Tcp => Protocol::Tcp,
    });
    add_variant_samples(book, "protocol", protocols);
    let callers = samples!(mesh::traffic::TrafficCaller, {
        Account => TrafficCaller::Account(parse_id("shop"), parse_id("web")),
        Foreign => TrafficCaller::Foreign(parse_id("spiffe://us.test/ns/shop/sa/web")),
        Plain => TrafficCaller::Plain,
    });
    add_variant_samples(book, "caller", callers);
}

fn build_golden_samples() -> GoldenFile {
    let mut book = GoldenFile::open("raft");
    add_model_enum_samples(&mut book);
    add_segment_sample(&mut book);
    add_log_samples(&mut book);
    add_request_samples(&mut book);
    add_response_samples(&mut book);
    add_snapshot_sample(&mut book);
    book
}

#[test]
fn decodes_logs_snapshots_and_messages_of_every_version() {
    build_golden_samples().check();
}

#[test]
#[ignore = "writes the files"]
fn write_golden_samples() {
    build_golden_samples().bless();
}
