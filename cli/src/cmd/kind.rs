//! `isthmus kind`: becomes the script `tests/kind/lab`, which is built in, so that the lab needs no checkout. All the work is done there.

use std::{env, os::unix::process::CommandExt, path::Path, process::Command};

use crate::{
    args::{KindArgs, KindCommand},
    failure::{Failure, Outcome},
};

const LAB: &str = include_str!("../../../tests/kind/lab");
const SHOP: &str = include_str!("../../../tests/kind/shop.yaml");
const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// Returns only when the script cannot be started.
pub(super) fn run(args: KindArgs) -> Outcome {
    let mut bash = Command::new("bash");
    // Not from a file: nothing is left to clean up, however it ends.
    bash.args(["-c", LAB, "isthmus kind"]);
    match &args.command {
        KindCommand::Up { clusters } => bash.arg("up").args(REGIONS.iter().take(usize::from(*clusters))),
        KindCommand::Test { stories } => bash.arg("test").args(stories),
        KindCommand::Break { how, region, from } => bash.args(["break", how, region]).args(from),
        KindCommand::Heal { region } => bash.args(["heal", region]),
        KindCommand::Down => bash.arg("down"),
    };
    let here = env::current_dir()?;
    let checkout = here.ancestors().find(|folder| folder.join("tests/kind/lab").is_file());
    bash.env("ISTHMUS", env::current_exe()?)
        .env("CHECKOUT", checkout.unwrap_or(Path::new("")))
        .env("SHOP", SHOP)
        .env("IMAGE", args.image)
        .env("NODE_IMAGE", args.node_image.unwrap_or_default())
        .env("KIND_CONFIG", args.kind_config.unwrap_or_default());
    Err(Failure::from(bash.exec()).while_doing("cannot run bash, which isthmus kind needs"))
}
