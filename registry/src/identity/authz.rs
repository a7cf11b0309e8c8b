//! Role-based access control: the table of all gRPC methods and HTTP endpoints of a registry node. Unlisted methods are
//! denied. Each entry also describes any further checks that its handler makes. Deterministic, no I/O.

use std::fmt;

use mesh::{
    identity::{SpiffeId, SystemRole, TenantOperator, TrustDomain, system},
    model::TenantId,
};
use thiserror::Error;

/// A caller's role in this region, derived from its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallerRole {
    /// Presented no certificate, but may have a token.
    Newcomer,
    /// A workload of this region.
    Workload,
    /// A gateway of this region.
    Gateway,
    /// An operator with the role `read`, or more.
    Reader,
    /// An operator with the role `operate`, or more.
    Operator,
    /// An operator with the role `administer`.
    Administrator,
    /// A Kubernetes cluster's controller: the `operate` role plus the methods that list it explicitly.
    Controller,
    /// A registry node of this region.
    Registry,
    /// A registry node of a trusted peer region.
    Peer,
    /// Any other valid certificate, such as a workload of another region. A tenant's operator has no role in the
    /// region as a whole either: see [`MethodPermission::tenant`].
    Foreigner,
}

impl CallerRole {
    pub const ALL: [Self; 10] = [
        Self::Newcomer,
        Self::Workload,
        Self::Gateway,
        Self::Reader,
        Self::Operator,
        Self::Administrator,
        Self::Controller,
        Self::Registry,
        Self::Peer,
        Self::Foreigner,
    ];

    /// The role of `id` in the region with trust domain `own`.
    #[must_use]
    pub fn from_identity(id: Option<&SpiffeId>, own: &TrustDomain) -> Self {
        let Some(id) = id else { return Self::Newcomer };
        match (id.trust_domain() == *own, system::parse_system_role(id)) {
            (true, Some(SystemRole::Registry)) => Self::Registry,
            (true, Some(SystemRole::Gateway)) => Self::Gateway,
            (true, Some(SystemRole::OperatorRead)) => Self::Reader,
            (true, Some(SystemRole::OperatorOperate)) => Self::Operator,
            (true, Some(SystemRole::Controller)) => Self::Controller,
            (true, Some(SystemRole::Operator)) => Self::Administrator,
            (false, Some(SystemRole::Registry)) => Self::Peer,
            (true, None) if has_workload_role(id) => Self::Workload,
            _ => Self::Foreigner,
        }
    }

    /// Whether this is one of the three operator roles.
    #[must_use]
    pub const fn is_operator(self) -> bool {
        matches!(self, Self::Reader | Self::Operator | Self::Administrator)
    }

    /// The role's name as shown in messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Newcomer => "newcomer",
            Self::Workload => "workload",
            Self::Gateway => "gateway",
            Self::Reader => "operator: read",
            Self::Operator => "operator: operate",
            Self::Administrator => "operator: administer",
            Self::Controller => "controller",
            Self::Registry => "registry",
            Self::Peer => "peer",
            Self::Foreigner => "foreigner",
        }
    }
}

/// In the system namespace only the shared proxy has this role, to watch the catalog. Nothing there may register.
fn has_workload_role(id: &SpiffeId) -> bool {
    id.workload().is_some_and(|(namespace, account)| {
        namespace.as_str() != system::NAMESPACE || account.as_str() == system::SHARED_PROXY
    })
}

impl fmt::Display for CallerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The roles that may call one gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct MethodPermission {
    /// The gRPC method path, as `/package.Service/Method`.
    pub method: &'static str,
    /// Allowed roles. An operator role includes all higher ones.
    pub who: &'static [CallerRole],
    /// Documents further checks that the handler makes.
    pub within: &'static str,
    /// What a tenant's operator with one of the allowed roles may do. If empty, it is refused.
    pub tenant: &'static str,
}

impl MethodPermission {
    #[must_use]
    pub fn allows(&self, who: CallerRole) -> bool {
        let may = |least: &CallerRole| *least == who || (least.is_operator() && who.is_operator() && *least < who);
        self.who.iter().any(may) || (who == CallerRole::Controller && self.allows(CallerRole::Operator))
    }
}

