//! Samples of every stored catalog type, for golden-file tests of the encoding.

use std::{sync::Arc, time::Duration};

use mesh::model::{
    Cursor, EndpointState, ExportAudience, ImportPolicy, Incarnation, NodeId, Port, Protocol, Revision, Timestamp,
};

use super::{
    oidc::{put_keys, sample_binding, sample_issuer, set_binding, set_issuer},
    revocations::{add_operator, import_from_us, record_token, revoke},
    trust_domains::put_trust_domain,
};
use crate::{
    golden::{GoldenFile, samples},
    store::catalog::{
        AuthorityRecord, CatalogCommand, CatalogState, CommandRejection, CommandReply, DigestCheckpoint,
        DivergenceFinding, DivergenceSubject, DrillPhase, DrillRunState, FailoverDrill, HistoryChange, ImportSet,
        LEVEL, LeaseHolderId, NextRoot, RestoreStage, RevocationChange, RotateStep, TokenGrant, TokenRecord,
        digest::DigestCategory, record_key::RecordKey, testing::*,
    },
};

fn sample_authority() -> AuthorityRecord {
    AuthorityRecord {
        chain: vec![vec![1, 2], vec![3]],
        key: vec![4, 5, 6],
        not_after: Timestamp(1_700_000_000_000),
    }
}

fn sample_token(digest: u8, grant: TokenGrant) -> TokenRecord {
    TokenRecord {
        digest: [digest; 32],
        grant,
        expires_at: Timestamp(1_700_000_000_001),
        uses: 3,
    }
}

fn sample_import_set() -> ImportSet {
    ImportSet {
        services: vec![build_service("pay.shop", "us")],
        endpoints: vec![build_endpoint("ep-us-1", "pay.shop", "us")],
        gateways: vec![build_gateway("us-gateway", "us")],
        bundles: vec![build_bundle("us", 2)],
        tenants: vec![build_tenant("globex", &["globex"], "us", 5.0)],
        overrides: vec![build_drill("d-us", "us", "us").order],
        removed: vec!["endpoint/pay.shop/ep-us-0".into()],
        base: Some(Cursor {
            incarnation: Incarnation(1),
            revision: Revision(3),
        }),
        ..build_import_set(4, true)
    }
}

fn sample_workload() -> crate::store::catalog::WorkloadLease {
    let mut lease = build_workload_lease("pay-1", &["pay.shop"]);
    lease.labels = [("app", "pay")].into_iter().collect();
    lease.services[0].ports = [Protocol::Http, Protocol::Http2, Protocol::Grpc, Protocol::Tcp]
        .into_iter()
        .zip(80..)
        .map(|(protocol, number)| Port {
            name: protocol.to_string(),
            number,
            protocol,
        })
        .collect();
    lease.capacity_rps = 50;
    lease.hostname = "pay-1".into();
    lease
}

pub(crate) fn sample_token_grants() -> Vec<(&'static str, TokenGrant)> {
    samples!(crate::store::catalog::TokenGrant, {
        Workload => TokenGrant::Workload { namespace: parse_id("shop"), service_account: parse_id("pay") },
        Peer => TokenGrant::Peer { for_region: Some(parse_id("us")) },
        Node => TokenGrant::Node,
    })
}

