//! Drills that the leader runs, and evacuations that hold until they are undone. All state lives in the catalog, so any
//! node accepts a drill and a new leader continues it. `decide` computes the next action, `commands` turns it into one
//! atomic command, and `worker` commits it. `drill_monitor` measures and judges.

mod admit;
mod commands;
mod control;
mod decide;
mod evacuation;
mod list;
mod report;
mod runner;
mod schedule;
#[cfg(test)]
mod tests;
mod validate;
mod worker;

pub(crate) use admit::check_drill;
pub(crate) use commands::build_override;
pub(crate) use control::{
    end_run, fetch_run, generate_drill_id, list_runs, record_command_result, renew_run, start_run,
};
pub(crate) use evacuation::{order_evacuation, undo_evacuation};
pub(crate) use list::{EVACUATION_KIND, describe_own_override, list_active_drills};
pub(crate) use runner::{run_unfinished_drills, run_upkeep};
pub(crate) use validate::find_unknown_target;
