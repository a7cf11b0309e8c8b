//! Merges a daemon's configuration file with `--set` overrides. In Kubernetes, some addresses and names are only known
//! at pod startup and are passed as arguments.

use std::path::{Path, PathBuf};

use clap::Args;
use mesh::input::{self, CONFIG_DEPTH, CONFIG_SIZE};
use toml::{Table, Value};

use crate::failure::{CliError, CliResult, OrFail};

/// Keys and tables that hold names, at any depth. Their values stay strings even if they look like a number or a date,
/// such as zone `1`.
const STRING_KEYS: [&str; 12] = [
    "region",
    "cluster",
    "zone",
    "trust_domain",
    "id",
    "name",
    "namespace",
    "service_account",
    "service_name",
    "pod",
    "hostname",
    "labels",
];

/// A daemon's configuration file and overrides.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ConfigSource {
    /// Configuration file; `isthmus init` writes a commented example
    #[arg(long, value_name = "FILE", required_unless_present = "set")]
    pub(crate) config: Option<PathBuf>,
    /// Override one configuration key: --set workload.namespace=shop. The value is TOML or plain text; an empty value
    /// is ignored
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}

impl From<&Path> for ConfigSource {
    fn from(path: &Path) -> Self {
        Self {
            config: Some(path.to_owned()),
            set: Vec::new(),
        }
    }
}

impl ConfigSource {
    /// Names the source for use in messages.
    pub(crate) fn display_name(&self) -> String {
        match &self.config {
            Some(path) => path.display().to_string(),
            None => "the arguments".to_owned(),
        }
    }

    /// Returns the merged configuration as TOML text.
    pub(crate) fn merged_toml(&self) -> CliResult<String> {
        let text = match &self.config {
            None => String::new(),
            Some(path) => {
                input::read_text(path, &CONFIG_SIZE).or_fail_with(format!("cannot read {}", path.display()))?
            }
        };
        if self.set.is_empty() {
            return Ok(text);
        }
        // Invalid TOML is reported later, by the configuration parser.
        let Ok(mut table) = text.parse::<Table>() else {
            return Ok(text);
        };
        for setting in &self.set {
            apply_override(&mut table, setting)
                .map_err(|fault| CliError::usage(format!("--set {setting}: {fault}")))?;
        }
        Ok(table.to_string())
    }
}

fn apply_override(table: &mut Table, setting: &str) -> Result<(), String> {
    let (key, value) = setting.split_once('=').ok_or("has no value; write KEY=VALUE")?;
    let depth = key.split('.').count();
    CONFIG_DEPTH.check(depth).map_err(|limit| limit.to_string())?;
    // Users choose the keys of `workload.ports`.
    let is_name = !key.starts_with("workload.ports.") && key.split('.').any(|part| STRING_KEYS.contains(&part));
    let value = match parse_override_value(value) {
        parsed if parsed.is_str() || parsed.is_table() || !is_name => parsed,
        _ => Value::from(value),
    };
    if value.as_str() == Some("") {
        return Ok(());
    }
    let mut path = key.split('.');
    let last = path.next_back().unwrap_or(key);
    let mut table = table;
    for part in path {
        let inner = table.entry(part).or_insert(Table::new().into()).as_table_mut();
        table = inner.ok_or("cannot set a nested key where there is no table")?;
    }
    table.insert(last.to_owned(), value);
    Ok(())
}

/// Parses a value as TOML, falling back to a plain string.
fn parse_override_value(value: &str) -> Value {
    let parsed = format!("value = {value}").parse::<Table>();
    let parsed = parsed.ok().filter(|table| table.len() == 1);
    let parsed = parsed.and_then(|mut table| table.remove("value"));
    parsed.unwrap_or_else(|| Value::String(value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge_overrides(text: &str, set: &[&str]) -> CliResult<Table> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings.toml");
        std::fs::write(&path, text).unwrap();
        let settings = ConfigSource {
            config: Some(path),
            set: set.iter().map(|setting| (*setting).to_owned()).collect(),
        };
        settings.merged_toml().map(|text| text.parse().unwrap())
    }

    #[test]
    fn overrides_replace_file_values_and_empty_ones_are_ignored() {
        let got = merge_overrides(
            "region = 'eu'\n[workload]\nid = 'pay-1'\nnamespace = 'shop'\n",
            &[
                "workload.id=pay-2",
                "workload.labels={\"app.kubernetes.io/name\" = \"pay\"}",
                "workload.weight=10",
                "zone=",
                "zone=\"\"",
                "identity.anchors=-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n",
                "registry=[\"a:1\", \"b:1\"]",
            ],
        );
        let expected = "region = 'eu'\nregistry = ['a:1', 'b:1']\n[workload]\nid = 'pay-2'\nnamespace = 'shop'\nweight = 10\n\
            labels = { 'app.kubernetes.io/name' = 'pay' }\n[identity]\n\
            anchors = \"-----BEGIN CERTIFICATE-----\\nMII=\\n-----END CERTIFICATE-----\\n\"\n";
        assert_eq!(got.unwrap(), expected.parse::<Table>().unwrap());
    }

    #[test]
    fn invalid_override_is_named_in_error() {
        for (setting, error) in [("region", "write KEY=VALUE"), ("region.name=eu", "no table")] {
            let failure = merge_overrides("region = 'eu'\n", &[setting]).unwrap_err();
            assert!(
                failure.to_string().contains(setting) && failure.to_string().contains(error),
                "{failure}"
            );
        }
    }

    #[test]
    fn numeric_looking_names_stay_strings() {
        let got = merge_overrides(
            "\u{feff}region = 'eu'\r\n",
            &["zone=1", "cluster=2024-01-01", "region=true"],
        )
        .unwrap();
        let expected = "region = 'true'\nzone = '1'\ncluster = '2024-01-01'";
        assert_eq!(got, expected.parse::<Table>().unwrap());
    }

    #[test]
    fn workload_names_keep_their_spelling() {
        for name in ["4520031799277581759", "12e4", "0x1f", "1.10"] {
            let (id, label) = (format!("workload.id={name}"), format!("workload.labels.version={name}"));
            let got = merge_overrides("", &[&id, &label, "workload.ports.cluster=7000"]).unwrap();
            let expected = format!("[workload]\nid = '{name}'\nlabels.version = '{name}'\nports.cluster = 7000");
            assert_eq!(got, expected.parse::<Table>().unwrap());
        }
    }

    #[test]
    fn an_endless_file_is_rejected() {
        let failure = ConfigSource::from(Path::new("/dev/zero")).merged_toml().unwrap_err();
        assert!(failure.to_string().contains("`config-size`"), "{failure}");
    }
}
