//! Reloads a daemon's configuration on SIGHUP, or on `isthmus reload` for a proxy. An invalid file changes nothing.

use std::sync::Arc;

use mesh::{
    ops::{ConfigErrors, diff_config_keys},
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, handover::HANDOVER},
};
use parking_lot::Mutex;
use tokio::signal::unix::Signal;
use tracing::{info, warn};

use crate::{
    args::ConfigSource,
    failure::{CliError, CliResult},
};

type ConfigParser<C> = fn(&str) -> Result<C, ConfigErrors>;

/// Reloads the configuration and returns a summary of the changes, or the errors.
pub(crate) type ReloadFn = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// A daemon's configuration source, with the texts needed to detect changes.
pub(crate) struct ReloadableConfig<C> {
    source: ConfigSource,
    parse: ConfigParser<C>,
    /// The configuration text at startup.
    first: String,
    /// The most recently loaded configuration text. The lock is held while it is compared and replaced.
    last: Mutex<String>,
}

impl<C: 'static> ReloadableConfig<C> {
    /// Reads and validates the configuration.
    pub(crate) fn read(source: impl Into<ConfigSource>, parse: ConfigParser<C>) -> CliResult<(Self, C)> {
        let source = source.into();
        let (text, config) = read_config(&source, parse)?;
        let file = Self {
            source,
            parse,
            first: text.clone(),
            last: text.into(),
        };
        Ok((file, config))
    }

    /// Reloads the configuration and passes it to `apply`, which applies the keys that `is_live` accepts. Returns a
    /// summary of the applied keys and those that need a restart.
    fn reload(&self, is_live: fn(&str) -> bool, apply: &impl Fn(C)) -> CliResult<String> {
        let mut last = self.last.lock();
        let (text, config) = read_config(&self.source, self.parse)?;
        let (mut applied, mut waiting) = (diff_config_keys(&last, &text), diff_config_keys(&self.first, &text));
        applied.retain(|key| is_live(key));
        waiting.retain(|key| !is_live(key));
        apply(config);
        *last = text;
        let mut lines = Vec::new();
        if !applied.is_empty() {
            lines.push(format!("applied: {}", format_changed_keys(&applied)));
        }
        if !waiting.is_empty() {
            lines.push(format!("needs a restart: {}", format_changed_keys(&waiting)));
        }
        if lines.is_empty() {
            lines.push(format!("no changes in {}", self.source.display_name()));
        }
        Ok(lines.join("\n"))
    }

    /// Reloads on every SIGHUP until shutdown, and returns a function that reloads on demand. The caller registers
    /// `hangup` early, because an unhandled SIGHUP kills the process.
    pub(crate) fn reload_on_hangup(
        self,
        mut hangup: Signal,
        is_live: fn(&str) -> bool,
        apply: impl Fn(C) + Send + Sync + 'static,
        stop: &Shutdown,
    ) -> ReloadFn {
        let again: ReloadFn = Arc::new(move || {
            let result = self.reload(is_live, &apply).map_err(|failure| failure.to_string());
            match &result {
                Ok(text) => info!("settings reloaded: {}", text.replace('\n', "; ")),
                Err(error) => warn!("configuration not reloaded, keeping the previous one: {error}"),
            }
            result
        });
        let (reload, stop) = (Arc::clone(&again), stop.clone());
        TaskSupervisor::new(stop).spawn_until_shutdown("hangup", ExitPolicy::Ignore, async move {
            while HANDOVER.replaced.run_until_triggered(hangup.recv()).await.is_some() {
                // Ignore the result, which `reload` has already logged.
                let _ = reload();
            }
        });
        again
    }
}

/// Formats changed configuration keys. If more than three keys changed in one entry of a TOML array of tables, names
/// only the entry: `service[1]`.
fn format_changed_keys(keys: &[String]) -> String {
    let table = |key: &str| key.split_once(']').map(|(table, _)| format!("{table}]"));
    let is_many = |table: &str| keys.iter().filter(|key| key.starts_with(table)).count() > 3;
    let shorten = |key: &String| table(key).filter(|table| is_many(table)).unwrap_or_else(|| key.clone());
    let mut named: Vec<String> = keys.iter().map(shorten).collect();
    named.dedup();
    named.join(", ")
}

fn read_config<C>(source: &ConfigSource, check: ConfigParser<C>) -> CliResult<(String, C)> {
    let text = source.merged_toml()?;
    let config = parse_config(&source.display_name(), &text, check)?;
    Ok((text, config))
}

/// Parses a configuration and reports all errors together, one per line.
pub(crate) fn parse_config<T>(
    shown: &str,
    text: &str,
    parse: impl FnOnce(&str) -> Result<T, ConfigErrors>,
) -> CliResult<T> {
    parse(text).map_err(|ConfigErrors(faults)| {
        let noun = if faults.len() == 1 { "fault" } else { "faults" };
        let list: String = faults.iter().map(|error| format!("\n  {error}")).collect();
        CliError::failed(format!("{} {noun} in {shown}:{list}", faults.len()))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn new_toml_table_is_reported_without_listing_its_keys() {
        let keys = [
            "drain.delay",
            "service[0].port",
            "service[1].app",
            "service[1].name",
            "service[1].port",
            "service[1].weight",
        ];
        assert_eq!(
            format_changed_keys(&keys.map(str::to_owned)),
            "drain.delay, service[0].port, service[1]"
        );
    }

    #[test]
    fn reload_reports_applied_and_pending_keys_and_rejects_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings.toml");
        let write = |text: &str| fs::write(&path, text).unwrap();
        let parse: ConfigParser<usize> = |text| match text.len() {
            0 => Err(ConfigErrors(vec!["region: is missing".into()])),
            length => Ok(length),
        };
        write("live = 1\nother = 1\n");
        let (file, _) = ReloadableConfig::read(path.as_path(), parse).unwrap();
        let taken = Mutex::new(Vec::new());
        let again = || file.reload(|key| key == "live", &|config| taken.lock().push(config));
        assert!(again().unwrap().starts_with("no changes in "));
        write("live = 2\nother = 22\n");
        assert_eq!(again().unwrap(), "applied: live\nneeds a restart: other");
        assert_eq!(again().unwrap(), "needs a restart: other");
        write("");
        assert!(again().unwrap_err().to_string().contains("region: is missing"));
        assert_eq!(*taken.lock(), [19, 20, 20]);
    }
}
