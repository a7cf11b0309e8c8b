//! The WAN lab: three regions in network namespaces, joined by slow links, with real proxies under load. It measures what
//! clients experience during a failure. Needs root; never changes the network of the host.

mod application;
mod catalog;
mod check;
mod client;
mod envoy;
mod isthmus;
mod link;
mod manifests;
mod namespace;
mod network;
mod operator;
mod processes;
mod recording;
pub mod report;
mod run;
mod scenario;
mod topology;
mod versions;

pub use catalog::{drill_scenarios, scenarios, with_tool_checks};
pub use check::{Bar, Check, Metric};
pub use operator::{OutputMetric, Tool};
pub use recording::Recording;
pub use run::{ProxyUnderTest, run_scenario};
pub use scenario::Scenario;
pub use topology::Region;
pub use versions::{MixedVersions, PreviousRuns};
