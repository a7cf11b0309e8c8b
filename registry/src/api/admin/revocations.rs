//! Revokes workloads, accounts and operators, with guards against mistyped names and lockouts.

use std::collections::BTreeSet;

use mesh::{
    identity::{RevocationId, RevocationKind, SpiffeId, SystemRole, system},
    model::{Namespace, Revision, Timestamp, WorkloadId},
};
use proto::admin::v1::{self as pb, admin_client::AdminClient};

use super::{AdminHandler, catalogue::find_workload};
use crate::{
    api::fields::invalid_field,
    error::check_parsed_field,
    identity::authority::OPERATOR_LIFETIME,
    node::{cluster_rpc::NodeClients, context::ApiResult},
    operations::{
        lookup::not_found_error,
        monitor::revocation_gaps::{self, GapCause},
    },
    store::{
        catalog::{
            CatalogCommand, CatalogState, CommandRejection, REVOCATION_LEVEL, RevocationChange, RevocationRecord,
            SHARED_ADMIN_LEVEL, TokenGrant, TokenRecord, WorkloadAccount, WorkloadLease,
            shared_admin::{SHARED_ADMIN, is_shared_admin, is_shared_admin_name},
        },
        raft::propose::ProposeError,
    },
};

const REASON_BYTES_MAX: usize = 256;

impl AdminHandler {
    pub(crate) async fn revoke(&self, request: pb::RevokeRequest) -> ApiResult<pb::RevocationReply> {
        let before = self.latest_state().await?;
        let id = self.parse_revocation_id(&request.kind, &request.name)?;
        if request.reason.len() > REASON_BYTES_MAX || request.reason.contains(char::is_control) {
            return Err(invalid_field(
                "reason",
                format!("must be one line of at most {REASON_BYTES_MAX} bytes"),
            ));
        }
        if id.is_lapse_notice() {
            return Err(invalid_field(
                "name",
                "has a form that the registry reserves; revoke its account instead",
            ));
        }
        let needs = if is_shared_admin(&id) {
            SHARED_ADMIN_LEVEL
        } else {
            REVOCATION_LEVEL
        };
        let level = before.level();
        if level < needs {
            return Err(ProposeError::Level { needs, level }.into());
        }
        self.check_certificates_can_match(&before, &id)?;
        self.check_pod_has_sidecar(&id, &request.name).await?;
        self.check_guards(&before, &id, &request)?;
        let change = RevocationChange::Revoke {
            id: id.clone(),
            by: self.operator.to_string(),
            reason: request.reason,
            keep_added: request.keep_added,
        };
        self.commit(change.into()).await?;

        let state = self.latest_state().await?;
        let mut reply = pb::RevocationReply::default();
        for other in std::iter::once(&id).chain(&state.operators_added_by(&id, self.context.now())) {
            match state.revocation(other) {
                Some(record) => reply.revocations.push(self.build_revocation_row(other, record)),
                None => reply
                    .notes
                    .push(format!("{}, added through {}, stays valid", other.subject(), id.name())),
            }
        }
        reply.notes.extend(self.describe_remaining_access(&before, &id));
        let is_shortened = id.kind() == RevocationKind::Account && id.name() != request.name;
        if is_shortened || find_lease(&before, &id).is_some_and(|lease| !lease.service_account.is_label()) {
            reply.notes.push(RevocationId::LONG_ACCOUNT_NOTE.to_owned());
        }
        Ok(reply)
    }

    pub(crate) async fn undo_revocation(&self, request: pb::UndoRevocationRequest) -> ApiResult<pb::RevocationReply> {
        let id = self.parse_revocation_id(&request.kind, &request.name)?;
        // With two valid names, the next revocation would miss one.
        if is_shared_admin(&id) {
            let text = "a revocation of shared credentials cannot be undone; copy <data_dir>/operator again";
            return Err(CommandRejection::Conflict(text.to_owned()).into());
        }
        let state = self.latest_state().await?;
        let Some(record) = state.revocation(&id) else {
            let own = state
                .revocations()
                .filter(|(it, _)| it.belongs_to(&self.context.trust_domain) && it.kind() == id.kind());
            let hint = "`isthmus revoke list` shows them, and only the region that made one can undo it; \
                        if a restore lost it, revoke it again first";
            return Err(not_found_error(
                "revocation of",
                id.name(),
                own.map(|(it, _)| it.name().to_owned()),
                hint,
            ));
        };
        let row = self.build_revocation_row(&id, record);
        self.commit(RevocationChange::Undo(id).into()).await?;
        let note = match Timestamp(row.certificates_expire_at_ms) > self.context.now() {
            true => "its unexpired certificates are valid again, including stolen copies",
            false => "its certificates have expired; outside Kubernetes it needs a new token or new credentials",
        };
        Ok(pb::RevocationReply {
            revocations: vec![row],
            notes: vec![note.to_owned()],
        })
    }

