//! Account permissions: which services an account's workloads may register, and with what weight.

use std::collections::{BTreeMap, BTreeSet};

use mesh::model::ServiceName;
use proto::admin::v1 as pb;

use super::{AdminHandler, lookup};
use crate::{
    api::fields::{invalid_field, parse_set, to_strings},
    error::check_parsed_field,
    node::context::ApiResult,
    store::catalog::{AccountGrant, CatalogCommand, CatalogState, WEIGHT_MAX_DEFAULT, WorkloadAccount},
};

/// The largest weight that a workload can declare.
const WEIGHT_MAX: u32 = 1000;

impl AdminHandler {
    /// Lists the service accounts that have granted permissions or registered workloads.
    pub(crate) async fn list_accounts(&self, options: pb::ReadOptions) -> ApiResult<pb::AccountList> {
        let reading = self.read_catalog(Some(options)).await?;
        let state = &reading.state;
        let granted = state.account_grants().map(|(account, _)| (account.clone(), 0));
        let mut accounts: BTreeMap<WorkloadAccount, u32> = granted.collect();
        for (_, hold) in state.workloads() {
            *accounts.entry(WorkloadAccount::from_lease(&hold.lease)).or_default() += 1;
        }
        let accounts = accounts
            .iter()
            .map(|(account, workloads)| build_account_row(state, account, *workloads));
        Ok(pb::AccountList {
            accounts: accounts.collect(),
            position: Some(reading.position),
        })
    }

    pub(crate) async fn set_account(&self, request: pb::SetAccountRequest) -> ApiResult<pb::AccountChanged> {
        let account: WorkloadAccount = check_parsed_field("account", request.account.parse())?;
        let mut services: BTreeSet<ServiceName> = parse_set("serves", &request.serves)?;
        if request.weight_max > WEIGHT_MAX {
            let reason = format!("{} exceeds {WEIGHT_MAX}", request.weight_max);
            return Err(invalid_field("weight_max", reason));
        }
        let before = self.latest_state().await?.account_grant(&account);
        if services.is_empty() {
            services.clone_from(&before.services);
        }
        services.remove(&account.own_service());
        let weight_max = match request.weight_max {
            0 => before.weight_max,
            weight => weight,
        };
        self.change_account(account, services, weight_max).await
    }

    pub(crate) async fn remove_account(&self, request: pb::RemoveAccountRequest) -> ApiResult<pb::AccountChanged> {
        let account: WorkloadAccount = check_parsed_field("account", request.account.parse())?;
        let state = self.latest_state().await?;
        if state.account_grants().all(|(known, _)| *known != account) {
            let accounts = state.account_grants().map(|(account, _)| account.to_string());
            let hint = "isthmus accounts lists them";
            return Err(lookup::not_found_error("account", account, accounts, hint));
        }
        self.change_account(account, BTreeSet::new(), WEIGHT_MAX_DEFAULT).await
    }

    async fn change_account(
        &self,
        account: WorkloadAccount,
        services: BTreeSet<ServiceName>,
        weight_max: u32,
    ) -> ApiResult<pb::AccountChanged> {
        let state = self.latest_state().await?;
        let allowance = AccountGrant {
            services: services.clone(),
            weight_max,
            ..AccountGrant::default()
        };
        let disconnected = to_strings(state.workloads_exceeding_grant(&account, &allowance));
        let command = CatalogCommand::SetAccount {
            account: account.clone(),
            services,
            weight_max,
        };
        let position = self.commit(command).await?.position;
        let state = self.latest_state().await?;
        let workloads = u32::try_from(state.account_workloads(&account).count()).unwrap_or(u32::MAX);
        Ok(pb::AccountChanged {
            position,
            account: Some(build_account_row(&state, &account, workloads)),
            disconnected,
        })
    }
}

fn build_account_row(state: &CatalogState, account: &WorkloadAccount, workloads: u32) -> pb::Account {
    pb::Account {
        account: account.to_string(),
        serves: to_strings(state.allowed_services(account)),
        weight_max: state.account_grant(account).weight_max,
        workloads,
    }
}