/// Passes the table of gRPC methods to the macro `$generate`. Each row has:
///
/// * the method, the roles that may call it, and any further checks that its handler makes;
/// * for a unary admin method, its `AdminHandler` function, from which `api::admin` generates the service;
/// * `tenant` and what it covers, if a tenant's operator may call it. `TenantAdmin` must then implement an admin method.
macro_rules! with_grpc_methods {
    ($generate:ident) => {
        $generate! {
            "registry.v1.Register" {
                "Attach" [Workload Gateway]
                    "only its own namespace, service account and workload id; a gateway only itself";
                "GetQuorum" [Newcomer Workload Gateway Reader Registry] "whether the node has a quorum", tenant "the same";
            }
            "registry.v1.Watch" {
                "Subscribe" [Workload Gateway Reader]
                    "records visible in this region; for a gateway, its cluster's exports";
            }
            "registry.v1.PodAddresses" {
                "Resolve" [Workload] "only pods with a sidecar, in the node's own Kubernetes cluster";
            }
            "registry.v1.RateLimits" {
                "Count" [Workload Registry Peer]
                    "a workload only for its own account; a peer only for limits whose home is this region";
            }
            "registry.v1.ApplicationCertificates" {
                "Issue" [Workload] "only its own identity, marked so that registries refuse it";
            }
            "registry.v1.JwtSvids" {
                "Issue" [Workload] "only its own identity, marked so that registries refuse it";
                "GetKeys" [Workload] "public keys";
            }
            "registry.v1.Certificates" {
                "Issue" [Newcomer Workload Gateway Reader]
                    "its token's identity, or a renewal of its own; for a workload, only its own name";
                "GetLoginOptions" [Newcomer] "an issuer's URL, client ID, scopes and roots";
                "Login" [Newcomer] "with an ID token that an OidcBinding accepts";
            }
            "admin.v1.Admin" {
                "GetStatus" [Reader] fn get_status(pb::StatusRequest) -> pb::Status,
                    tenant "nodes, peers and gateways; its own counts, proxies and warnings";
                "Diagnose" [Reader] fn diagnose(pb::DiagnoseRequest) -> pb::NodeFacts;
                "ListServices" [Reader] fn list_services(pb::ListServicesRequest) -> pb::ServiceList,
                    tenant "its services";
                "ListEndpoints" [Reader] fn list_endpoints(pb::ListEndpointsRequest) -> pb::EndpointList,
                    tenant "its services";
                "RemoveService" [Operator] fn remove_service(pb::RemoveServiceRequest) -> pb::Committed,
                    tenant "its services";
                "SetMaintenance" [Operator] fn set_maintenance(pb::SetMaintenanceRequest) -> pb::EndpointList,
                    tenant "its registered workloads";
                "SetDirectEndpoints" [Operator] "only endpoints without a proxy, and no loopback or link-local address"
                    fn set_direct_endpoints(pb::SetDirectEndpointsRequest) -> pb::Committed;
                "ListDirectServices" [Reader]
                    fn list_direct_services(pb::ListDirectServicesRequest) -> pb::DirectServiceList;
                "Resolve" [Reader] fn resolve(pb::ResolveRequest) -> pb::ResolveReply;
                "Why" [Reader] fn why(pb::WhyRequest) -> pb::WhyReply, tenant "its services";
                "ListTenants" [Reader] fn list_tenants(pb::ReadOptions) -> pb::TenantList, tenant "itself";
                "PutTenant" [Operator] fn put_tenant(pb::PutTenantRequest) -> pb::Committed;
                "RemoveTenant" [Operator] fn remove_tenant(pb::RemoveTenantRequest) -> pb::Committed;
                "ListExports" [Reader] fn list_exports(pb::ReadOptions) -> pb::ExportList, tenant "its services";
                "PutExport" [Operator] fn put_export(pb::Export) -> pb::ExportChanged, tenant "its services";
                "SetExport" [Operator] fn set_export(pb::SetExportRequest) -> pb::ExportChanged, tenant "its services";
                "RemoveExport" [Operator] fn remove_export(pb::RemoveExportRequest) -> pb::ExportChanged,
                    tenant "its services";
                "PutImportPolicy" [Administrator] fn put_import_policy(pb::ImportPolicy) -> pb::Committed;
                "CreateToken" [Administrator] fn create_token(pb::CreateTokenRequest) -> pb::Token;
                "CreatePeerToken" [Administrator] fn create_peer_token(pb::CreatePeerTokenRequest) -> pb::Token;
                "CreateNodeToken" [Administrator] fn create_node_token(pb::CreateNodeTokenRequest) -> pb::Token;
                "JoinPeer" [Administrator Controller] fn join_peer(pb::JoinPeerRequest) -> pb::Peer;
                "ListPeers" [Reader] fn list_peers(pb::ReadOptions) -> pb::PeerList, tenant "only its own imports";
                "RemovePeer" [Administrator Controller] fn remove_peer(pb::RemovePeerRequest) -> pb::Committed;
                "ListTrustDomains" [Reader] fn list_trust_domains(pb::ReadOptions) -> pb::TrustDomainList,
                    tenant "those that may call its services";
                "AddTrustDomain" [Administrator]
                    fn add_trust_domain(pb::AddTrustDomainRequest) -> pb::TrustDomainStatus;
                "RemoveTrustDomain" [Administrator]
                    fn remove_trust_domain(pb::RemoveTrustDomainRequest) -> pb::Committed;
                "RepairPeer" [Administrator] fn repair_peer(pb::RepairPeerRequest) -> pb::Committed;
                "RotateAuthority" [Administrator] fn rotate_authority(pb::RotateAuthorityRequest) -> pb::Committed;
                "RequestAuthority" [Administrator]
                    fn request_authority(pb::RequestAuthorityRequest) -> pb::AuthoritySigningRequest;
                "CancelSigning" [Administrator] fn cancel_signing(pb::CancelSigningRequest) -> pb::Committed;
                "ImportAuthority" [Administrator]
                    fn import_authority(pb::ImportAuthorityRequest) -> pb::AuthorityStatus;
                "GetAuthority" [Reader] fn get_authority(pb::ReadOptions) -> pb::AuthorityStatus;
                "RemoveNode" [Administrator] fn remove_node(pb::RemoveNodeRequest) -> pb::Committed;
                "ReaddressNodes" [Administrator] fn readdress_nodes(pb::RaftAddressList) -> pb::RaftAddress;
                "PromoteRegistry" [Administrator] fn promote_registry(pb::PromoteRegistryRequest) -> pb::Committed;
                "ReadmitMachines" [Administrator] fn readmit_machines(pb::ReadmitMachinesRequest) -> pb::Committed;
                "StartDrill" [Operator] fn start_drill(pb::StartDrillRequest) -> pb::Drill;
                "RenewDrill" [Operator] fn renew_drill(pb::RenewDrillRequest) -> pb::Drill,
                    tenant "drills of its services";
                "EndDrill" [Operator] fn end_drill(pb::EndDrillRequest) -> pb::Committed,
                    tenant "drills of its services";
                "ListDrills" [Reader] fn list_drills(pb::ReadOptions) -> pb::DrillList, tenant "drills that affect it";
                "RunDrill" [Operator] fn run_drill(pb::RunDrillRequest) -> pb::DrillRun,
                    tenant "one of its services, with guards";
                "GetDrillRun" [Reader Registry] fn get_drill_run(pb::GetDrillRunRequest) -> pb::DrillRun,
                    tenant "drills of its services";
                "ListDrillRuns" [Reader] fn list_drill_runs(pb::ListDrillRunsRequest) -> pb::DrillRunList,
                    tenant "drills of its services";
                "ReportDrillCommand" [Operator] fn report_drill_command(pb::DrillCommandResult) -> pb::DrillRun,
                    tenant "drills of its services";
                "Evacuate" [Operator] fn evacuate(pb::EvacuateRequest) -> pb::Drill;
                "WhatIf" [Reader Registry] "each peer reports only the services that it shares with this region"
                    fn what_if(pb::WhatIfRequest) -> pb::Prediction, tenant "its services";
                "ReleaseUnverified" [Operator] fn release_unverified(pb::ReleaseUnverifiedRequest) -> pb::Committed;
                "SaveSnapshot" [Administrator] "a snapshot contains the CA key, so read access is not enough";
                "ListAccounts" [Reader] fn list_accounts(pb::ReadOptions) -> pb::AccountList, tenant "its accounts";
                "SetAccount" [Administrator] fn set_account(pb::SetAccountRequest) -> pb::AccountChanged;
                "RemoveAccount" [Administrator] fn remove_account(pb::RemoveAccountRequest) -> pb::AccountChanged;
                "AddOperator" [Administrator] fn add_operator(pb::AddOperatorRequest) -> IssueReply;
                "Revoke" [Administrator] "only identities of this region"
                    fn revoke(pb::RevokeRequest) -> pb::RevocationReply;
                "UndoRevocation" [Administrator] "only identities of this region"
                    fn undo_revocation(pb::UndoRevocationRequest) -> pb::RevocationReply;
                "ListRevocations" [Reader] fn list_revocations(pb::ReadOptions) -> pb::RevocationList;
                "GetRevocationGaps" [Registry]
                    fn get_revocation_gaps(pb::RevocationGapsRequest) -> pb::RevocationGapList;
                "Apply" [Operator] "import policies and OpenID Connect need the role administer"
                    fn apply(pb::ApplyRequest) -> pb::ApplyReply, tenant "objects that affect only itself";
                "ApplyChange" [Operator] "as for Apply"
                    fn apply_change(pb::ApplyChangeRequest) -> pb::ApplyChangeReply,
                    tenant "as for Apply, and its own apply sets";
                "ListObjects" [Reader] fn list_objects(pb::ListObjectsRequest) -> pb::ObjectList,
                    tenant "its objects, and region-wide policies";
                "GetTraffic" [Reader Registry] fn get_traffic(pb::TrafficRequest) -> pb::TrafficReply,
                    tenant "requests to its services";
                "ListEvents" [Reader] fn list_events(pb::ListEventsRequest) -> pb::EventList,
                    tenant "its own, and those of nodes, peers and gateways";
                "TapRequests" [Operator Registry]
                    "request paths may contain personal data, so read access is not enough"
                    fn tap_requests(pb::TapRequest) -> pb::TapReply, tenant "requests to its services";
                "TapPeers" [Operator Registry] "each peer decides what it returns"
                    fn tap_peers(pb::TapRequest) -> pb::TapReply, tenant "requests to its services";
                "TakeVisits" [Registry] "the leader forwards the submitted data to a peer"
                    fn take_visits(pb::TakeVisitsRequest) -> pb::TrafficReply;
                "ListObjectives" [Reader Registry] fn list_objectives(pb::ListObjectivesRequest) -> pb::ObjectiveList,
                    tenant "its services";
                "GetServiceHealth" [Reader Registry]
                    fn get_service_health(pb::ServiceHealthRequest) -> pb::ServiceHealthList, tenant "its services";
                "ListEndpointLoad" [Registry] fn list_endpoint_load(pb::EndpointLoadRequest) -> pb::EndpointLoadList;
                "GetDrillTraffic" [Registry] "the leader filters what it forwards to a peer"
                    fn get_drill_traffic(DrillTrafficQuery) -> DrillTrafficReport;
                "GetPodWatchStatus" [Registry] fn get_pod_watch_status(pb::PodWatchStatusRequest) -> pb::PodWatchStatus;
                "GetPublicDns" [Reader] fn get_public_dns(pb::PublicDnsRequest) -> pb::PublicDnsStatus;
            }
            "raft.v1.Raft" {
                "AppendEntries" [Registry] "same incarnation of the region only";
                "Vote" [Registry] "same incarnation of the region only";
                "InstallSnapshot" [Registry] "same incarnation of the region only";
                "Propose" [Registry] "same incarnation of the region only";
                "ReadIndex" [Registry] "same incarnation of the region only";
                "Join" [Newcomer Registry] "with a node token, or a node's key";
            }
            "federation.v1.Histories" {
                "Compare" [Registry Peer] "a peer reads and writes only the incarnations of its own region";
            }
            "federation.v1.Federation" {
                "Accept" [Newcomer Peer] "with a peering token";
                "Exchange" [Peer] "reads what is exported to it; writes only its own records";
            }
        }
    };
}
pub(crate) use with_grpc_methods;

