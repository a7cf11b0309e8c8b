//! Configuration keys, read from the error with which a daemon rejects an unknown key: it lists the keys of that table.

use std::fs;

use toml::{Table, Value};

use crate::{IsthmusBinary, PublicInterfaceItems};

const DAEMONS: [&str; 7] = [
    "registry",
    "gateway",
    "proxy",
    "controller",
    "shared-proxy",
    "ingress",
    "egress-gateway",
];
/// An unknown key that is added to every table, so that no daemon actually starts.
const UNKNOWN: &str = "unknown_key";

/// Lists configuration keys, such as `proxy outbound.listen` and `proxy service[].port`.
pub(crate) fn list_config_keys(binary: &IsthmusBinary) -> PublicInterfaceItems {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.toml");
    let mut entries = PublicInterfaceItems::new();
    for daemon in DAEMONS {
        // Each round writes the keys found so far as TOML tables, so that the daemon's errors list the keys one level
        // deeper.
        let (mut keys, mut arrays) = (PublicInterfaceItems::new(), PublicInterfaceItems::new());
        loop {
            fs::write(&file, build_unknown_key_config("", &keys, &arrays).to_string()).unwrap();
            let errors = binary.run(&[daemon, "--config", file.to_str().unwrap()]).stderr;
            let before = keys.len() + arrays.len();
            for line in String::from_utf8(errors).unwrap().lines() {
                collect_keys_from_error(&line.trim().replace("[0]", "[]"), &mut keys, &mut arrays);
            }
            if keys.len() + arrays.len() == before {
                break;
            }
        }
        entries.extend(keys.iter().map(|key| format!("{daemon} {key}")));
    }
    entries
}

fn collect_keys_from_error(error: &str, keys: &mut PublicInterfaceItems, arrays: &mut PublicInterfaceItems) {
    let Some((key, text)) = error.split_once(": ") else {
        return;
    };
    if text.ends_with("expected an array of tables") {
        arrays.insert(key.to_owned());
    }
    if let (Some(table), Some((_, known))) = (key.strip_suffix(UNKNOWN), text.split_once("known here: ")) {
        keys.extend(known.split(", ").map(|name| format!("{table}{name}")));
    }
}

/// Builds a TOML table with the known keys under `prefix`, plus an unknown key that makes the daemon list the valid
/// ones.
fn build_unknown_key_config(prefix: &str, keys: &PublicInterfaceItems, arrays: &PublicInterfaceItems) -> Table {
    let mut table = Table::from_iter([(UNKNOWN.to_owned(), Value::Boolean(true))]);
    for key in keys {
        let Some(name) = key.strip_prefix(prefix).filter(|name| !name.contains('.')) else {
            continue;
        };
        let value = match arrays.contains(key) {
            true => Value::Array(vec![
                build_unknown_key_config(&format!("{key}[]."), keys, arrays).into(),
            ]),
            false => build_unknown_key_config(&format!("{key}."), keys, arrays).into(),
        };
        table.insert(name.to_owned(), value);
    }
    table
}
