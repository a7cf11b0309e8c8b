//! Reads TOML configuration key by key, so that one run reports every error in a file, including unknown keys. A serde
//! derive would stop at the first.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use thiserror::Error;
use toml::{Table, Value};

use crate::input::{BOM, CONFIG_DEPTH, CONFIG_SIZE, NOT_UTF8, check_host_port};

/// All errors in a configuration file, each with its key and a suggested fix.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.0.len() == 1 { "fault" } else { "faults" };
        write!(f, "{} {noun}: {}", self.0.len(), self.0.join("; "))
    }
}

/// A type that can be parsed from a TOML value.
pub trait ConfigValue: Sized {
    /// Parses `value`. The error is a message that is printed after the key's name.
    fn read(value: &Value) -> Result<Self, String>;
}

fn describe_type_mismatch(value: &Value, expected: &str) -> String {
    format!("{} is a {}; expected {expected}", value, value.type_str())
}

fn expect_str<'a>(value: &'a Value, expected: &str) -> Result<&'a str, String> {
    value.as_str().ok_or_else(|| describe_type_mismatch(value, expected))
}

impl ConfigValue for bool {
    fn read(value: &Value) -> Result<Self, String> {
        value
            .as_bool()
            .ok_or_else(|| describe_type_mismatch(value, "true or false"))
    }
}

impl ConfigValue for PathBuf {
    fn read(value: &Value) -> Result<Self, String> {
        let path = value.as_str().filter(|path| !path.is_empty());
        path.map(Into::into)
            .ok_or_else(|| describe_type_mismatch(value, "a path"))
    }
}

impl ConfigValue for Duration {
    fn read(value: &Value) -> Result<Self, String> {
        let text = expect_str(value, "a duration such as \"500ms\" or \"5s\"")?;
        humantime::parse_duration(text)
            .map_err(|error| format!("{text:?}: {error}; write for example \"500ms\" or \"5s\""))
    }
}

macro_rules! integer {
    ($($kind:ty),*) => {$(
        impl ConfigValue for $kind {
            fn read(value: &Value) -> Result<Self, String> {
                let number = value.as_integer().ok_or_else(|| describe_type_mismatch(value, "a whole number"))?;
                Self::try_from(number).map_err(|_| format!("{number} is not between {} and {}", Self::MIN, Self::MAX))
            }
        }
    )*};
}
integer!(u16, u32, u64, usize);

impl ConfigValue for f64 {
    fn read(value: &Value) -> Result<Self, String> {
        match *value {
            Value::Float(number) if number.is_finite() => Ok(number),
            Value::Integer(whole) => Ok(whole as Self),
            _ => Err(describe_type_mismatch(value, "a number")),
        }
    }
}

impl ConfigValue for SocketAddr {
    fn read(value: &Value) -> Result<Self, String> {
        let text = expect_str(value, "an address such as \"127.0.0.1:15012\"")?;
        text.parse()
            .map_err(|_| format!("{text:?} is not an address; write for example \"127.0.0.1:15012\" or \"[::]:15012\""))
    }
}

impl<T: ConfigValue> ConfigValue for Vec<T> {
    fn read(value: &Value) -> Result<Self, String> {
        let items = value
            .as_array()
            .ok_or_else(|| describe_type_mismatch(value, "a list"))?;
        items.iter().map(T::read).collect()
    }
}

/// A table with arbitrary keys, such as labels.
impl<T: ConfigValue> ConfigValue for BTreeMap<String, T> {
    fn read(value: &Value) -> Result<Self, String> {
        let table = value
            .as_table()
            .ok_or_else(|| describe_type_mismatch(value, "a table"))?;
        let read = |(key, value): (&String, &Value)| match T::read(value) {
            Ok(value) => Ok((key.clone(), value)),
            Err(error) => Err(format!("{key}: {error}")),
        };
        table.iter().map(read).collect()
    }
}

impl ConfigValue for String {
    fn read(value: &Value) -> Result<Self, String> {
        expect_str(value, "a string").map(str::to_owned)
    }
}

