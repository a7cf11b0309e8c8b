//! `isthmus cni`: the node agent, and the plugin that the container runtime starts.

use std::{
    env,
    ffi::OsString,
    io::{self, Write as _},
    path::{self, Path},
    process::ExitCode,
};

use kubernetes::cni::{self, CniAgentConfig, CniInvocation};

use super::{init_logging, stop_on_signals};
use crate::{
    args::{CniAgentArgs, CniCommand},
    failure::{CliResult, OrFail},
    render::print_stdout,
};

/// Turns a start through the installed plugin into `cni plugin`. The plugin is an interpreter script, so the kernel
/// passes its path as the only argument.
pub(crate) fn expand_plugin_arguments(arguments: Vec<OsString>) -> Vec<OsString> {
    match arguments.as_slice() {
        [program, script] if Path::new(script).ends_with(cni::PLUGIN) => {
            vec![program.clone(), "cni".into(), "plugin".into()]
        }
        _ => arguments,
    }
}

pub(crate) async fn run(command: CniCommand) -> CliResult<ExitCode> {
    match command {
        CniCommand::Agent(args) => run_agent(args).await?,
        CniCommand::Plugin => return run_plugin().await,
        CniCommand::Remove(args) => {
            cni::uninstall_plugin(&args.conf_dir, &args.bin_dir).await.or_fail()?;
            print_stdout("the CNI plugin is removed from this node")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_agent(args: CniAgentArgs) -> CliResult {
    init_logging(&args.log)?;
    let config = CniAgentConfig {
        node: args.node,
        conf_dir: args.directories.conf_dir,
        // These two are written to files that the runtime reads.
        bin_dir: path::absolute(args.directories.bin_dir)?,
        run_dir: path::absolute(args.run_dir)?,
        netns_dir: args.netns_dir,
        ready: args.ready,
        program: env::current_exe()?,
    };
    Box::pin(cni::run_agent(config, stop_on_signals()?)).await.or_fail()
}

async fn run_plugin() -> CliResult<ExitCode> {
    let variable = |name: &str| env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
    let invocation = CniInvocation {
        command: variable("CNI_COMMAND"),
        netns: variable("CNI_NETNS"),
        args: variable("CNI_ARGS"),
    };
    let (output, exit) = match cni::run_plugin(&invocation, io::stdin()).await {
        Ok(result) => (result, ExitCode::SUCCESS),
        Err(error) => (Some(error), ExitCode::FAILURE),
    };
    if let Some(output) = output {
        writeln!(io::stdout(), "{output}")?;
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use kubernetes::install::{ChartValues, render_manifests};
    use serde_json::Value;

    use super::*;
    use crate::args::{Cli, CliCommand};

    /// The command of the named workload in the rendered chart.
    fn parse_chart_command(name: &str, set: &[&str]) -> Option<CliCommand> {
        let mut values = ChartValues::default();
        for assignment in [&["region=eu"], set].concat() {
            values.set(assignment).unwrap();
        }
        let documents = mesh::yaml::read_documents(&render_manifests(&values).unwrap()).unwrap();
        let objects = documents.iter().map(mesh::yaml::YamlDocument::value);
        let mut named = objects.filter(|object| object["metadata"]["name"] == name);
        let args = named.find_map(|object| object.pointer("/spec/template/spec/containers/0/args").cloned())?;
        let args = args.as_array().unwrap().iter().filter_map(Value::as_str);
        let args = args.map(|arg| arg.replace("$(ANCHORS)", ""));
        Some(
            Cli::try_parse_from(["isthmus".to_owned()].into_iter().chain(args))
                .unwrap()
                .command,
        )
    }

    fn parse_controller_config(set: &[&str]) -> kubernetes::Config {
        let Some(CliCommand::Controller(args)) = parse_chart_command("isthmus-controller", set) else {
            panic!("the chart has no controller")
        };
        kubernetes::Config::parse(&args.settings.merged_toml().unwrap()).unwrap()
    }

    #[test]
    fn the_plugin_is_off_unless_the_chart_enables_it() {
        assert!(parse_chart_command("isthmus-cni", &[]).is_none());
        assert!(!parse_controller_config(&[]).sidecar_cni);
        let set = ["cni.enabled=true", "cni.binDir=/home/kubernetes/bin"];
        let Some(CliCommand::Cni(CniCommand::Agent(args))) = parse_chart_command("isthmus-cni", &set) else {
            panic!("the chart has no agent")
        };
        assert_eq!(args.directories.bin_dir, Path::new("/home/kubernetes/bin"));
        assert!(parse_controller_config(&set).sidecar_cni);
    }

    /// The controller of release 0.3.0 rejects the section.
    #[test]
    fn default_values_pass_no_sidecar_setting() {
        let Some(CliCommand::Controller(args)) = parse_chart_command("isthmus-controller", &[]) else {
            panic!("the chart has no controller")
        };
        let settings = args.settings.merged_toml().unwrap();
        assert!(!settings.contains("sidecar"), "{settings}");
    }

    #[test]
    fn sidecar_resources_reach_the_controller() {
        for resources in [
            "{}",
            r#"{"requests": {"cpu": "100m", "memory": "32Mi"}}"#,
            r#"{"limits": {"cpu": 2, "memory": "256Mi"}}"#,
        ] {
            let config = parse_controller_config(&[&format!("sidecar.resources={resources}")]);
            assert_eq!(Ok(config.sidecar_resources), resources.parse());
        }
    }
}
