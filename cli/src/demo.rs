//! `isthmus demo`: runs three regions as local processes, sends real traffic, injects failures and reports what clients
//! saw. No process outlives the demo, and it fails if a guarantee is violated.

mod acts;
pub(crate) mod caller;
mod converge;
mod display;
pub mod report;

use std::{fs, path::Path, time::Duration};

use lab::{LabSpec, LocalFederation, load::LoadGenerator};
use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor};
use tempfile::TempDir;

use self::{acts::ScenarioRunner, display::DemoDisplay, report::DemoReport};
use crate::{
    args::{DemoArgs, GlobalOptions},
    daemon, dashboard,
    failure::{CliError, CliResult, OrFail},
    render::OutputPrinter,
};

pub use lab::{self, load, tally};

/// The URL that clients inside the mesh request.
const URL: &str = "http://pay.shop/";
/// Requests per second from the main client, which enters through the ingress.
const RATE: u32 = 200;
/// Longer than any failover may take. A request without a response by then counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The tenant that must be unaffected by the other tenant's overload.
const MAIN_TENANT: &str = "acme";
const MAIN_TENANT_QUOTA: u32 = 2_000;
/// The tenant that exceeds its quota in the quota scenario.
const LIMITED_TENANT: &str = "globex";
const LIMITED_TENANT_QUOTA: u32 = 20;
/// The shortest duration that fits all scenarios.
const DURATION_MIN: Duration = Duration::from_secs(30);
/// Wait before measuring idle memory, so that processes finish starting and release startup memory.
const IDLE_WAIT: Duration = Duration::from_secs(6);
const REPORT_REGIONS: [&str; 3] = ["eu", "us", "ap"];

pub(crate) async fn run(args: &DemoArgs, global: &GlobalOptions) -> CliResult {
    let printer = OutputPrinter::new(global.output);
    if args.duration < DURATION_MIN {
        let text = format!("--duration {:?}: the scenarios need at least 30s", args.duration);
        return Err(CliError::usage(text));
    }
    let executable = std::env::current_exe()?;
    let stop = daemon::stop_on_signals()?;
    let mut temporary = None;
    let work_dir = match &args.dir {
        Some(dir) => dir.clone(),
        None => temporary.insert(TempDir::with_prefix("isthmus-demo-")?).path().into(),
    };
    let spec = LabSpec {
        workloads: 3,
        ..LabSpec::three_regions(executable)
    };
    let mut lab = LocalFederation::plan(&work_dir, &spec)?;
    let display = DemoDisplay::new(args.plain, printer.is_json(), &spec.regions);
    let result = tokio::select! {
        // Check for shutdown before polling the demo.
        biased;
        () = stop.triggered() => Err(CliError::failed("interrupted; nothing is left running")),
        result = run_demo(&mut lab, &display, args.duration, &stop) => result,
    };
    let shown = result.as_ref().map_or(Ok(()), |report| {
        display.finish();
        print_report(args, printer, report)
    });
    if args.hold && result.is_ok() {
        hold_until_shutdown(&lab, global, &display, &stop).await;
    } else if result.is_ok() {
        display.print_line("\nto look around in the browser: `isthmus demo --hold`");
    }
    stop.trigger();
    display.finish();
    lab.kill_all().await;
    drop(lab);
    if let Some(dir) = &mut temporary {
        dir.disable_cleanup(!result.as_ref().is_ok_and(|report| report.broken.is_empty()));
    }
    if result.is_err() {
        display.print_line(&format!("configurations, data and logs: {}", work_dir.display()));
    }
    let broken = result?.broken;
    shown?;
    if broken.is_empty() {
        return Ok(());
    }
    let broken: String = broken.iter().map(|check| format!("\n  {check}")).collect();
    Err(CliError::failed(format!("failed checks:{broken}")))
}

/// Keeps the regions and the load running for inspection until shutdown.
async fn hold_until_shutdown(lab: &LocalFederation, global: &GlobalOptions, display: &DemoDisplay, stop: &Shutdown) {
    if let Some(region) = lab.regions.first() {
        display.print_line(&format!(
            "\nthe regions keep running until Ctrl-C, and so do the requests. In another terminal:\n  \
             export ISTHMUS_CREDENTIALS={}\n  isthmus tap pay.shop\n  isthmus why pay.shop",
            region.credentials().display()
        ));
        if let Some(ingress) = &lab.ingress {
            display.print_line(&format!("pay.shop through the ingress: http://{}/", ingress.http));
        }
        let global = GlobalOptions {
            credentials: region.credentials(),
            region: None,
            context: None,
            registry: Vec::new(),
            ..global.clone()
        };
        let served = dashboard::serve_dashboard(&global, 0, stop, |region, url| {
            display.print_line(&format!("dashboard of region {region}: {url}"));
            Ok(())
        });
        if let Err(failure) = served.await {
            display.print_line(&format!("no dashboard: {failure}"));
        }
    }
    stop.triggered().await;
}

