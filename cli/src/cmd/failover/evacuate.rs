//! `isthmus evacuate`: moves a region's traffic away in a real outage, until it is undone.

use proto::admin::v1::EvacuateRequest;

use super::{drill, what_if};
use crate::{
    args::EvacuateArgs,
    cmd::CommandContext,
    connect::{RegistryAdminClient, none_if_unimplemented},
    failure::CliResult,
    render::{abbreviate, print_stderr},
};

/// Maximum services in the warnings.
const WARNINGS_MAX: usize = 20;

pub(crate) async fn run(context: &CommandContext, args: EvacuateArgs) -> CliResult {
    let request = EvacuateRequest {
        region: args.region.unwrap_or_default(),
        reason: args.reason,
        force: args.force,
        undo: args.undo,
    };
    let client = context.connect_client().await?;
    let region = request.region.clone();
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.evacuate(request).await) });
    let evacuation = call.await?.ok_or_else(|| {
        let error = drill::build_outdated_registry_error("hold an evacuation");
        match args.undo {
            true => error,
            false => error.with_hint(format!(
                "keep `isthmus drill evacuate --region {region} --no-guards --for 24h` running"
            )),
        }
    })?;
    context.print_output(&evacuation, |evacuation| {
        let region = &evacuation.region;
        match args.undo {
            true => format!("the evacuation of {region} ended; traffic returns"),
            false => format!(
                "{region} is evacuated until undone\n  next: `isthmus top --regions` shows where the traffic goes; \
                 `isthmus evacuate --undo {region}` returns it"
            ),
        }
    })?;
    if !args.undo {
        warn_of_problems(&client, &evacuation.region).await;
    }
    Ok(())
}

/// Prints the predicted problems. This follows the evacuation, so that a silent peer does not delay it.
async fn warn_of_problems(client: &RegistryAdminClient, region: &str) {
    let prediction = match what_if::predict_region(client, region, 100).await {
        Ok(prediction) => prediction,
        Err(error) => return print_stderr(&format!("warning: cannot predict where the traffic goes: {error}")),
    };
    let services = prediction.services.iter().filter(|it| !it.problems.is_empty());
    let lines = services.map(|it| format!("{}: {}", it.service, what_if::describe_problems(it)));
    let rest = |more| format!("{more} more; `isthmus what-if --region {region} evacuated` lists all");
    for line in abbreviate(lines, WARNINGS_MAX, rest) {
        print_stderr(&format!("warning: {line}"));
    }
}
