//! `isthmus evacuate`: moves a region's traffic away in a real outage, until it is undone.

use proto::admin::v1::EvacuateRequest;

use super::{CommandContext, drill};
use crate::{args::EvacuateArgs, failure::CliResult};

pub(super) async fn run(context: &CommandContext, args: EvacuateArgs) -> CliResult {
    let request = EvacuateRequest {
        region: args.region.unwrap_or_default(),
        reason: args.reason,
        force: args.force,
        undo: args.undo,
    };
    let client = context.connect_client().await?;
    let region = request.region.clone();
    let call = client.call(|mut admin| async move { drill::none_if_unimplemented(admin.evacuate(request).await) });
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
    })
}