macro_rules! permissions {
    ($($service:literal {$(
        $name:literal [$($who:ident)*] $($within:literal $(, tenant $open:literal)?)?
        $(fn $method:ident($request:ty) -> $reply:ty $(, tenant $tenant:literal)?)?;
    )*})*) => {
        &[$($(MethodPermission {
            method: concat!("/isthmus.", $service, "/", $name),
            who: &[$(CallerRole::$who),*],
            within: concat!($($within)?),
            tenant: concat!($($($open)?)? $($($tenant)?)?),
        },)*)*]
    };
}

/// Permissions for every gRPC method.
pub const METHOD_PERMISSIONS: &[MethodPermission] = with_grpc_methods!(permissions);

/// The HTTP endpoints: unauthenticated, `GET` only, and on loopback unless `listen.http` is set.
pub const HTTP_ENDPOINTS: &[(&str, &str)] = &[
    ("/", "the list of endpoints"),
    ("/healthz", "liveness"),
    ("/livez", "liveness, at the Kubernetes path"),
    ("/healthz/ready", "readiness, at the Istio path"),
    ("/readyz", "readiness"),
    ("/ready", "readiness"),
    ("/metrics", "Prometheus"),
    ("/view", "the routing data of this region's proxies"),
    ("/v1/status", "as `GetStatus`"),
    ("/v1/services", "as `ListServices`"),
    ("/v1/services/{service}/endpoints", "as `ListEndpoints`"),
    ("/v1/health", "as `GetServiceHealth`"),
    ("/v1/tenants", "as `ListTenants`"),
    ("/v1/exports", "as `ListExports`"),
    ("/v1/peers", "as `ListPeers`"),
    ("/v1/drills", "as `ListDrills`"),
    ("/v1/drill-runs", "as `ListDrillRuns`"),
    ("/v1/drill-runs/{id}", "as `GetDrillRun`"),
    ("/v1/resolve", "as `Resolve`"),
    ("/v1/why", "as `Why`"),
];

