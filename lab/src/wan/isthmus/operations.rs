//! Carries out the operator's part of a scenario, and saves each output beside the logs.

use std::fs;

use anyhow::Context;

use super::{IsthmusDeployment, REGISTRY_HTTP_PORT};
use crate::wan::{
    operation::{Operation, Tool},
    topology::Region::Eu,
};

const DASHBOARD_PORT: u16 = 15099;

impl IsthmusDeployment<'_> {
    pub(in crate::wan) async fn start_dashboard_if_used(&self) -> anyhow::Result<()> {
        let mut operations = self.scenario.operations.iter();
        if !operations.any(|(_, operation)| *operation == Operation::Ask(Tool::Dashboard)) {
            return Ok(());
        }
        let command = self.cli_command(Eu, &["dashboard", "--no-browser", &format!("--port={DASHBOARD_PORT}")]);
        self.processes.start("dashboard", self.network.namespace(Eu), command)?;
        let probe = async || self.fetch_dashboard().await.map(drop);
        self.processes.wait_for("the dashboard", probe).await
    }

    /// Returns the exit code and the output.
    pub(in crate::wan) async fn operate(
        &self,
        second: u32,
        operation: Operation,
    ) -> anyhow::Result<(Option<i32>, String)> {
        let (name, command) = match operation {
            Operation::Run(command) => ("command".to_owned(), format!("{command} --output=json")),
            Operation::Ask(Tool::Why) => ("why".to_owned(), "why client-1 pay.shop".to_owned()),
            Operation::Ask(tool) => (tool.to_string(), tool.to_string()),
        };
        let (exit_code, text, errors) = match operation {
            Operation::Ask(Tool::Dashboard) => (Some(0), self.fetch_dashboard().await?, Vec::new()),
            Operation::Ask(Tool::Metrics) => {
                let page = self
                    .fetch_page(Eu.control_machine(), REGISTRY_HTTP_PORT, "/metrics")
                    .await?;
                (Some(0), String::from_utf8(page.into())?, Vec::new())
            }
            _ => {
                let mut command = self.cli_command(Eu, &command.split(' ').collect::<Vec<_>>()).into();
                let output = self.network.namespace(Eu).output(&mut command).await?;
                (output.status.code(), String::from_utf8(output.stdout)?, output.stderr)
            }
        };
        let saved = [text.as_bytes(), &errors].concat();
        fs::write(self.processes.path(&format!("{name}.{second}.txt")), saved)?;
        Ok((exit_code, text))
    }

    /// Returns the text of the front page, without its markup.
    async fn fetch_dashboard(&self) -> anyhow::Result<String> {
        let log = fs::read_to_string(self.processes.path("dashboard.log"))?;
        let (_, rest) = log
            .split_once(&format!(":{DASHBOARD_PORT}"))
            .context("no address yet")?;
        let path = rest.lines().next().unwrap_or_default();
        let page = self.fetch_page(Eu.control_machine(), DASHBOARD_PORT, path).await?;
        let page = String::from_utf8_lossy(&page);
        Ok(page
            .split('<')
            .filter_map(|part| Some(part.split_once('>')?.1))
            .collect())
    }
}