pub(crate) fn sample_commands() -> Vec<(&'static str, CatalogCommand)> {
    let (pay, epoch) = (LeaseHolderId::Workload(parse_id("pay-1")), 7);
    samples!(crate::store::catalog::CatalogCommand, {
        Noop => CatalogCommand::Noop,
        Init => init_command("eu", 7),
        AttachWorkload => CatalogCommand::AttachWorkload(Arc::new(sample_workload())),
        AttachGateway => CatalogCommand::AttachGateway(Box::new(build_gateway_lease("eu-gateway", "eu"))),
        SetWorkloadState => CatalogCommand::SetWorkloadState { workload: parse_id("pay-1"), epoch, state: EndpointState::Draining },
        SetGatewayState => CatalogCommand::SetGatewayState { gateway: parse_id("eu-gateway"), epoch, state: EndpointState::Maintenance },
        Lapse => CatalogCommand::Lapse { lessee: pay.clone(), epoch },
        RedeemTokenFor => CatalogCommand::RedeemTokenFor { digest: [9; 32], request: [8; 32] },
        HoldLease => CatalogCommand::HoldLease { lessee: pay.clone(), epoch },
        Detach => CatalogCommand::Detach { lessee: LeaseHolderId::Gateway(parse_id("eu-gateway")), epoch },
        ReleaseUnverified => CatalogCommand::ReleaseUnverified,
        PutExport => export_command("pay.shop", build_export_audience(&["us", "ap"])),
        RemoveExport => CatalogCommand::RemoveExport(parse_id("pay.shop")),
        PutImportPolicy => CatalogCommand::PutImportPolicy { peer: parse_id("us"), policy: ImportPolicy::Services([parse_id("pay.shop")].into()) },
        PutTenant => CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 12.5)),
        RemoveTenant => CatalogCommand::RemoveTenant(parse_id("acme")),
        PutToken => CatalogCommand::PutToken(sample_token(9, TokenGrant::Node)),
        RedeemToken => CatalogCommand::RedeemToken { digest: [9; 32], region: Some(parse_id("us")) },
        PutPeer => CatalogCommand::PutPeer(build_peer_record("us")),
        RemovePeer => CatalogCommand::RemovePeer(parse_id("us")),
        Import => import_command("us", sample_import_set()),
        PutPeerStatus => CatalogCommand::PutPeerStatus {
            peer: parse_id("us"),
            connected: true,
            round_trip: Some(Duration::from_micros(1500)),
            heard_at: Timestamp(1_700_000_000_002),
        },
        PutBundle => CatalogCommand::PutBundle(build_bundle("eu", 2)),
        PutAuthority => CatalogCommand::PutAuthority(sample_authority()),
        StartDrill => CatalogCommand::StartDrill(build_drill("d-1", "eu", "eu")),
        RenewDrill => CatalogCommand::RenewDrill(parse_id("d-1")),
        EndDrill => CatalogCommand::EndDrill(parse_id("d-1")),
        Sweep => CatalogCommand::Sweep,
        AllocateNode => CatalogCommand::AllocateNode,
        RaiseLevel => CatalogCommand::RaiseLevel(2),
        RepairPeer => CatalogCommand::RepairPeer(parse_id("us")),
        Checkpoint => sample_checkpoint(),
        PutFinding => sample_finding(),
        Rotate => CatalogCommand::Rotate(Box::new(sample_rotation_steps().swap_remove(1).1)),
        ChangeExport => CatalogCommand::ChangeExport { service: parse_id("pay.shop"), add: build_export_audience(&["us"]), remove: [parse_id("ap")].into() },
        RemoveService => CatalogCommand::RemoveService(parse_id("pay.shop")),
        SetMaintenance => CatalogCommand::SetMaintenance { workload: parse_id("pay-1"), begins: true },
        SetAccount => CatalogCommand::SetAccount { account: parse_id("shop/blog"), services: [parse_id("pay.shop"), parse_id("api.shop")].into(), weight_max: 200 },
        Together => CatalogCommand::Together(vec![CatalogCommand::Noop, CatalogCommand::ReleaseUnverified]),
        ChangeObject => change_object_command("pay", Some("{}")),
        ImportObjects => CatalogCommand::ImportObjects {
            peer: parse_id("us"),
            objects: vec![build_config_object("pay", "us")],
            removed: vec![build_config_object("cart", "us").id],
        },
        AdoptWorkload => CatalogCommand::AdoptWorkload(Arc::new(sample_workload())),
        PutDrillRun => sample_drill_run(Some(Revision(40))),
        LeaseDrillRun => sample_drill_lease(),
        ChangeDirectEndpoints => direct_endpoint_command(),
        ChangeRevocations => revoke("workload/pay-1", false).into(),
        PutTrustDomain => put_trust_domain("partner"),
        RemoveTrustDomain => CatalogCommand::RemoveTrustDomain(parse_id("partner.test")),
        SetOidcIssuer => set_issuer("cloud", Some(sample_issuer())),
        SetOidcBinding => set_binding("pay", Some(sample_binding())),
        PutOidcKeys => put_keys(Revision(40)),
        ChangeHistory => sample_history_change(),
    })
}

