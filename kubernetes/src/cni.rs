//! The chained CNI plugin and its node agent, which apply a pod's capture rules in place of a privileged init container.
//!
//! The plugin only asks the agent. It lets a pod start whenever it gets no answer, so pods outside the mesh never depend
//! on the agent. That is safe because a sidecar without its rules does not become ready, and the agent applies them later.

mod agent;
mod conflist;
mod files;
mod netns;
mod plugin;
mod pods;
mod protocol;
mod rules;

pub use agent::{CniAgentConfig, CniAgentError, run_agent, uninstall_plugin};
pub use plugin::{CniInvocation, run_plugin};

/// The plugin's `type` in a network configuration, and the name of its file.
pub const PLUGIN: &str = "isthmus-cni";