/// Why a gRPC call was not authorized.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MethodAuthzError {
    /// The method is not in the permission table.
    #[error("this registry has no method {0}; the caller may be a newer version")]
    Unknown(String),
    /// The caller's role is not allowed.
    #[error("{} is not allowed to call {method}; it is for {needs}", describe_caller(.caller.as_ref(), *.who))]
    NotYours {
        caller: Option<SpiffeId>,
        who: CallerRole,
        method: &'static str,
        /// Describes the allowed roles.
        needs: String,
    },
    /// The caller is a tenant's operator, and the method is closed to those or to its role.
    #[error("an operator of tenant {tenant} is not allowed to call {method}; it needs {needs}")]
    Tenant {
        tenant: TenantId,
        method: &'static str,
        needs: &'static str,
    },
}

fn describe_caller(caller: Option<&SpiffeId>, who: CallerRole) -> String {
    match caller {
        Some(id) => format!("{id} ({who})"),
        None => "a caller without a certificate".to_owned(),
    }
}

/// Returns the table entry for `method` if the caller's role may call it.
pub fn authorize_method(
    caller: Option<&SpiffeId>,
    own: &TrustDomain,
    method: &str,
) -> Result<&'static MethodPermission, MethodAuthzError> {
    let rule = METHOD_PERMISSIONS.iter().find(|rule| rule.method == method);
    let rule = rule.ok_or_else(|| MethodAuthzError::Unknown(method.chars().take(100).collect()))?;
    if let Some(operator) = caller
        .filter(|id| id.trust_domain() == *own)
        .and_then(TenantOperator::from_id)
    {
        return authorize_tenant_operator(operator, rule);
    }
    let who = CallerRole::from_identity(caller, own);
    if rule.allows(who) {
        return Ok(rule);
    }
    let needs: Vec<_> = rule.who.iter().map(|who| describe_role(*who)).collect();
    Err(MethodAuthzError::NotYours {
        caller: caller.cloned(),
        who,
        method: rule.method,
        needs: needs.join(" and "),
    })
}