    pub(crate) async fn list_revocations(&self, options: pb::ReadOptions) -> ApiResult<pb::RevocationList> {
        let reading = self.read_catalog(Some(options)).await?;
        let Revision(revision) = revocation_gaps::newest_revision(&reading.state);
        let call = |mut admin: AdminClient<_>| async move {
            admin.get_revocation_gaps(pb::RevocationGapsRequest { revision }).await
        };
        let find_leader = || Some(self.context.replica.nodes().iter().find(|it| it.leader)?.id);
        let (leader, mut nodes) = (find_leader(), NodeClients::default());
        let others = nodes.query_all(&self.context, call).await;
        let mut gaps = revocation_gaps::list_gaps(&self.context, Revision(revision));
        gaps.extend(others.into_iter().flat_map(|list| list.gaps));
        // Only the leader reports on peers, so none may have done so during an election.
        self.read_catalog(Some(options)).await?;
        if revision > 0 && (leader.is_none() || leader != find_leader()) {
            gaps.push(GapCause::Pending.at("the leader".to_owned()));
        }
        for address in nodes.unresponsive.iter().filter(|_| revision > 0) {
            gaps.push(GapCause::NodeUnreachable.at(format!("node {address}")));
        }
        let rows = reading
            .state
            .revocations()
            .map(|(id, record)| self.build_revocation_row(id, record));
        Ok(pb::RevocationList {
            revocations: rows.collect(),
            gaps,
            position: Some(reading.position),
        })
    }

    pub(crate) async fn get_revocation_gaps(
        &self,
        request: pb::RevocationGapsRequest,
    ) -> ApiResult<pb::RevocationGapList> {
        let gaps = revocation_gaps::list_gaps(&self.context, Revision(request.revision));
        Ok(pb::RevocationGapList { gaps })
    }

    /// Records that the caller has issued a certificate for operator `name`.
    pub(super) async fn record_operator(&self, name: &str, expires_at: Timestamp) -> ApiResult<()> {
        if self.context.replica.state().level() >= REVOCATION_LEVEL {
            let id = self.parse_revocation_id(RevocationKind::Operator.as_str(), name)?;
            // An operator from a login has no creator.
            let by = self.caller_revocation_id().filter(|by| *by != id);
            self.commit(RevocationChange::RecordOperator { id, by, expires_at }.into())
                .await?;
        }
        Ok(())
    }

    /// The command that stores a token, so that it is deleted if the caller is revoked.
    pub(super) fn build_put_token(&self, record: TokenRecord) -> CatalogCommand {
        let (digest, put) = (record.digest, CatalogCommand::PutToken(record));
        match self.caller_revocation_id() {
            Some(by) if self.context.replica.state().level() >= REVOCATION_LEVEL => {
                CatalogCommand::Together(vec![RevocationChange::RecordToken { digest, by }.into(), put])
            }
            _ => put,
        }
    }

    /// The revocation that would cover the caller, who is an administrator.
    fn caller_revocation_id(&self) -> Option<RevocationId> {
        let is_named = self.personal_expiry.is_some() || is_shared_admin_name(&self.operator);
        let name = if is_named {
            &*self.operator
        } else {
            system::UNNAMED_ADMIN
        };
        RevocationId::new(&self.context.trust_domain, RevocationKind::Operator, name).ok()
    }

    fn parse_revocation_id(&self, kind: &str, name: &str) -> ApiResult<RevocationId> {
        let kind = check_parsed_field("kind", RevocationKind::parse(kind))?;
        let name = match (kind, name.split_once('/')) {
            (RevocationKind::Workload, Some((namespace, pod))) if self.context.pods.is_some() => {
                let namespace = check_parsed_field("name", Namespace::parse(namespace))?;
                WorkloadId::for_pod(&self.context.config.node.cluster, &namespace, pod).to_string()
            }
            (RevocationKind::Workload, None) => {
                find_workload(&self.context.replica.state(), name).map_or_else(|_| name.to_owned(), |id| id.to_string())
            }
            (RevocationKind::Operator, _) if name == SHARED_ADMIN => self
                .context
                .replica
                .state()
                .shared_admin_name(&self.context.trust_domain),
            _ => name.to_owned(),
        };
        check_parsed_field("name", RevocationId::new(&self.context.trust_domain, kind, &name))
    }