fn sample_drill_run(expected: Option<Revision>) -> CatalogCommand {
    let run = Box::new(DrillRunState {
        proves: Some(parse_id("eu")),
        schedule: Some(build_config_object("weekly", "eu").id),
        ..build_drill_run(DrillPhase::InEffect, "region eu")
    });
    let id = parse_id("d-1");
    CatalogCommand::PutDrillRun { id, expected, run }
}

fn sample_history_change() -> CatalogCommand {
    CatalogCommand::ChangeHistory(sample_history_changes().swap_remove(0).1)
}

pub(crate) fn sample_history_changes() -> Vec<(&'static str, HistoryChange)> {
    samples!(crate::store::catalog::HistoryChange, {
        AddPredecessors => HistoryChange::AddPredecessors { region: parse_id("us"), incarnations: vec![Incarnation(300)] },
        SetStage => HistoryChange::SetStage { from: RestoreStage::Gathering, to: RestoreStage::Importing },
        Promote => HistoryChange::Promote,
        Readmit => HistoryChange::Readmit,
        Claim => HistoryChange::Claim,
        Regrant => HistoryChange::Regrant { account: parse_id("shop/blog"), grant: Default::default() },
    })
}

fn sample_drill_lease() -> CatalogCommand {
    CatalogCommand::LeaseDrillRun {
        id: parse_id("d-1"),
        lease: Duration::from_secs(10),
        ends_at: Timestamp(1_700_000_000_005),
    }
}

fn sample_checkpoint() -> CatalogCommand {
    CatalogCommand::Checkpoint(Some(DigestCheckpoint {
        revision: Revision(40),
        sum: 0x0102_0304,
        scheme: 1,
    }))
}

fn sample_finding() -> CatalogCommand {
    CatalogCommand::PutFinding {
        subject: DivergenceSubject::Peer(parse_id("us")),
        finding: Some(DivergenceFinding {
            revision: Revision(40),
            at: Timestamp(1_700_000_000_003),
            parts: vec![DigestCategory::Endpoints, DigestCategory::Trust],
        }),
    }
}

fn sample_signing_request() -> RotateStep {
    let request = crate::store::catalog::SigningRequest {
        key: vec![4, 5],
        pem: "request".into(),
        created_at: Timestamp(1_700_000_000_005),
        error: "sealed".into(),
    };
    RotateStep::Request { request, replace: true }
}

pub(crate) fn sample_rotation_steps() -> Vec<(&'static str, RotateStep)> {
    let next = NextRoot {
        anchor: vec![1, 2, 3],
        authority: sample_authority(),
    };
    samples!(crate::store::catalog::RotateStep, {
        Order => RotateStep::Order,
        Make => RotateStep::Make(next.clone()),
        Publish => RotateStep::Publish,
        Sign => RotateStep::Sign,
        Withdraw => RotateStep::Withdraw,
        Request => sample_signing_request(),
        Import => RotateStep::Import(next),
        Fail => RotateStep::Fail("denied".into()),
        Cancel => RotateStep::Cancel,
    })
}