fn authorize_tenant_operator(
    operator: TenantOperator,
    rule: &'static MethodPermission,
) -> Result<&'static MethodPermission, MethodAuthzError> {
    let role = match operator.role {
        SystemRole::OperatorOperate => CallerRole::Operator,
        _ => CallerRole::Reader,
    };
    let needs = match rule.tenant {
        "" => "credentials for the whole region",
        _ if rule.allows(role) => return Ok(rule),
        _ => "the role operate",
    };
    let (tenant, method) = (operator.tenant, rule.method);
    Err(MethodAuthzError::Tenant { tenant, method, needs })
}

const fn describe_role(who: CallerRole) -> &'static str {
    match who {
        CallerRole::Newcomer => "clients with a matching token",
        CallerRole::Workload => "workloads of this region",
        CallerRole::Gateway => "gateways of this region",
        CallerRole::Reader => "operators of this region (registry init wrote credentials to operator/ in its data_dir)",
        CallerRole::Operator => {
            "operators with the role operate or administer (an administrator gives it: isthmus operators add NAME --role operate)"
        }
        CallerRole::Administrator => {
            "operators with the role administer (an administrator gives it: isthmus operators add NAME --role administer)"
        }
        CallerRole::Controller => "the controller in Kubernetes",
        CallerRole::Registry => "registry nodes of this region",
        CallerRole::Peer => "registry nodes of peers",
        CallerRole::Foreigner => "anybody",
    }
}

