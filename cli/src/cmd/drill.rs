//! `isthmus drill`: a failover drill, which shifts traffic away from a region on purpose. The shift lasts only while
//! this command renews its lease, so traffic returns however the command exits.

mod catalog;
pub(crate) mod guards;
pub(crate) mod report;
pub(crate) mod survey;

use std::{io::IsTerminal, time::Duration};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mesh::{
    route,
    runtime::{Shutdown, clock},
};
use proto::admin::v1::{
    Drill, DrillList, EndDrillRequest, ReadOptions, RenewDrillRequest, ServiceRow, StartDrillRequest,
};
use tokio::time::Instant;

use self::{
    guards::SloGuardMonitor,
    report::{DrillFailureCause, DrillOutcome, DrillReport, DrillTraffic},
    survey::{FailoverPrediction, find_services_without_failover},
};
use super::{
    CommandContext, services,
    top::{
        format_missing_nodes,
        gather::{build_per_callee_query, fetch_traffic},
    },
};
use crate::{
    args::{DrillCommand, EvacuateArgs},
    connect::{RegistryAdminClient, rpc},
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    render::{TextTable, format_duration, format_millis, print_stderr, saturating_millis},
};

/// Interval between progress lines when standard error is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(5);

pub(super) async fn run(context: &CommandContext, command: DrillCommand) -> CliResult {
    match command {
        DrillCommand::Evacuate(args) => evacuate_region(context, args).await,
        DrillCommand::List => context.print_output(
            &fetch_drills(&context.connect_client().await?).await?,
            render_drill_list,
        ),
        DrillCommand::End { id } => {
            end_drill(&context.connect_client().await?, id.clone()).await?;
            let text = format!("drill {id} ended; traffic returns");
            context.print_output(&DrillReport::interrupted(&id), |_| text)
        }
    }
}

pub(crate) async fn fetch_drills(client: &RegistryAdminClient) -> CliResult<DrillList> {
    let read = client.read_options().unwrap_or_default();
    rpc!(client.list_drills(read)).await
}

fn render_drill_list(list: &DrillList) -> String {
    build_drill_table(list).render_or("no drills running")
}

pub(crate) fn build_drill_table(list: &DrillList) -> TextTable {
    let now = clock::wall().0;
    let mut table = TextTable::new("DRILL | REGION | PERCENT | ENDS IN | REASON");
    for drill in &list.drills {
        let mut left = format_millis(u64::try_from(drill.ends_at_ms - now).unwrap_or(0));
        // For a failover drill run from another region, only the end of the current lease is known, so the remaining
        // time is a lower bound.
        if drill.lease_ms == 0 {
            left.insert_str(0, "more than ");
        }
        table.add_row(&[&drill.id, &drill.region, &drill.percent, &left, &drill.reason]);
    }
    table
}

/// Predicts which services could not move `percent` of their traffic out of `region`, as far as the queried region
/// knows.
pub(crate) async fn predict_failover(
    client: &RegistryAdminClient,
    region: &str,
    percent: u8,
) -> CliResult<FailoverPrediction> {
    let listed = services::fetch_services(client, Some(ReadOptions { local: true }), String::new());
    let minute = fetch_traffic(client, build_per_callee_query(Duration::from_secs(60)));
    let (listed, minute) = tokio::try_join!(listed, minute)?;
    let own = listed.position.unwrap_or_default().region;
    let is_known = |row: &ServiceRow| row.places.iter().any(|place| place.region == region);
    if region != own && !listed.services.iter().any(is_known) {
        let text = format!("{own} knows no services of region {region}");
        return Err(CliError::not_found(text)
            .with_hint("check the name with `isthmus peer list`, or run the command in that region"));
    }
    let load = minute.by_service();
    let (view, unreachable) = Box::pin(catalog::fetch_routing_view(client, &own, &listed.services)).await?;
    let predictions =
        route::predict_evacuation(&view, &region.parse().or_fail()?, percent, &unreachable, clock::wall());
    Ok(FailoverPrediction {
        exported_only: region != own,
        stuck: find_services_without_failover(&listed.services, &load, &predictions),
        room: survey::build_capacity_table(&listed.services, &load, region),
        unanswered: minute.unanswered,
    })
}