    /// Whether a service account of the system namespace is shared by operators.
    fn is_operator_account(&self, account: &str) -> bool {
        let id = SpiffeId::parse(&format!(
            "{}/ns/{}/sa/{account}",
            self.context.trust_domain.id(),
            system::NAMESPACE
        ));
        id.is_ok_and(|id| system::parse_system_role(&id).is_some_and(SystemRole::is_operator))
    }

    /// Rejects the names under which logs and Kubernetes show unnamed operators and gateways. No certificate carries them.
    fn check_certificates_can_match(&self, state: &CatalogState, id: &RevocationId) -> ApiResult<()> {
        if id.kind() == RevocationKind::Workload
            && find_lease(state, id).is_none()
            && state.gateway_leases().any(|(gateway, _)| gateway.as_str() == id.name())
        {
            let problem = "is a gateway, whose certificate has no ID; see docs/guides/revocation.md";
            return Err(invalid_field("name", format!("{:?} {problem}", id.name())));
        }
        let is_unnamed = id.kind() == RevocationKind::Operator
            && (id.name() == system::VIEWER || self.is_operator_account(id.name()))
            && state.recorded_operators().all(|known| known != id);
        if is_unnamed || system_account(id) == Some(system::VIEWER) {
            let problem = "stands for credentials from Kubernetes or a node, which name no operator; revoke operator \
                           shared-admin, or account isthmus-system/operator-read or isthmus-system/operator-operate";
            return Err(invalid_field("name", format!("{:?} {problem}", id.name())));
        }
        Ok(())
    }

    /// The ID that NAMESPACE/POD stands for is in no certificate of a pod behind the shared proxy.
    async fn check_pod_has_sidecar(&self, id: &RevocationId, name: &str) -> ApiResult<()> {
        let (RevocationKind::Workload, Some((namespace, pod)), Some(pods)) =
            (id.kind(), name.split_once('/'), &self.context.pods)
        else {
            return Ok(());
        };
        let namespace = check_parsed_field("name", Namespace::parse(namespace))?;
        let Ok(holder) = pods.bare(&namespace, pod).await else {
            return Ok(());
        };
        let command = format!("isthmus revoke account {namespace}/{}", holder.service_account);
        Err(invalid_field(
            "name",
            format!("pod {name} has no sidecar, and so no fixed workload ID; use `{command}`"),
        ))
    }

    /// Even `--force` cannot revoke the caller: the call would be cut before its audit line and its confirmation.
    fn check_guards(&self, state: &CatalogState, id: &RevocationId, request: &pb::RevokeRequest) -> ApiResult<()> {
        let refuse = |problem: &str| -> ApiResult<()> {
            Err(CommandRejection::Conflict(format!("{} {problem}", id.subject())).into())
        };
        if let Some(caller) = self.caller_revocation_id() {
            if caller == *id {
                return refuse("is you; use other credentials, from `isthmus operators add NAME --role administer`");
            }
            if !request.keep_added && state.operators_added_by(id, self.context.now()).contains(&caller) {
                return refuse("added you, so you would be revoked too; use other credentials, or --keep-added");
            }
        }
        if request.force {
            return Ok(());
        }
        if system_account(id).is_some() {
            return refuse(
                "is a system account, which all gateways, controllers or operators of a role share; use --force",
            );
        }
        if find_lease(state, id).is_some_and(|lease| state.is_legacy_workload(&lease.id, &lease.identity)) {
            return refuse("dates from 0.1.0, whose certificates name no workload; revoke its account, or use --force");
        }
        let known = list_known_names(state, id.kind());
        if known.contains(id.name()) || state.revocation(id).is_some() {
            return Ok(());
        }
        Err(not_found_error(
            id.kind().as_str(),
            &request.name,
            known.into_iter(),
            "nothing was revoked",
        ))
    }

