//! The WAN lab: three regions in network namespaces, joined by slow links, with real proxies under load. It measures what
//! clients experience during a failure. Needs root; never changes the network of the host.

mod application;
mod behavior;
mod catalog;
mod check;
mod client;
mod envoy;
mod generate;
mod isthmus;
mod link;
mod load;
mod manifests;
mod namespace;
mod network;
mod operation;
mod operator;
mod processes;
mod recording;
mod reference;
pub mod report;
mod run;
mod scenario;
mod simulation;
mod topology;
mod versions;

pub use catalog::{drill_scenarios, scenarios, with_tool_checks};
pub use check::{Bar, Check, Metric};
pub use generate::{generate_scenario, shrink_scenario};
pub use operation::Tool;
pub use operator::OutputMetric;
pub use recording::Recording;
pub use reference::{measure_added_loss, simulate_control};
pub use run::{ProxyUnderTest, run_scenario};
pub use scenario::Scenario;
pub use simulation::simulate_scenario;
pub use topology::Region;
pub use versions::{MixedVersions, PreviousRuns};