async fn run_demo(
    lab: &mut LocalFederation,
    display: &DemoDisplay,
    duration: Duration,
    stop: &Shutdown,
) -> CliResult<DemoReport> {
    let regions: Vec<_> = lab.regions.iter().map(|region| region.name.clone()).collect();
    display.print_line(&format!(
        "{} processes and an ingress on loopback: {} regions ({}), each with {} registry nodes, a gateway and {} workloads of pay.shop",
        lab.processes().count(),
        regions.len(),
        regions.join(", "),
        lab.regions.first().map_or(0, |region| region.nodes.len()),
        lab.regions.first().map_or(0, |region| region.workloads.len()),
    ));
    display.print_line(&format!("configurations, data and logs: {}", lab.dir().display()));
    display.begin_scenario("setup", "as an operator would, with tokens");
    lab.bootstrap(|step| display.print_line(&format!("  {step}"))).await?;
    for (tenant, rate) in [(MAIN_TENANT, MAIN_TENANT_QUOTA), (LIMITED_TENANT, LIMITED_TENANT_QUOTA)] {
        lab.set_tenant(tenant, rate.into()).await?;
    }
    display.print_line("  an ingress in the first region: a Gateway and an HTTPRoute to pay.shop");
    let ingress = lab.start_ingress(None).await?.http;
    display.print_line("  idle for a moment, to measure memory");
    tokio::time::sleep(IDLE_WAIT).await;
    lab.check_no_crashes()?;
    let mut report = DemoReport::default();
    acts::measure_memory(lab, &mut report);
    let tasks = TaskSupervisor::new(stop.clone());
    let load = LoadGenerator {
        proxy: ingress,
        url: format!("http://{ingress}/").into(),
        rate: RATE,
        patience: REQUEST_TIMEOUT,
    };
    let text = format!(
        "  {RATE} requests/s through the ingress; to watch, open {} in a browser",
        load.url
    );
    display.print_line(&text);
    let tally = load.start(&tasks, stop);
    let finished = Shutdown::default();
    let show_stats = display
        .clone()
        .show_load_stats(tally.clone(), regions, finished.clone());
    tasks.spawn("display", ExitPolicy::Ignore, show_stats);
    let stage = ScenarioRunner {
        lab,
        tally,
        display: display.clone(),
        tasks,
        stop: stop.clone(),
        report,
        duration,
    };
    // The future is large and created only once, so box it.
    let report = Box::pin(stage.run_all()).await;
    finished.trigger();
    report
}

fn print_report(args: &DemoArgs, printer: OutputPrinter, report: &DemoReport) -> CliResult {
    if let Some(path) = &args.report {
        let json = serde_json::to_string_pretty(report).or_fail()?;
        fs::write(path, json + "\n").or_fail_with(format!("cannot write {}", path.display()))?;
    }
    printer.show(report, |report| render_results(report, args.dir.as_deref()))
}

fn render_results(report: &DemoReport, dir: Option<&Path>) -> String {
    let mut summary = report.render_summary(&REPORT_REGIONS.map(str::to_owned));
    if cfg!(debug_assertions) {
        summary += "\nnote: these latencies are not those of a release; `cargo run --release -- demo` gives those";
    }
    let dir = match dir.map(Path::display) {
        None => "isthmus demo --dir DIR      keeps every configuration and log of what you just saw".to_owned(),
        Some(dir) => format!("{dir}      every configuration and log of what you just saw"),
    };
    format!(
        "\n{summary}\n\nwhere to look next\n  isthmus demo --hold         leaves the regions running, so that you can look around\n  {dir}\n  isthmus init registry       a commented configuration to begin with\n  \
         isthmus drill --help        cause a failure on purpose, and get a report\n  \
         README.md, ARCHITECTURE.md  first steps, and how a request is routed"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_debug_build_qualifies_its_latencies() {
        let text = render_results(&DemoReport::default(), None);
        assert_eq!(text.contains("cargo run --release -- demo"), cfg!(debug_assertions));
    }
}
