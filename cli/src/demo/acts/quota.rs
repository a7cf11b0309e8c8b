//! Scenario: one tenant exceeds its quota and is rate limited, while another is unaffected.

use lab::load::LoadGenerator;
use mesh::runtime::clock;

use super::ScenarioRunner;
use crate::{
    demo::{LIMITED_TENANT, LIMITED_TENANT_QUOTA, MAIN_TENANT, REQUEST_TIMEOUT, URL},
    failure::CliResult,
};

/// The limited tenant sends this multiple of its quota.
const OVERLOAD_FACTOR: u32 = 4;

pub(super) async fn exceed_quota(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let offered_rate = LIMITED_TENANT_QUOTA * OVERLOAD_FACTOR;
    let offer = format!("{LIMITED_TENANT} may send {LIMITED_TENANT_QUOTA} requests/s and sends {offered_rate}");
    let text = format!("{offer}; the other tenant is unaffected");
    runner.display.begin_scenario("quota", &text);
    let begun = clock::now();
    let overload = LoadGenerator {
        proxy: runner.lab.caller(LIMITED_TENANT)?.outbound,
        url: URL.into(),
        rate: offered_rate,
        patience: REQUEST_TIMEOUT,
    };
    // The main client enters through the ingress and is no tenant, so the other tenant sends the same load as this one.
    let neighbor = LoadGenerator {
        proxy: runner.lab.caller(MAIN_TENANT)?.outbound,
        ..overload.clone()
    };
    let stop = runner.stop.child();
    let neighbor = neighbor.start(&runner.tasks, &stop);
    let limited = overload.start(&runner.tasks, &stop);
    runner.sleep_scaled(8).await?;
    stop.trigger();
    let took = begun.elapsed();
    let (limited, neighbor) = (limited.total(clock::now()), neighbor.total(clock::now()));
    let until = runner.wait_for_pending_requests().await;
    let figures = runner.record_result("quota", begun..until, None);
    let served: u64 = limited.served.values().sum();
    let (refused, failed) = (limited.refused, limited.failed);
    let text = format!("  {LIMITED_TENANT}: {served} served, {refused} refused with 429, {failed} failed");
    runner.display.print_line(&text);
    if let Some(act) = runner.report.acts.last_mut() {
        act.refused = Some(refused);
    }
    // Allow the quota, one second of burst, and 10% for measurement error.
    let most = f64::from(LIMITED_TENANT_QUOTA) * (took.as_secs_f64() + 1.0) * 1.1;
    let text = format!("quota: {LIMITED_TENANT} got {served}; at most {most:.0} were allowed");
    runner.check_guarantee((served as f64) <= most, text);
    let text = format!("quota: no request of {LIMITED_TENANT} was rate limited");
    runner.check_guarantee(refused > 0, text);
    runner.check_guarantee(failed == 0, format!("quota: {failed} of {LIMITED_TENANT} failed"));
    let lost = figures.failed + figures.refused + neighbor.failed + neighbor.refused;
    runner.check_guarantee(lost == 0, format!("quota: other clients lost {lost} requests"));
    Ok(())
}
