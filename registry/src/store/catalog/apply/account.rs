//! Enforces account permissions when a workload attaches and when an operator revokes a grant. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh::model::ServiceName;

use super::{BatchTransaction, CommandResult, conflict_error};
use crate::store::catalog::{
    AccountGrant, CommandRejection, CommandReply, LeaseHolderId, WEIGHT_MAX_DEFAULT, WorkloadAccount, WorkloadLease,
    cutoff::CredentialCutoff,
};

impl BatchTransaction<'_> {
    pub(super) fn set_account(
        &mut self,
        account: &WorkloadAccount,
        services: &BTreeSet<ServiceName>,
        weight_max: u32,
    ) -> CommandResult {
        self.own_region()?;
        let mut names = services.iter();
        if let Some(foreign) = names.find(|name| *name.namespace() != account.namespace) {
            let namespace = &account.namespace;
            let text = format!("service {foreign} is outside namespace {namespace} of account {account}");
            return Err(conflict_error(text));
        }
        let allowance = AccountGrant {
            services: services.clone(),
            weight_max,
            unnamed: self.state.account_grant(account).unnamed.clone(),
        };
        let too_much = self.state.workloads_exceeding_grant(account, &allowance);
        self.put_account(account, allowance);
        if !self.state.own_history().predecessors.is_empty() {
            self.set_cutoff(CredentialCutoff::GrantSet(account), Some(self.at));
        }
        for id in too_much {
            // The workload's proxy will reattach and get an error that names what is no longer allowed.
            self.remove_lease(&LeaseHolderId::Workload(id))?;
        }
        Ok(CommandReply::Done)
    }

    /// After a selector change, removes the service from workloads that are no longer selected. The rest of each lease
    /// stays, so that a proxy that learns of the change a moment later causes no outage.
    pub(super) fn remove_unselected_endpoints(&mut self, service: &ServiceName) -> Result<(), CommandRejection> {
        let region = self.own_region()?;
        let is_unselected = |lease: &WorkloadLease| {
            let granted = || self.state.account_grant(&WorkloadAccount::from_lease(lease));
            lease.services.iter().any(|one| one.name == *service)
                && self.state.ungranted_services(lease, &granted()).contains(&service)
        };
        let records = self
            .state
            .workloads
            .values()
            .filter(|record| is_unselected(&record.lease));
        for record in records.cloned().collect::<Vec<_>>() {
            let mut lease = WorkloadLease::clone(&record.lease);
            for removed in lease.services.extract_if(.., |one| one.name == *service) {
                self.withdraw_endpoint(&region, &removed);
            }
            self.put_workload(record.epoch, Arc::new(lease), record.unverified);
        }
        Ok(())
    }

    /// Rejects a workload whose services or weight exceed its account's grant.
    pub(super) fn check_account_grant(&self, lease: &WorkloadLease) -> Result<(), CommandRejection> {
        if !self.state.enforces_accounts() {
            return Ok(());
        }
        let account = WorkloadAccount::from_lease(lease);
        let granted = self.state.account_grant(&account);
        let missing = self.state.ungranted_services(lease, &granted);
        if missing.is_empty() && lease.weight <= granted.weight_max {
            return Ok(());
        }
        let what = match missing.as_slice() {
            [] => format!("with weight {}; the maximum is {}", lease.weight, granted.weight_max),
            services => services.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        };
        let (caller, command) = (&lease.identity, format_grant_command(&account, &granted, lease));
        let text = format!("{caller} may not serve {what}; allow it with: {command}");
        Err(conflict_error(text))
    }

    /// Migration for enabling accounts: grants each account what its workloads currently serve.
    pub(super) fn grant_existing_services(&mut self) {
        let mut accounts: BTreeMap<WorkloadAccount, AccountGrant> = BTreeMap::new();
        for hold in self.state.workloads.values() {
            let grant = accounts.entry(WorkloadAccount::from_lease(&hold.lease)).or_default();
            grant_declared_services(grant, &hold.lease);
        }
        for (account, allowance) in accounts {
            self.put_account(&account, allowance);
        }
    }

    /// Like [`Self::grant_existing_services`], for a workload that was stopped during the migration.
    pub(super) fn grant_legacy_workload(&mut self, lease: &WorkloadLease) -> CommandReply {
        let account = WorkloadAccount::from_lease(lease);
        let mut allowance = AccountGrant::clone(&self.state.account_grant(&account));
        grant_declared_services(&mut allowance, lease);
        self.put_account(&account, allowance);
        CommandReply::Done
    }
}

/// Grants what a workload declares, and lets it attach with a certificate that names no workload.
fn grant_declared_services(allowance: &mut AccountGrant, lease: &WorkloadLease) {
    let missing: Vec<_> = allowance.uncovered_services(lease).cloned().collect();
    allowance.services.extend(missing);
    allowance.weight_max = allowance.weight_max.max(lease.weight);
    allowance.unnamed.insert(lease.id.clone());
}

/// The CLI command that extends the account's grant to cover `lease`.
fn format_grant_command(account: &WorkloadAccount, granted: &AccountGrant, lease: &WorkloadLease) -> String {
    let mut services: BTreeSet<_> = granted.services.iter().collect();
    services.extend(granted.uncovered_services(lease));
    let services: Vec<_> = services.into_iter().map(ToString::to_string).collect();
    let mut text = format!("isthmus accounts set {account}");
    if !services.is_empty() {
        text += &format!(" --serves {}", services.join(","));
    }
    let weight_max = granted.weight_max.max(lease.weight);
    if weight_max != WEIGHT_MAX_DEFAULT {
        text += &format!(" --weight-max {weight_max}");
    }
    text
}
