//! `isthmus accounts`: which services an account's workloads may serve. By default, only the service named after the
//! account.

use proto::admin::v1::{AccountChanged, AccountList, RemoveAccountRequest, SetAccountRequest};

use crate::{args::AccountsCommand, cmd::CommandContext, connect::rpc, failure::CliResult, render::TextTable};

pub(crate) async fn run(context: &CommandContext, command: Option<AccountsCommand>) -> CliResult {
    let client = context.connect_client().await?;
    let changed = match command {
        None => {
            let read = client.read_options().unwrap_or_default();
            let accounts = rpc!(client.list_accounts(read)).await?;
            return context.print_output(&accounts, render_account_list);
        }
        Some(AccountsCommand::Set {
            account,
            serves,
            weight_max,
        }) => {
            let request = SetAccountRequest {
                account,
                serves,
                weight_max: weight_max.unwrap_or_default(),
            };
            rpc!(client.set_account(request)).await?
        }
        Some(AccountsCommand::Remove { account }) => {
            rpc!(client.remove_account(RemoveAccountRequest { account })).await?
        }
    };
    context.print_output(&changed, render_account_change)
}

fn render_account_list(list: &AccountList) -> String {
    let mut table = TextTable::new("ACCOUNT | MAY SERVE | MAX WEIGHT | WORKLOADS");
    for row in &list.accounts {
        table.add_row(&[&row.account, &row.serves.join(","), &row.weight_max, &row.workloads]);
    }
    table.render_or("no accounts yet; by default a workload may serve the service that has its account's name")
}

/// Describes the account's new permissions and the workloads that were disconnected.
fn render_account_change(changed: &AccountChanged) -> String {
    let account = changed.account.clone().unwrap_or_default();
    let (name, serves, weight) = (account.account, account.serves.join(", "), account.weight_max);
    let mut text = format!("{name} may serve {serves}, with a weight of up to {weight}");
    if !changed.disconnected.is_empty() {
        text += "\ndisconnected for exceeding these permissions:  ";
        text += &changed.disconnected.join(", ");
    }
    text
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::Account;

    use super::*;

    #[test]
    fn output_lists_disconnected_workloads() {
        let account = Account {
            account: "shop/blog".into(),
            serves: vec!["blog.shop".into(), "pay.shop".into()],
            weight_max: 100,
            workloads: 1,
        };
        let changed = AccountChanged {
            position: None,
            account: Some(account),
            disconnected: vec!["blog-1".into()],
        };
        assert_eq!(
            render_account_change(&changed),
            "shop/blog may serve blog.shop, pay.shop, with a weight of up to 100\n\
             disconnected for exceeding these permissions:  blog-1"
        );
    }
}