pub(crate) fn sample_rejections() -> Vec<(&'static str, CommandRejection)> {
    samples!(crate::store::catalog::CommandRejection, {
        StaleLease => CommandRejection::StaleLease("workload pay-1".into()),
        NotFound => CommandRejection::NotFound { what: "peer".into(), id: "us".into() },
        Token => CommandRejection::Token("expired".into()),
        Conflict => CommandRejection::Conflict("stands in the way".into()),
        Quota => CommandRejection::Quota { tenant: parse_id("acme"), what: "services".into(), limit: 3 },
        NotOwner => CommandRejection::NotOwner { what: "tenant globex".into(), owner: parse_id("us") },
        Initialised => CommandRejection::Initialised,
    })
}

pub(crate) fn sample_replies() -> Vec<(&'static str, CommandReply)> {
    let drill: FailoverDrill = build_drill("d-1", "eu", "eu");
    samples!(crate::store::catalog::CommandReply, {
        Done => CommandReply::Done,
        Attached => CommandReply::Attached { epoch: 7, endpoints: vec![parse_id("ep-1"), parse_id("ep-2")] },
        Granted => CommandReply::Granted(TokenGrant::Node),
        Drill => CommandReply::Drill(drill),
        Node => CommandReply::Node(NodeId(4)),
        Refused => CommandReply::Refused(CommandRejection::Initialised),
    })
}

pub(crate) fn sample_revocation_changes() -> Vec<(&'static str, RevocationChange)> {
    samples!(crate::store::catalog::RevocationChange, {
        Revoke => revoke("operator/alice", true),
        Undo => RevocationChange::Undo(parse_id("eu.test/account/shop/pay")),
        Import => import_from_us("us.test/workload/a", "us.test/workload/b"),
        RecordOperator => add_operator("bob", "alice"),
        RecordToken => record_token(9, "alice"),
        RecordRenewal => super::removals::record_renewal(Some(5_000)),
    })
}

/// A catalog with a record of every kind.
fn build_full_catalog() -> CatalogState {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::RaiseLevel(LEVEL));
    world.state.upgraded_at = Some(Timestamp(1_700_000_000_004));
    world.state = world.state.with_incarnation(Incarnation(8));
    let commands = vec![
        CatalogCommand::AttachWorkload(Arc::new(sample_workload())),
        CatalogCommand::AttachGateway(Box::new(build_gateway_lease("eu-gateway", "eu"))),
        export_command("pay.shop", ExportAudience::Everybody),
        CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 12.5)),
        CatalogCommand::PutToken(sample_token(9, TokenGrant::Node)),
        CatalogCommand::PutPeer(build_peer_record("us")),
        import_command(
            "us",
            ImportSet {
                base: None,
                removed: Vec::new(),
                // The peer does not own the second endpoint, which produces a `Refused` record.
                endpoints: vec![
                    build_endpoint("ep-us-1", "pay.shop", "us"),
                    build_endpoint("ep-ap-1", "pay.shop", "ap"),
                ],
                ..sample_import_set()
            },
        ),
        CatalogCommand::StartDrill(build_drill("d-1", "eu", "eu")),
        sample_checkpoint(),
        sample_finding(),
        CatalogCommand::Rotate(Box::new(RotateStep::Order)),
        CatalogCommand::Rotate(Box::new(sample_signing_request())),
        CatalogCommand::AttachWorkload(Arc::new(build_workload_lease("repaired", &[]))),
        CatalogCommand::SetMaintenance {
            workload: parse_id("repaired"),
            begins: true,
        },
        CatalogCommand::SetAccount {
            account: parse_id("shop/blog"),
            services: [parse_id("pay.shop")].into(),
            weight_max: 200,
        },
        change_object_command("pay", Some("{}")),
        sample_drill_run(None),
        sample_drill_lease(),
        revoke("account/shop/stolen", false).into(),
        add_operator("bob", "alice").into(),
        record_token(9, "alice").into(),
        put_trust_domain("partner"),
        direct_endpoint_command(),
        set_issuer("cloud", Some(sample_issuer())),
        set_binding("pay", Some(sample_binding())),
        sample_history_change(),
    ];
    for command in commands {
        let reply = world.apply_command(command.clone());
        assert!(!matches!(reply, CommandReply::Refused(_)), "{command:?}: {reply:?}");
    }
    world.state
}