    /// What the holder of the revoked credentials may still have. `state` precedes the revocation.
    fn describe_remaining_access(&self, state: &CatalogState, id: &RevocationId) -> Option<String> {
        if is_shared_admin(id) && state.revocation(id).is_none() {
            return Some(format!(
                "all unused tokens are deleted, and <data_dir>/operator is renewed within seconds; with those \
                 credentials, `isthmus revoke {}` also revokes the added operators; snapshots and tokens that were \
                 already used stay valid, see docs/guides/stolen-credentials.md",
                id.subject()
            ));
        }
        if id.kind() == RevocationKind::Operator {
            let note =
                "check the audit log: an administrator's snapshots, and tokens that were already used, stay valid";
            return Some(note.to_owned());
        }
        let Some(lease) = find_lease(state, id) else {
            let is_unknown = state.revocation(id).is_none() && !list_known_names(state, id.kind()).contains(id.name());
            return is_unknown
                .then(|| "the name matches no registered workload; check that it is the right one".to_owned());
        };
        let account = WorkloadAccount::from_lease(lease).to_string();
        let source = if list_token_accounts(state).any(|granted| granted == account) {
            "a join token that is still valid"
        } else {
            self.context
                .pods
                .as_ref()
                .map(|_| "a new pod, or one behind the shared proxy,")?
        };
        Some(format!(
            "{source} can get a certificate for {account} under another ID; `isthmus revoke account {account}` stops that"
        ))
    }

    fn build_revocation_row(&self, id: &RevocationId, record: &RevocationRecord) -> pb::Revocation {
        let is_shared_by_operators = system_account(id).is_some_and(|account| self.is_operator_account(account));
        let lifetime = match id.kind() == RevocationKind::Operator || is_shared_by_operators {
            true => OPERATOR_LIFETIME,
            false => self.context.configured_certificate_lifetime(),
        };
        pb::Revocation {
            trust_domain: id.trust_domain().to_owned(),
            kind: id.kind().to_string(),
            name: id.name().to_owned(),
            revoked_at_ms: record.at.0,
            revoked_by: record.by.clone(),
            reason: record.reason.clone(),
            certificates_expire_at_ms: record.imported_from.map_or(record.at.plus(lifetime).0, |_| 0),
        }
    }
}

/// The service account, if `id` is an account of the system namespace.
fn system_account(id: &RevocationId) -> Option<&str> {
    id.name().strip_prefix(system::NAMESPACE)?.strip_prefix('/')
}

fn find_lease<'a>(state: &'a CatalogState, id: &RevocationId) -> Option<&'a WorkloadLease> {
    let workload = WorkloadId::parse(id.name())
        .ok()
        .filter(|_| id.kind() == RevocationKind::Workload)?;
    Some(&*state.workload(&workload)?.lease)
}

fn list_known_names(state: &CatalogState, kind: RevocationKind) -> BTreeSet<String> {
    match kind {
        RevocationKind::Workload => state.workloads().map(|(id, _)| id.to_string()).collect(),
        RevocationKind::Operator => {
            let shared = state.trust_domain().map(|domain| state.shared_admin_name(domain));
            state
                .recorded_operators()
                .map(|id| id.name().to_owned())
                .chain(shared)
                .collect()
        }
        RevocationKind::Account => {
            let running = state
                .workloads()
                .map(|(_, it)| WorkloadAccount::from_lease(&it.lease).to_string());
            let granted = state.account_grants().map(|(account, _)| account.to_string());
            let names = running.chain(granted).chain(list_token_accounts(state));
            let ids = names.filter_map(|name| RevocationId::new(state.trust_domain()?, kind, &name).ok());
            ids.map(|id| id.name().to_owned()).collect()
        }
    }
}

fn list_token_accounts(state: &CatalogState) -> impl Iterator<Item = String> {
    let unused = state.tokens().filter(|token| token.uses > 0);
    unused.filter_map(|token| match &token.grant {
        TokenGrant::Workload {
            namespace,
            service_account,
        } => Some(format!("{namespace}/{service_account}")),
        TokenGrant::Peer { .. } | TokenGrant::Node => None,
    })
}

/// For the audit log: the subject of an operator's change, and its value in `state`.
pub(super) fn describe_revocation(state: &CatalogState, change: &RevocationChange) -> Option<(String, Option<String>)> {
    let (RevocationChange::Revoke { id, .. } | RevocationChange::Undo(id)) = change else {
        return None;
    };
    let value = state.revocation(id).map(|record| {
        let mut text = "revoked".to_owned();
        for added in state
            .operators_added_by(id, record.at)
            .iter()
            .filter(|it| state.revocation(it).is_some())
        {
            text += &format!(", with {}", added.name());
        }
        if record.reason.is_empty() {
            text
        } else {
            format!("{text}: {}", record.reason)
        }
    });
    Some((format!("revocation of {}", id.subject()), value))
}