impl ConfigValue for crate::model::WorkloadId {
    fn read(value: &Value) -> Result<Self, String> {
        Self::for_machine(expect_str(value, "a string")?).map_err(|error| error.to_string())
    }
}

/// Implements `ConfigValue` for types that implement `FromStr`.
macro_rules! text_setting {
    ($($kind:ty),* $(,)?) => {$(
        impl ConfigValue for $kind {
            fn read(value: &Value) -> Result<Self, String> {
                expect_str(value, "a string")?.parse::<Self>().map_err(|error| error.to_string())
            }
        }
    )*};
}

text_setting!(
    crate::model::RegionId,
    crate::model::ClusterId,
    crate::model::Zone,
    crate::model::Namespace,
    crate::model::ServiceAccount,
    crate::model::ServiceName,
    crate::model::TenantId,
    crate::model::GatewayId,
    crate::model::Protocol,
    mesh_core::spiffe::TrustDomain,
    mesh_core::spiffe::SpiffeId,
);

/// Returns the keys whose values differ between two files, such as `service[0].port`. Empty if either file is not valid
/// TOML.
#[must_use]
pub fn diff_config_keys(before: &str, after: &str) -> Vec<String> {
    let read = |text: &str| {
        let mut all = BTreeMap::new();
        flatten_toml("", &Value::Table(text.parse().ok()?), &mut all);
        Some(all)
    };
    let (Some(before), Some(after)) = (read(before), read(after)) else {
        return Vec::new();
    };
    let keys: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let differing = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
    differing.cloned().collect()
}

fn flatten_toml(path: &str, value: &Value, all: &mut BTreeMap<String, Value>) {
    match value {
        Value::Table(table) => {
            for (key, value) in table {
                flatten_toml(&join_key(path, key), value, all);
            }
        }
        Value::Array(items) if items.iter().any(Value::is_table) => {
            for (at, item) in items.iter().enumerate() {
                flatten_toml(&format!("{path}[{at}]"), item, all);
            }
        }
        value => drop(all.insert(path.to_owned(), value.clone())),
    }
}

/// Appends a key to the dotted path of its table.
fn join_key(path: &str, key: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    format!("{path}{dot}{key}")
}

fn parse_toml(text: &str) -> Result<Table, String> {
    CONFIG_SIZE.check(text.len()).map_err(|limit| limit.to_string())?;
    text.trim_start_matches(BOM).parse().map_err(|error: toml::de::Error| {
        if error.message().contains("recursion") {
            CONFIG_DEPTH.to_string()
        } else {
            format!("not TOML: {}", error.to_string().trim())
        }
    })
}

/// One table of a configuration file. Tracks which keys were read, so that `finish` can report the rest as unknown.
pub struct ConfigSection {
    path: String,
    table: Table,
    known_keys: RefCell<BTreeSet<String>>,
    errors: Rc<RefCell<Vec<String>>>,
}