/// The kind of a record. No catch-all arm: a new kind needs a sample in [`build_full_catalog`].
fn record_kind_name(key: &RecordKey) -> &'static str {
    match key {
        RecordKey::Meta => "Meta",
        RecordKey::Definition(..) => "Definition",
        RecordKey::Endpoint(..) => "Endpoint",
        RecordKey::Workload(_) => "Workload",
        RecordKey::Gateway(_) => "Gateway",
        RecordKey::GatewayLease(_) => "GatewayLease",
        RecordKey::Export(_) => "Export",
        RecordKey::Peer(_) => "Peer",
        RecordKey::Tenant(_) => "Tenant",
        RecordKey::Token(_) => "Token",
        RecordKey::Bundle(_) => "Bundle",
        RecordKey::ForeignDomain(_) => "ForeignDomain",
        RecordKey::Revocation(_) => "Revocation",
        RecordKey::Operator(_) => "Operator",
        RecordKey::TokenCreator(_) => "TokenCreator",
        RecordKey::Cutoff(_) => "Cutoff",
        RecordKey::OidcIssuer(_) => "OidcIssuer",
        RecordKey::OidcBinding(_) => "OidcBinding",
        RecordKey::History(_) => "History",
        RecordKey::Authority => "Authority",
        RecordKey::Drill(_) => "Drill",
        RecordKey::Override(_) => "Override",
        RecordKey::Region(_) => "Region",
        RecordKey::Probe(_) => "Probe",
        RecordKey::Level => "Level",
        RecordKey::Refused(_) => "Refused",
        RecordKey::Finding(_) => "Finding",
        RecordKey::Checkpoint => "Checkpoint",
        RecordKey::Rotation => "Rotation",
        RecordKey::SigningRequest => "SigningRequest",
        RecordKey::Maintenance(_) => "Maintenance",
        RecordKey::Account(_) => "Account",
        RecordKey::Object(_) => "Object",
        RecordKey::UpgradedAt => "UpgradedAt",
        RecordKey::DrillRun(_) => "DrillRun",
        RecordKey::DrillLease(_) => "DrillLease",
        RecordKey::DirectEndpoint(..) => "DirectEndpoint",
        RecordKey::Retired(_) => unreachable!("only release 0.1.0 wrote these; its samples are in golden::releases"),
    }
}

const KINDS: usize = 37;

fn build_golden_records() -> GoldenFile {
    let mut book = GoldenFile::open("records");
    let mut found = std::collections::BTreeMap::new();
    for record in build_full_catalog().records() {
        let key = RecordKey::decode(&record.0).unwrap();
        found.entry(record_kind_name(&key)).or_insert(record);
    }
    assert_eq!(
        found.len(),
        KINDS,
        "a kind has no record in `everything`: {:?}",
        found.keys().collect::<Vec<_>>()
    );
    for (name, record) in found {
        let today = postcard::to_vec(&record).unwrap();
        book.add_sample(name, today, |bytes| {
            let (key, value): (Vec<u8>, Vec<u8>) = postcard::from_bytes(bytes).map_err(|error| error.to_string())?;
            let state = CatalogState::from_records([(&key, &value)]).map_err(|error| format!("{error}: {error:?}"))?;
            let again = state.record(&key).ok_or("the record is gone")?;
            postcard::to_vec(&(key, again)).map_err(|error| error.to_string())
        });
    }
    book
}

#[test]
fn records_of_every_version_are_read() {
    build_golden_records().check();
}

#[test]
#[ignore = "writes the files"]
fn bless_golden_bytes() {
    build_golden_records().bless();
}
