//! Runs one release's CLI against one region.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::process::Command;

/// An `isthmus` binary with the credentials and node addresses to operate one region. Its command lines are split at
/// spaces.
#[derive(Clone, Debug)]
pub struct OperatorCli {
    pub(super) binary: PathBuf,
    /// The working directory, so that command lines can name files without a path.
    pub(super) dir: PathBuf,
    pub(super) credentials: PathBuf,
    pub(super) registry: String,
}

impl OperatorCli {
    pub(super) fn build_command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.env_clear().current_dir(&self.dir);
        command.env("ISTHMUS_REGISTRY", &self.registry);
        command.env("ISTHMUS_CREDENTIALS", &self.credentials);
        command.arg("--die-with-parent").args(line.split_whitespace());
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub async fn run(&self, line: &str) -> Result<String> {
        let output = self.build_command(line).output().await;
        let output = output.with_context(|| format!("cannot run {}", self.binary.display()))?;
        ensure!(
            output.status.success(),
            "`{} {line:.80}` failed ({}): {}",
            extract_file_name(&self.binary),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Runs a command that must succeed, with JSON output.
    pub async fn run_json(&self, line: &str) -> Result<Value> {
        let text = self.run(&format!("--output json {line}")).await?;
        serde_json::from_str(&text).with_context(|| format!("`{line}` printed invalid JSON"))
    }

    /// The findings of `doctor` other than `ok`. Its exit code is 1 when it finds a fault, so that is ignored.
    pub(super) async fn doctor_findings(&self) -> Result<Vec<Value>> {
        let output = self.build_command("--output json doctor").output().await?;
        let report: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("doctor failed: {}", String::from_utf8_lossy(&output.stderr).trim()))?;
        let findings = get_json_array(&report, "findings")?.iter();
        Ok(findings.filter(|finding| finding["level"] != "ok").cloned().collect())
    }

    /// Whether this release supports configuration objects, account permissions and maintenance mode. 0.1.0 has none of
    /// them.
    pub(super) async fn supports_objects(&self) -> Result<bool> {
        self.supports_command("apply").await
    }

    pub(super) async fn supports_command(&self, line: &str) -> Result<bool> {
        Ok(self.build_command(line).arg("--help").output().await?.status.success())
    }

    /// Lists all configuration objects; `None` if the CLI or the registry is too old to have them.
    pub(super) async fn list_objects(&self) -> Result<Option<Value>> {
        if !self.supports_objects().await? {
            return Ok(None);
        }
        match self.run_json("get").await {
            Err(error) if error.to_string().contains("ListObjects is no method of this registry") => Ok(None),
            listed => listed.map(Some),
        }
    }

    /// Applies the objects in `yaml`.
    pub(super) async fn apply(&self, yaml: &str) -> Result<()> {
        std::fs::write(self.dir.join("objects.yaml"), yaml)?;
        self.run("apply -f objects.yaml").await.map(drop)
    }

    /// Sets a tenant that owns the namespace of the same name.
    pub(super) async fn set_tenant(&self, name: &str, rate: u32) -> Result<()> {
        let line = format!("tenants set {name} --namespaces {name} --requests-per-second {rate}");
        self.run(&line).await.map(drop)
    }
}

/// Returns the JSON array under `key`.
pub(super) fn get_json_array<'a>(value: &'a Value, key: &str) -> Result<&'a Vec<Value>> {
    value[key]
        .as_array()
        .with_context(|| format!("the JSON output has no array {key}"))
}

pub(super) fn extract_file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// A VirtualService that responds to `/teapot` of a service in `shop` with 418.
pub(super) fn render_teapot_route(service: &str) -> String {
    format!(
        "---\napiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {{name: {service}, namespace: shop}}\n\
         spec:\n  hosts: [{service}]\n  http:\n  - match: [{{uri: {{exact: /teapot}}}}]\n    directResponse: {{status: 418}}\n  \
         - route: [{{destination: {{host: {service}}}}}]\n"
    )
}

/// An AuthorizationPolicy that denies `/<name>` of `pay.shop`.
pub(super) fn render_deny_policy(name: &str) -> String {
    format!(
        "---\napiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec:\n  selector: {{matchLabels: {{app: pay}}}}\n  action: DENY\n  rules:\n  - to: [{{operation: {{paths: [/{name}]}}}}]\n"
    )
}