async fn evacuate_region(context: &CommandContext, args: EvacuateArgs) -> CliResult {
    let region = &args.region;
    if args.dry_run {
        let percent = u8::try_from(args.percent).unwrap_or(100);
        let survey = predict_failover(&context.connect_client().await?, region, percent).await?;
        let none = format!("the other regions can take over all services of {region}");
        let mut text = survey::build_failover_problem_table(&survey.stuck).render_or(&none)
            + &format_missing_nodes(&survey.unanswered);
        if survey.exported_only {
            text += &format!("\n! only services that {region} exports are known here; run this in {region} to see all");
        }
        return context.print_output(&survey, |_| text);
    }
    let stop = daemon::stop_on_signals()?;
    let client = context.connect_client().await?;
    let guards = SloGuardMonitor::load_baseline(&client, &args.guards).await?;
    let request = StartDrillRequest {
        region: args.region.clone(),
        percent: args.percent,
        for_seconds: args.hold.as_secs().max(1),
        reason: args.reason,
        force: args.force,
    };
    let drill = rpc!(client.start_drill(request)).await;
    let drill = drill.map_err(|failure| failure.context(format!("region {region} is not evacuated")))?;
    print_stderr(&format!(
        "drill {}: {} % of {}'s traffic goes elsewhere for {}; Ctrl-C restores it",
        drill.id,
        drill.percent,
        drill.region,
        format_duration(args.hold)
    ));
    print_stderr(&guards.describe());
    let (report, ended) = Box::pin(run_drill(&client, &drill, args.hold, &guards, &stop)).await;
    context.print_output(&report, DrillReport::render_text)?;
    if let (DrillOutcome::Succeeded, Some(traffic)) = (&report.ending, &report.traffic)
        && let Some(warning) = traffic.inconclusive_warning(&drill.region, drill.percent)
    {
        print_stderr(&warning);
    }
    match (report.ending, ended) {
        (DrillOutcome::Failed(cause), _) => Err(cause.to_cli_error()),
        (_, Err(failure)) if failure.exit != CliExitCode::NotFound => {
            let (id, lease) = (drill.id, format_millis(drill.lease_ms));
            let failure = failure.context(format!("cannot end drill {id}; it expires within {lease}"));
            Err(failure.with_hint(format!("isthmus drill end {id}")))
        }
        (DrillOutcome::Succeeded, _) => Ok(()),
        (DrillOutcome::Interrupted, _) => Err(CliError::failed("interrupted")),
    }
}

pub(crate) async fn end_drill(client: &RegistryAdminClient, id: String) -> CliResult {
    rpc!(client.end_drill(EndDrillRequest { id })).await.map(drop)
}

/// Runs a failover drill until its time is up, an operator ends it or an SLO guard is breached. Also returns the result
/// of the call that ends the drill; if that call fails, the drill's lease expires.
pub(crate) async fn run_drill(
    client: &RegistryAdminClient,
    drill: &Drill,
    time: Duration,
    guards: &SloGuardMonitor,
    stop: &Shutdown,
) -> (DrillReport, CliResult) {
    let begun = clock::now();
    let mut ending = tokio::select! {
        ending = renew_lease_until(client, drill, begun + time, stop) => ending,
        cause = guards.wait_for_breach(client, &drill.region, begun) => DrillOutcome::Failed(cause),
    };
    let held_ms = saturating_millis(begun.elapsed());
    let (ended, since) = tokio::join!(
        end_drill(client, drill.id.clone()),
        guards::fetch_traffic_since(client, begun)
    );
    let since = since.ok();
    // Check the SLO guards once more against the final request counts, so that a drill with a late breach is not
    // reported as a success.
    if ending == DrillOutcome::Succeeded
        && let Some(since) = &since
        && let Some(breach) = guards.find_breach(since, &drill.region)
    {
        ending = DrillOutcome::Failed(DrillFailureCause::Breach(breach));
    }
    let report = DrillReport {
        id: drill.id.clone(),
        ending,
        held_ms,
        traffic: since.as_ref().map(DrillTraffic::from_region_traffic),
    };
    (report, ended)
}