impl ConfigSection {
    /// Parses a file and returns its root table.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let table = parse_toml(text).map_err(|error| ConfigErrors(vec![error]))?;
        Ok(Self {
            path: String::new(),
            table,
            known_keys: RefCell::default(),
            errors: Rc::default(),
        })
    }

    /// Reads an optional key. An invalid value is recorded as an error and yields `None`.
    pub fn optional<T: ConfigValue>(&self, key: &str) -> Option<T> {
        let value = self.lookup(key)?;
        if value.to_string().contains(char::REPLACEMENT_CHARACTER) {
            self.add_error(key, NOT_UTF8);
            return None;
        }
        T::read(value).map_err(|error| self.add_error(key, error)).ok()
    }

    /// Returns the raw value of a key, and marks the key as known.
    fn lookup(&self, key: &str) -> Option<&Value> {
        self.known_keys.borrow_mut().insert(key.to_owned());
        self.table.get(key)
    }

    /// Reads an optional key, returning `default` if it is absent or invalid.
    pub fn get_or<T: ConfigValue>(&self, key: &str, default: T) -> T {
        self.optional(key).unwrap_or(default)
    }

    /// Like [`Self::get_or`], and records `error` if the value is zero.
    #[doc(hidden)]
    pub fn get_nonzero<T: ConfigValue + Default + PartialEq>(&self, key: &str, default: T, error: &str) -> T {
        let value = self.get_or(key, default);
        if value == T::default() {
            self.add_error(key, error);
        }
        value
    }

    /// Reads a timeout, which must not be zero.
    #[doc(hidden)]
    pub fn get_timeout(&self, key: &str, default: Duration) -> Duration {
        self.get_nonzero(key, default, "must be longer than zero")
    }

    /// Reads a limit, which must not be zero.
    #[doc(hidden)]
    pub fn get_limit<T: ConfigValue + Default + PartialEq>(&self, key: &str, default: T) -> T {
        self.get_nonzero(key, default, "must be at least 1")
    }

    /// Records an error unless `text`, the value of `key`, is `host:port`.
    #[doc(hidden)]
    pub fn check_host_port(&self, key: &str, text: &str) {
        if let Err(error) = check_host_port(text) {
            self.add_error(key, format!("{text:?} {error}"));
        }
    }

    /// Reads the required key `registry`: the addresses of the region's registry nodes. One usable address is enough.
    #[doc(hidden)]
    pub fn registry_addresses(&self) -> Option<Vec<String>> {
        let addresses: Vec<String> = self.required("registry")?;
        if addresses.iter().all(|address| check_host_port(address).is_err()) {
            for (at, address) in addresses.iter().enumerate() {
                self.check_host_port(&format!("registry[{at}]"), address);
            }
        }
        if addresses.is_empty() {
            self.add_error("registry", "is empty; list at least one node of the region's registry");
        }
        Some(addresses)
    }

    /// Reads a required key. If it is missing or invalid, returns `None` and records an error, so that [`Self::finish`]
    /// fails.
    pub fn required<T: ConfigValue>(&self, key: &str) -> Option<T> {
        if !self.has(key) {
            self.add_error(key, "is missing");
        }
        self.optional(key)
    }

    /// Records an error for `key`, such as a conflict between two keys.
    pub fn add_error(&self, key: &str, error: impl fmt::Display) {
        let path = match key {
            "" => self.path.clone(),
            key => join_key(&self.path, key),
        };
        self.errors.borrow_mut().push(format!("{path}: {error}"));
    }

    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.table.contains_key(key)
    }

    /// Returns a nested table, empty if absent. Call `finish_section` on it to report its unknown keys.
    #[must_use]
    pub fn section(&self, key: &str) -> Self {
        let table = self.lookup(key).and_then(|value| self.expect_table(key, value));
        self.child_section(key, table.unwrap_or_default())
    }

    /// Returns an array of tables, empty if absent.
    #[must_use]
    pub fn sections(&self, key: &str) -> Vec<Self> {
        let Some(value) = self.lookup(key) else {
            return Vec::new();
        };
        let Some(items) = value.as_array() else {
            self.add_error(key, describe_type_mismatch(value, "an array of tables"));
            return Vec::new();
        };
        let item = |(at, item)| {
            let key = format!("{key}[{at}]");
            Some(self.child_section(&key, self.expect_table(&key, item)?))
        };
        items.iter().enumerate().filter_map(item).collect()
    }

    fn expect_table(&self, key: &str, value: &Value) -> Option<Table> {
        if !value.is_table() {
            self.add_error(key, describe_type_mismatch(value, "a table"));
        }
        value.as_table().cloned()
    }

    fn child_section(&self, key: &str, table: Table) -> Self {
        Self {
            path: join_key(&self.path, key),
            table,
            known_keys: RefCell::default(),
            errors: Rc::clone(&self.errors),
        }
    }

    /// Records an error for each key in this table that was not read.
    pub fn finish_section(&self) {
        let known_keys = self.known_keys.borrow();
        for key in self.table.keys().filter(|key| !known_keys.contains(*key)) {
            let known: Vec<_> = known_keys.iter().map(String::as_str).collect();
            self.add_error(key, format!("is unknown; known here: {}", known.join(", ")));
        }
    }

    /// Finishes reading the file.
    ///
    /// # Errors
    /// Returns every missing, invalid or unknown key.
    pub fn finish(self) -> Result<(), ConfigErrors> {
        self.finish_section();
        let errors = self.errors.take();
        errors.is_empty().then_some(()).ok_or(ConfigErrors(errors))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::RegionId;

    #[test]
    fn all_errors_are_reported_together() {
        let file = ConfigSection::parse("region = 'EU'\nlisten = 5\n[raft]\nheartbeat = 'soon'\nheartbeet = 1\n")
            .expect("TOML");
        let _: Option<RegionId> = file.required("region");
        let _: Option<SocketAddr> = file.required("listen");
        let _: Option<PathBuf> = file.required("data");
        let raft = file.section("raft");
        let _ = raft.get_or("heartbeat", Duration::from_millis(100));
        raft.finish_section();
        let errors = file.finish().expect_err("five faults");
        assert_eq!(errors.0.len(), 5, "{errors}");
        for (error, start) in errors.0.iter().zip([
            "region:",
            "listen:",
            "data: is missing",
            "raft.heartbeat:",
            "raft.heartbeet: is unknown",
        ]) {
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn changed_keys_lists_full_key_paths() {
        let before = "region = 'eu'\n[drain]\ndelay = '1s'\n[[service]]\nname = 'pay'\nport = 80\n";
        let after = "region = 'eu'\nzone = 'b'\n[[service]]\nname = 'pay'\nport = 81\n";
        assert_eq!(
            diff_config_keys(before, after),
            ["drain.delay", "service[0].port", "zone"]
        );
        assert!(diff_config_keys(before, before).is_empty() && diff_config_keys(before, "[").is_empty());
    }

    #[test]
    fn absent_values_take_their_defaults() {
        let file = ConfigSection::parse("").expect("empty is TOML");
        assert_eq!(file.get_or("heartbeat", Duration::from_secs(1)), Duration::from_secs(1));
        assert!(file.sections("upstream").is_empty());
        file.finish().expect("no faults");
    }

    #[test]
    fn a_file_over_a_limit_is_rejected_with_its_name() {
        for (text, limit) in [
            (format!("a = {}", "[".repeat(100_000)), "`config-depth`"),
            (format!("{}a = 1", "a.".repeat(1_000)), "`config-depth`"),
            ("#".repeat(CONFIG_SIZE.max + 1), "`config-size`"),
        ] {
            let error = ConfigSection::parse(&text).err().expect("rejected").to_string();
            assert!(error.contains(limit), "{limit}: {error}");
        }
    }

    #[test]
    fn a_legacy_encoding_is_an_error_only_in_a_value() {
        let text = crate::input::decode_text(b"# caf\xe9\r\nzone = 'a'\r\ndata_dir = 'caf\xe9'\r\n".to_vec());
        let file = ConfigSection::parse(&text).expect("TOML");
        assert_eq!(file.optional::<String>("zone").as_deref(), Some("a"));
        assert_eq!(file.optional::<PathBuf>("data_dir"), None);
        assert_eq!(file.finish(), Err(ConfigErrors(vec![format!("data_dir: {NOT_UTF8}")])));
    }

    #[test]
    fn registry_list_needs_one_usable_address() {
        for (list, is_ok) in [
            ("'https://a:1', 'b:1'", true),
            ("'https://a:1', 'b'", false),
            ("", false),
        ] {
            let file = ConfigSection::parse(&format!("registry = [{list}]")).unwrap();
            assert!(file.registry_addresses().is_some());
            assert_eq!(file.finish().is_ok(), is_ok, "{list}");
        }
    }
}
