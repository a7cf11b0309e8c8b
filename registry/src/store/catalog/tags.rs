//! The stored tags of the catalogue's enums. Add new variants with new tags; never change or reuse one.
//! Deterministic, no I/O.

use super::{
    CatalogCommand, CommandRejection, CommandReply, DivergenceSubject, DrillPhase, HistoryChange, LeaseHolderId,
    RestoreStage, RevocationChange, RotateStep, RotationStage, TokenGrant, digest::DigestCategory,
};
use crate::store::tags::tags;

// At feature level 2, command tags 18 and 32 to 37 denote different payloads; see the `level_2` module.
tags!(CatalogCommand {
    0 => Noop,
    1 => Init { region, trust_domain, incarnation, bundle, authority },
    2 => AttachWorkload(lease),
    3 => AttachGateway(lease),
    4 => SetWorkloadState { workload, epoch, state },
    5 => SetGatewayState { gateway, epoch, state },
    6 => Lapse { lessee, epoch },
    7 => Detach { lessee, epoch },
    8 => ReleaseUnverified,
    9 => PutExport(export),
    10 => RemoveExport(service),
    11 => PutImportPolicy { peer, policy },
    12 => PutTenant(tenant),
    13 => RemoveTenant(id),
    14 => PutToken(token),
    15 => RedeemToken { digest, region },
    16 => PutPeer(peer),
    17 => RemovePeer(region),
    18 => Import { peer, set },
    19 => PutPeerStatus { peer, connected, round_trip, heard_at },
    20 => PutBundle(bundle),
    21 => PutAuthority(authority),
    22 => StartDrill(drill),
    23 => RenewDrill(id),
    24 => EndDrill(id),
    25 => Sweep,
    26 => AllocateNode,
    27 => RaiseLevel(level),
    28 => RepairPeer(region),
    29 => Checkpoint(checkpoint),
    30 => PutFinding { subject, finding },
    31 => Rotate(step),
    32 => ChangeExport { service, add, remove },
    33 => RemoveService(service),
    34 => SetMaintenance { workload, begins },
    35 => SetAccount { account, services, weight_max },
    36 => Together(commands),
    37 => ChangeObject(change),
    38 => ImportObjects { peer, objects, removed },
    39 => AdoptWorkload(lease),
    40 => PutDrillRun { id, expected, run },
    41 => LeaseDrillRun { id, lease, ends_at },
    42 => ChangeDirectEndpoints(change),
    43 => PutTrustDomain(record),
    44 => RemoveTrustDomain(name),
    45 => ChangeRevocations(change),
    46 => SetOidcIssuer { name, spec },
    47 => SetOidcBinding { name, spec },
    48 => PutOidcKeys { name, expected, jwks, error },
    49 => ChangeHistory(change),
    50 => HoldLease { lessee, epoch },
    51 => RedeemTokenFor { digest, request },
});

tags!(HistoryChange {
    0 => SetStage { from, to },
    1 => Promote,
    2 => Readmit,
    3 => AddPredecessors { region, incarnations },
    4 => Regrant { account, grant },
    5 => Claim,
});

tags!(RestoreStage {
    0 => Standby,
    1 => Unconfirmed,
    2 => Gathering,
    3 => Importing,
    4 => Current,
});

tags!(RevocationChange {
    0 => Revoke { id, by, reason, keep_added },
    1 => Undo(id),
    2 => Import { peer, incarnation, added, removed },
    3 => RecordOperator { id, by, expires_at },
    4 => RecordToken { digest, by },
    12 => RecordRenewal { notice, due_at },
});

tags!(DrillPhase {
    0 => Preparing,
    1 => InEffect,
    2 => Settling,
    3 => Finished,
    4 => NotStarted,
});

tags!(LeaseHolderId {
    0 => Workload(id),
    1 => Gateway(id),
});

tags!(TokenGrant {
    0 => Workload { namespace, service_account },
    1 => Peer { for_region },
    2 => Node,
});

tags!(CommandReply {
    0 => Done,
    1 => Attached { epoch, endpoints },
    2 => Granted(grant),
    3 => Drill(drill),
    4 => Node(id),
    5 => Refused(refusal),
});

tags!(CommandRejection {
    0 => StaleLease(lessee),
    1 => NotFound { what, id },
    2 => Token(reason),
    3 => Conflict(reason),
    4 => Quota { tenant, what, limit },
    5 => NotOwner { what, owner },
    6 => Initialised,
});

tags!(DigestCategory {
    0 => Services,
    1 => Endpoints,
    2 => Gateways,
    3 => Trust,
    4 => Tenants,
    5 => ProxyCounts,
});

tags!(DivergenceSubject {
    0 => Node(id),
    1 => Peer(region),
});

tags!(RotationStage {
    0 => Ordered,
    1 => Made,
    2 => Published { sequence, revision, at },
    3 => Signing { since },
});

tags!(RotateStep {
    0 => Order,
    1 => Make(root),
    2 => Publish,
    3 => Sign,
    4 => Withdraw,
    5 => Request { request, replace },
    6 => Import(root),
    7 => Fail(error),
    8 => Cancel,
});