/// Renews the failover drill's lease every third of the lease duration, until `until` or until the drill is ended.
async fn renew_lease_until(
    client: &RegistryAdminClient,
    drill: &Drill,
    until: Instant,
    stop: &Shutdown,
) -> DrillOutcome {
    let lease = Duration::from_millis(drill.lease_ms.max(300));
    let mut progress = DrillProgress::new(until);
    let mut renew = tokio::time::interval(lease / 3);
    let mut shown = tokio::time::interval(Duration::from_millis(200));
    let mut renewed = clock::now();
    let mut lapsed = false;
    loop {
        tokio::select! {
            // Shutdown takes priority, so traffic returns promptly.
            biased;
            () = stop.triggered() => break DrillOutcome::Interrupted,
            () = tokio::time::sleep_until(until) => break DrillOutcome::Succeeded,
            // Time out the renewal at the next tick, so that a hung call cannot hide an expired lease.
            _ = renew.tick() => match tokio::time::timeout(lease / 3, renew_lease(client, &drill.id)).await {
                Ok(Ok(())) => renewed = clock::now(),
                // Another operator ended the drill.
                Ok(Err(failure)) if failure.exit == CliExitCode::NotFound => break DrillOutcome::Interrupted,
                Ok(Err(_)) | Err(_) => lapsed = renewed.elapsed() > lease,
            },
            _ = shown.tick() => progress.update_display(),
        }
        if lapsed {
            break DrillOutcome::Failed(DrillFailureCause::LeaseExpired);
        }
    }
}

async fn renew_lease(client: &RegistryAdminClient, id: &str) -> CliResult {
    let request = RenewDrillRequest { id: id.to_owned() };
    rpc!(client.renew_drill(request)).await.map(drop)
}

/// A progress bar on a terminal, or periodic lines otherwise.
struct DrillProgress {
    bar: ProgressBar,
    begun: Instant,
    until: Instant,
    line: Option<Instant>,
}

impl DrillProgress {
    fn new(until: Instant) -> Self {
        let begun = clock::now();
        let terminal = std::io::stderr().is_terminal();
        let length = saturating_millis(until - begun);
        let target = match terminal {
            true => ProgressDrawTarget::stderr(),
            false => ProgressDrawTarget::hidden(),
        };
        let bar = ProgressBar::with_draw_target(Some(length), target);
        if let Ok(style) = ProgressStyle::with_template("  evacuated {bar:40} {msg}") {
            bar.set_style(style);
        }
        Self {
            bar,
            begun,
            until,
            line: (!terminal).then_some(begun),
        }
    }

    fn update_display(&mut self) {
        let left = self.until.saturating_duration_since(clock::now());
        let text = format!("{} left", format_duration(Duration::from_secs(left.as_secs())));
        self.bar.set_position(saturating_millis(self.begun.elapsed()));
        if let Some(at) = self.line.filter(|at| at.elapsed() >= LINE_EVERY) {
            print_stderr(&format!("  evacuated, {text}"));
            self.line = Some(at + LINE_EVERY);
        }
        self.bar.set_message(crate::render::sanitize_text(&text));
    }
}

impl Drop for DrillProgress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_never_shows_negative_remaining_time() {
        let drill = Drill {
            id: "d1".into(),
            region: "eu".into(),
            percent: 100,
            ends_at_ms: 5,
            ..Drill::default()
        };
        let text = render_drill_list(&DrillList {
            position: None,
            drills: vec![drill],
        });
        assert!(text.contains("d1") && text.contains("0ms"), "{text}");
    }
}
