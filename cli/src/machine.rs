//! This machine as the package sets it up: its directories, the user of the systemd units, and a name for it.

use std::{
    fs::{self, Permissions},
    hash::{DefaultHasher, Hash, Hasher},
    net::{SocketAddr, ToSocketAddrs},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::Command,
};

use crate::failure::{CliError, CliResult, OrFail};

pub(crate) const CONFIG_DIR: &str = "/etc/isthmus";
pub(crate) const STATE_DIR: &str = "/var/lib/isthmus";
pub(crate) const UNIT_USER: &str = "isthmus";
/// Where `isthmus join` leaves a node's token in its data directory. The first start spends it.
pub(crate) const NODE_TOKEN_FILE: &str = "join.token";

/// Whether `host` is an IPv6 address, or a name that has only such addresses.
pub(crate) fn is_ipv6_only(host: &str) -> bool {
    let addresses = mesh::input::format_host_port(host, 0).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.all(|address| address.is_ipv6()))
}

/// Looks a user up in every source that the system has, such as LDAP.
pub(crate) fn find_user_id(user: &str) -> Option<u32> {
    let output = Command::new("id").args(["-u", "--", user]).output().ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

/// Gives what root has written in the data directory of a unit to the unit's user. Leaves any other directory alone.
pub(crate) fn give_to_unit_user(data_dir: &Path) -> CliResult {
    let is_unit_dir = data_dir.parent() == Some(Path::new(STATE_DIR)) && data_dir.exists();
    if !is_unit_dir || !rustix::process::geteuid().is_root() || find_user_id(UNIT_USER).is_none() {
        return Ok(());
    }

    // The mode that systemd gives it. A daemon creates it as private as the data directory.
    fs::set_permissions(STATE_DIR, Permissions::from_mode(0o755))?;

    // `chown` walks the tree without following a link that the user may have put there.
    let failed = format!("cannot give {} to the user {UNIT_USER}", data_dir.display());
    let mut chown = Command::new("chown");
    chown.args(["-RhP", &format!("{UNIT_USER}:")]).arg(data_dir);
    match chown.status().or_fail_with(&failed)?.success() {
        true => Ok(()),
        false => Err(CliError::failed(failed)),
    }
}

/// Overrides a strict umask for a new configuration file, which holds no secret.
pub(crate) fn let_unit_user_read(file: &fs::File) -> std::io::Result<()> {
    file.set_permissions(Permissions::from_mode(0o644))
}

/// The first label of the host name, in the alphabet of IDs.
pub(crate) fn read_host_label() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let label = name.trim().split('.').next().unwrap_or_default().to_ascii_lowercase();
    label.replace(|char: char| !char.is_ascii_alphanumeric(), "-")
}

/// Appends `suffix` to `name`, which is shortened to fit the 63 bytes of an ID.
pub(crate) fn build_instance_id(name: &str, suffix: u32) -> String {
    format!("{}-{suffix:08x}", format!("{name:.54}").trim_end_matches('-'))
}

/// A number that differs between machines, also between copies of one image, and that repeats on the same one.
pub(crate) fn derive_machine_number(advertise: Option<&str>, registry: &[String]) -> u32 {
    let mut nodes = registry.iter().filter_map(|node| node.parse::<SocketAddr>().ok());
    let address = nodes.find_map(|node| mesh::net::own_address::find_route_source(None, node.ip()).ok());
    let mut hasher = DefaultHasher::new();
    (read_host_label(), fs::read("/etc/machine-id").ok(), advertise, address).hash(&mut hasher);
    hasher.finish() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_yields_a_valid_id() {
        let id = build_instance_id(&"ab-".repeat(40), 7);
        assert!(
            mesh::model::WorkloadId::parse(&id).is_ok() && id.ends_with("ab-00000007"),
            "{id}"
        );
    }
}
