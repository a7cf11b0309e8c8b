//! `isthmus token`: creates the join token that a workload or gateway exchanges for its first certificate.

use proto::admin::v1::CreateTokenRequest;

use crate::{args::TokenArgs, cmd::CommandContext, connect::rpc, failure::CliResult};

pub(crate) async fn run(context: &CommandContext, args: TokenArgs) -> CliResult {
    let request = CreateTokenRequest {
        namespace: args.namespace,
        service_account: args.service_account,
        ttl_seconds: args.ttl.as_secs().max(1),
        uses: args.uses,
    };
    let client = context.connect_client().await?;
    let token = rpc!(client.create_token(request)).await?;
    // Print only the token, so that `$(isthmus token …)` works.
    context.print_output(&token, |token| token.token.clone())
}
