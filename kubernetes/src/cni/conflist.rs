//! Adds the plugin to the node's network configuration, and removes it. The file belongs to the network's own
//! installer, so nothing else in it changes, and no configuration is ever created.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use mesh::input::{CONFIG_SIZE, read_text};
use serde_json::{Value, json};
use thiserror::Error;

use super::{PLUGIN, files::replace_file};

/// The extensions of the files that runtimes load.
const EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

#[derive(Debug, Error)]
pub(super) enum ConflistError {
    #[error("{0} has no network configuration; wait for the network's own plugin, or set cni.confDir")]
    Missing(PathBuf),
    #[error("{0} is not a .conflist with a list of plugins, so no plugin can be chained to it")]
    NoList(PathBuf),
    #[error("{0} has none of the network's plugins, so the runtime may not look there; set cni.binDir")]
    WrongBinDir(PathBuf),
    #[error("cannot update {0}")]
    Io(PathBuf, #[source] io::Error),
}

/// Makes sure that the configuration in use lists the plugin. Returns the file's path if it had to change.
pub(super) fn chain_plugin(conf_dir: &Path, bin_dir: &Path, socket: &Path) -> Result<Option<PathBuf>, ConflistError> {
    let files = list_configurations(conf_dir).map_err(|error| ConflistError::Io(conf_dir.into(), error))?;
    let Some(path) = files.into_iter().next() else {
        return Err(ConflistError::Missing(conf_dir.into()));
    };
    let entry = json!({"type": PLUGIN, "socket": socket.to_string_lossy()});
    // k3s links its plugins into a directory that the agent does not mount, so links are not followed.
    let exists = |name: &str| bin_dir.join(name).symlink_metadata().is_ok_and(|found| !found.is_dir());
    let is_installed = |plugin: &Value| {
        plugin["type"]
            .as_str()
            .is_some_and(|name| name != PLUGIN && exists(name))
    };
    let is_changed = update_file(&path, |plugins| {
        // A listed plugin that the runtime cannot find would stop every pod.
        match plugins.iter().any(is_installed) {
            true => Ok(set_entry(plugins, Some(&entry))),
            false => Err(ConflistError::WrongBinDir(bin_dir.into())),
        }
    })?;
    Ok(is_changed.then_some(path))
}

/// Removes the plugin from every configuration, since the one in use may have changed.
pub(super) fn unchain_plugin(conf_dir: &Path) -> Result<(), ConflistError> {
    let files = list_configurations(conf_dir).map_err(|error| ConflistError::Io(conf_dir.into(), error))?;
    for path in files {
        match update_file(&path, |plugins| Ok(set_entry(plugins, None))) {
            Ok(_) | Err(ConflistError::NoList(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The configurations by name. The runtime uses the first.
fn list_configurations(conf_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(conf_dir)? {
        let path = entry?.path();
        if path.is_file() && EXTENSIONS.iter().any(|known| has_extension(&path, known)) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

/// Edits a file's list of plugins. Returns, as `edit` does, whether it changed.
fn update_file(
    path: &Path,
    edit: impl FnOnce(&mut Vec<Value>) -> Result<bool, ConflistError>,
) -> Result<bool, ConflistError> {
    let failed = |error| ConflistError::Io(path.into(), error);
    let read = || read_text(path, &CONFIG_SIZE).map_err(failed);
    let before = read()?;
    let mut config: Value = serde_json::from_str(&before).unwrap_or_default();
    let plugins = config.get_mut("plugins").and_then(Value::as_array_mut);
    let Some(plugins) = plugins.filter(|plugins| !plugins.is_empty() && has_extension(path, "conflist")) else {
        return Err(ConflistError::NoList(path.into()));
    };
    if !edit(plugins)? {
        return Ok(false);
    }
    let target = fs::canonicalize(path).map_err(failed)?;
    let permissions = fs::metadata(&target).map_err(failed)?.permissions();
    // Do not undo a write by the network's installer in the meantime.
    let is_current = || read().is_ok_and(|now| now == before);
    replace_file(&target, &format!("{config:#}\n"), permissions, is_current).map_err(failed)?;
    Ok(true)
}

/// Sets or removes the entry, and returns whether the list changed. A correct entry keeps its place, so that two agents
/// that each append their plugin do not take turns forever.
fn set_entry(plugins: &mut Vec<Value>, entry: Option<&Value>) -> bool {
    if plugins.iter().filter(|plugin| plugin["type"] == PLUGIN).eq(entry) {
        return false;
    }
    plugins.retain(|plugin| plugin["type"] != PLUGIN);
    plugins.extend(entry.cloned());
    true
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    const NETWORK: &str = r#"{"cniVersion": "0.3.1", "name": "net", "plugins": [{"type": "ptp", "mtu": 1500}]}"#;

    fn read_json(path: &Path) -> Value {
        serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
    }

    #[test]
    fn plugin_is_chained_to_the_configuration_in_use_and_removed_from_all() {
        let directory = tempfile::tempdir().unwrap();
        let (root, socket) = (directory.path(), Path::new("/run/agent.sock"));
        let [first, second] = ["05-new.conflist", "10-old.conflist"].map(|name| root.join(name));
        fs::write(root.join("00-notes.txt"), "").unwrap();
        fs::write(root.join("99-loopback.conf"), r#"{"type": "loopback"}"#).unwrap();
        fs::write(&second, NETWORK).unwrap();
        fs::set_permissions(&second, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(
            chain_plugin(root, root, socket),
            Err(ConflistError::WrongBinDir(_))
        ));
        assert_eq!(fs::read_to_string(&second).unwrap(), NETWORK);
        fs::write(root.join("ptp"), "").unwrap();
        assert_eq!(chain_plugin(root, root, socket).unwrap(), Some(second.clone()));
        assert_eq!(chain_plugin(root, root, socket).unwrap(), None);
        assert_eq!(
            read_json(&second)["plugins"],
            json!([{"type": "ptp", "mtu": 1500}, {"type": PLUGIN, "socket": "/run/agent.sock"}])
        );
        assert_eq!(fs::metadata(&second).unwrap().permissions().mode() & 0o777, 0o600);

        fs::write(root.join("target"), NETWORK).unwrap();
        symlink("target", &first).unwrap();
        assert_eq!(chain_plugin(root, root, socket).unwrap(), Some(first.clone()));
        assert!(first.is_symlink());

        unchain_plugin(root).unwrap();
        let original: Value = serde_json::from_str(NETWORK).unwrap();
        assert_eq!([read_json(&first), read_json(&second)], [original.clone(), original]);
        assert_eq!(fs::read_dir(root).unwrap().count(), 6, "no temporary file is left");
    }

    #[test]
    fn anything_but_a_plugin_list_is_left_alone() {
        for (name, text) in [
            ("10-half.conflist", &NETWORK[..40]),
            ("10-empty.conflist", r#"{"plugins": []}"#),
            ("10-array.conflist", "[]"),
            ("10-single.conf", r#"{"type": "bridge"}"#),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let chain = || chain_plugin(directory.path(), directory.path(), Path::new("/run/agent.sock"));
            assert!(matches!(chain(), Err(ConflistError::Missing(_))));
            fs::write(directory.path().join(name), text).unwrap();
            assert!(matches!(chain(), Err(ConflistError::NoList(_))), "{name}");
            assert_eq!(fs::read_to_string(directory.path().join(name)).unwrap(), text);
        }
    }

    #[test]
    fn a_correct_entry_keeps_its_place_and_a_stale_one_is_replaced() {
        let [own, stale] = ["new", "old"].map(|socket| json!({"type": PLUGIN, "socket": socket}));
        let [network, other] = ["ptp", "other"].map(|name| json!({"type": name}));
        assert!(!set_entry(
            &mut vec![network.clone(), own.clone(), other.clone()],
            Some(&own)
        ));
        let mut plugins = vec![network.clone(), stale, other.clone()];
        assert!(set_entry(&mut plugins, Some(&own)));
        assert_eq!(plugins, [network, other, own]);
    }

    #[test]
    fn network_plugin_may_link_to_a_directory_that_is_not_mounted() {
        let directory = tempfile::tempdir().unwrap();
        let (root, list) = (directory.path(), directory.path().join("10-net.conflist"));
        fs::write(&list, NETWORK).unwrap();
        symlink(root.join("not-mounted/cni"), root.join("ptp")).unwrap();
        assert_eq!(chain_plugin(root, root, &root.join("agent.sock")).unwrap(), Some(list));
    }
}