/// Renders the permission table for SECURITY.md.
#[must_use]
pub fn markdown_table() -> String {
    let mut text =
        String::from("| method | who may call it | restrictions | a tenant's operator |\n|---|---|---|---|\n");
    for rule in METHOD_PERMISSIONS {
        let who: Vec<_> = rule.who.iter().map(|who| who.as_str()).collect();
        let method = rule.method.trim_start_matches("/isthmus.");
        let tenant = if rule.tenant.is_empty() { "refused" } else { rule.tenant };
        text += &format!("| `{method}` | {} | {} | {tenant} |\n", who.join(", "), rule.within);
    }
    text += "\n| page | what it shows |\n|---|---|\n";
    for (path, what) in HTTP_ENDPOINTS {
        text += &format!("| `{path}` | {what} |\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_test_id(text: &str) -> SpiffeId {
        SpiffeId::parse(text).expect("valid")
    }

    #[test]
    fn every_grpc_method_has_one_permission() {
        for method in proto::METHODS {
            let lines = METHOD_PERMISSIONS.iter().filter(|rule| rule.method == *method).count();
            assert_eq!(lines, 1, "{method} needs a line in registry/src/identity/authz.rs");
        }
        for rule in METHOD_PERMISSIONS {
            assert!(
                proto::METHODS.contains(&rule.method),
                "{} no longer exists",
                rule.method
            );
            assert!(
                !rule.who.is_empty() && !rule.who.contains(&CallerRole::Foreigner),
                "{}",
                rule.method
            );
        }
    }

    #[test]
    fn role_follows_from_trust_domain_and_account() {
        let own = TrustDomain::parse("eu").expect("valid");
        assert_eq!(CallerRole::from_identity(None, &own), CallerRole::Newcomer);
        for (text, who) in [
            ("spiffe://eu/ns/shop/sa/pay", CallerRole::Workload),
            ("spiffe://eu/ns/shop/sa/operator", CallerRole::Workload),
            ("spiffe://eu/ns/isthmus-system/sa/shared-proxy", CallerRole::Workload),
            ("spiffe://us/ns/isthmus-system/sa/shared-proxy", CallerRole::Foreigner),
            ("spiffe://eu/ns/isthmus-system/sa/gateway", CallerRole::Gateway),
            ("spiffe://eu/ns/isthmus-system/sa/operator", CallerRole::Administrator),
            (
                "spiffe://eu/ns/isthmus-system/sa/operator-operate",
                CallerRole::Operator,
            ),
            ("spiffe://eu/ns/isthmus-system/sa/controller", CallerRole::Controller),
            ("spiffe://eu/ns/isthmus-system/sa/operator-read", CallerRole::Reader),
            ("spiffe://eu/ns/isthmus-system/sa/registry", CallerRole::Registry),
            ("spiffe://us/ns/isthmus-system/sa/registry", CallerRole::Peer),
            ("spiffe://us/ns/isthmus-system/sa/operator", CallerRole::Foreigner),
            ("spiffe://us/ns/isthmus-system/sa/operator-read", CallerRole::Foreigner),
            ("spiffe://us/ns/isthmus-system/sa/gateway", CallerRole::Foreigner),
            ("spiffe://us/ns/shop/sa/pay", CallerRole::Foreigner),
            ("spiffe://eu/ns/isthmus-system/sa/operator2", CallerRole::Foreigner),
            ("spiffe://eu/isthmus-system/operator", CallerRole::Foreigner),
            ("spiffe://eu", CallerRole::Foreigner),
        ] {
            assert_eq!(
                CallerRole::from_identity(Some(&parse_test_id(text)), &own),
                who,
                "{text}"
            );
        }
    }

    #[test]
    fn admin_and_raft_methods_require_their_roles() {
        let own = TrustDomain::parse("eu").expect("valid");
        for rule in METHOD_PERMISSIONS {
            // Registry nodes may call the measurement methods, because they query each other.
            let is_measured = |method| rule.method.ends_with(method);
            if [
                "/TakeVisits",
                "/ListEndpointLoad",
                "/GetDrillTraffic",
                "/GetPodWatchStatus",
                "/GetRevocationGaps",
            ]
            .into_iter()
            .any(is_measured)
            {
                assert_eq!(rule.who, [CallerRole::Registry], "only nodes call it");
                continue;
            }
            if [
                "/GetTraffic",
                "/ListObjectives",
                "/TapRequests",
                "/TapPeers",
                "/GetDrillRun",
                "/WhatIf",
                "/GetServiceHealth",
            ]
            .into_iter()
            .any(is_measured)
            {
                assert!(matches!(
                    rule.who,
                    [CallerRole::Reader | CallerRole::Operator, CallerRole::Registry]
                ));
                continue;
            }
            if rule.method.contains(".admin.") {
                let is_for_operators =
                    matches!(rule.who, [least] | [least, CallerRole::Controller] if least.is_operator());
                assert!(is_for_operators, "{}", rule.method);
            }
            let for_registries = [".raft.", ".federation.", "/GetQuorum", ".RateLimits/"]
                .iter()
                .any(|it| rule.method.contains(it));
            let names_registries = rule.who.contains(&CallerRole::Registry) || rule.who.contains(&CallerRole::Peer);
            assert_eq!(for_registries, names_registries, "{}", rule.method);
        }
        let operator = parse_test_id("spiffe://eu/ns/isthmus-system/sa/operator");
        let write = "/isthmus.admin.v1.Admin/PutExport";
        assert!(authorize_method(Some(&operator), &own, write).is_ok());
        let denied =
            authorize_method(Some(&parse_test_id("spiffe://eu/ns/shop/sa/pay")), &own, write).expect_err("a workload");
        let text = denied.to_string();
        assert!(
            text.contains("spiffe://eu/ns/shop/sa/pay (workload)") && text.contains("operators"),
            "{text}"
        );
        let unknown = authorize_method(Some(&operator), &own, "/isthmus.admin.v1.Admin/Explode");
        assert!(matches!(unknown, Err(MethodAuthzError::Unknown(_))));
    }

    #[test]
    fn controller_has_operate_role_plus_peering() {
        let differs =
            |rule: &&MethodPermission| rule.allows(CallerRole::Controller) != rule.allows(CallerRole::Operator);
        let more: Vec<_> = METHOD_PERMISSIONS
            .iter()
            .filter(differs)
            .map(|rule| rule.method)
            .collect();
        assert_eq!(
            more,
            ["/isthmus.admin.v1.Admin/JoinPeer", "/isthmus.admin.v1.Admin/RemovePeer"]
        );
    }

    #[test]
    fn a_refused_operator_is_told_which_role_it_needs() {
        let own = TrustDomain::parse("eu").expect("valid");
        let reader = parse_test_id("spiffe://eu/ns/isthmus-system/sa/operator-read");
        let operator = parse_test_id("spiffe://eu/ns/isthmus-system/sa/operator-operate");
        let judge = |caller, method| {
            let method = format!("/isthmus.admin.v1.Admin/{method}");
            authorize_method(Some(caller), &own, &method)
                .map(drop)
                .map_err(|denied| denied.to_string())
        };
        assert_eq!(judge(&reader, "ListServices"), Ok(()));
        assert_eq!(judge(&operator, "ListServices"), Ok(()));
        assert_eq!(judge(&operator, "PutExport"), Ok(()));
        let text = judge(&reader, "PutExport").expect_err("it only reads");
        assert!(text.contains("--role operate"), "{text}");
        let text = judge(&operator, "CreateToken").expect_err("it gives no access");
        assert!(text.contains("--role administer"), "{text}");
    }
}
