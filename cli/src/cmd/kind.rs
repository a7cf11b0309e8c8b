//! `isthmus kind`: passes the arguments to the kind lab, which needs no source checkout.

use std::{env, path::Path};

use lab::kind::{ClusterFault, KindLab, KindOptions};

use crate::{
    args::{KindArgs, KindCommand},
    failure::CliResult,
    render::print_stdout,
};

const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// Blocks the runtime, which has no other task.
pub(super) fn run(args: KindArgs) -> CliResult {
    let here = env::current_dir()?;
    let checkout = here.ancestors().find(|dir| dir.join("tests/kind/shop.yaml").is_file());
    let lab = KindLab::open(KindOptions {
        executable: env::current_exe()?,
        image: args.image,
        software_image: args.software_image,
        // An empty environment variable counts as unset.
        node_image: args.node_image.filter(|image| !image.is_empty()),
        kind_config: args.kind_config.filter(|file| !file.is_empty()),
        checkout: checkout.map(Path::to_owned),
        // A story must clean up even if its output cannot be written.
        print: |line| drop(print_stdout(line)),
    })?;
    match args.command {
        KindCommand::Up {
            clusters,
            ha,
            set,
            chart,
            gateway_api,
        } => {
            let regions = &REGIONS[..usize::from(clusters)];
            lab.with_high_availability(ha)
                .up(regions, chart.as_deref(), set, gateway_api.as_deref())
        }
        KindCommand::Test {
            stories,
            results,
            chart,
        } => lab.with_results(results).test(&stories, chart.as_deref()),
        KindCommand::Break { how, region, from } => {
            let fault = match how.as_str() {
                "pause" => ClusterFault::Pause,
                "kill" => ClusterFault::Kill,
                _ => ClusterFault::Cut,
            };
            lab.break_region(fault, &region, from.as_deref())
        }
        KindCommand::Heal { region } => lab.heal_region(&region),
        KindCommand::Down => lab.down(),
    }
}
