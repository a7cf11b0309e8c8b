//! A seeded simulation of 10 regions and 1,000 client proxies in virtual time. It runs the real [`super::build_plan`],
//! outcome controller and outlier detection. The network, the servers and the proxy's request path are models.
//! Each proxy decides alone, as it does without a registry to pool outcomes through.
//!
//! | Variable | Effect |
//! |---|---|
//! | `ROUTE_SIM_SEED` | The first seed |
//! | `ROUTE_SIM_SEEDS` | The number of seeds |
//! | `ROUTE_SIM_BUSY` | How many of the proxies send all the time, 10 to 1,000. The run time grows with it. |

mod client;
mod invariants;
mod report;
mod scenario;
mod server;
mod world;

use std::env;

use self::{scenario::Scenario, world::World};

/// This seed has every kind of regional fault.
const DEFAULT_SEED: u64 = 1;
/// An unoptimized build needs about 0.7 s of CPU for each busy proxy.
const DEFAULT_BUSY_PROXIES: u64 = 30;

fn read_setting(name: &str, default: u64) -> u64 {
    env::var_os(name).map_or(default, |value| {
        let number = value.to_str().and_then(|text| text.parse().ok());
        number.unwrap_or_else(|| panic!("{name} must be a number"))
    })
}

#[test]
fn random_failures_cause_no_oscillation_cascade_or_residency_violation() {
    let first = read_setting("ROUTE_SIM_SEED", DEFAULT_SEED);
    let busy = read_setting("ROUTE_SIM_BUSY", DEFAULT_BUSY_PROXIES);
    let mut failures = Vec::new();
    for seed in (first..).take(read_setting("ROUTE_SIM_SEEDS", 1) as usize) {
        // Printed first, so that a panic in the routing code shows its seed too.
        let replay = format!("ROUTE_SIM_SEED={seed} ROUTE_SIM_BUSY={busy} cargo test -p mesh-core route::simulation");
        eprintln!("{replay}");
        let scenario = Scenario::generate(seed, busy as usize);
        let report = World::new(&scenario).run();
        eprintln!("{}", report.summarize(&scenario));
        let violations = invariants::find_violations(&scenario, &report);
        if !violations.is_empty() {
            failures.push(format!("{}\nreplay: {replay}", violations.join("\n")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
