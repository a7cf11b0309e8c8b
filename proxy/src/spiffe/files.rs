//! Writes the application's credentials as files. Each name is a link through `..data`, as in a Kubernetes volume, so
//! one rename replaces them all. Does blocking I/O.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, symlink},
    path::Path,
};

use mesh::identity::{TrustBundle, encode_pem};

use super::{FileAccess, credentials::ApplicationCredentials};

const CURRENT_LINK: &str = "..data";
/// Starts the names of versions and temporary links. Nothing else is ever removed.
const VERSION_PREFIX: &str = "..svid-";

pub(super) fn render_files(credentials: &ApplicationCredentials) -> [(&'static str, String); 4] {
    let svid = &credentials.svid;
    let chain = svid.chain().iter().map(|der| encode_pem("CERTIFICATE", der));
    let bundles = credentials.bundles.values().map(|bundle| &**bundle);
    [
        ("svid.pem", chain.collect()),
        ("svid_key.pem", encode_pem("PRIVATE KEY", svid.key_pkcs8())),
        ("svid_bundle.pem", credentials.own_bundle.pem()),
        ("bundle_map.json", TrustBundle::to_json_map(bundles)),
    ]
}

/// Creates a directory and its parents, whatever the umask. Existing ones keep their permissions.
pub(super) fn create_directory(path: &Path, access: FileAccess) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|path| !path.is_dir()).collect();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    missing
        .into_iter()
        .try_for_each(|path| fs::set_permissions(path, access.restrict(0o755)))
}

pub(super) fn replace_files(directory: &Path, files: &[(&str, String)], access: FileAccess) -> io::Result<()> {
    create_directory(directory, access)?;
    remove_unused_versions(directory)?;
    let name = generate_version_name();
    let version = directory.join(&name);
    // Private until each file has its permissions.
    fs::DirBuilder::new().mode(0o700).create(&version)?;
    for (name, text) in files {
        let mut file = fs::File::create_new(version.join(name))?;
        file.set_permissions(access.restrict(0o644))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
    }
    fs::set_permissions(&version, access.restrict(0o755))?;
    replace_link(directory, CURRENT_LINK, &name)?;
    // Replacing the links also notifies programs that watch one file name.
    files
        .iter()
        .try_for_each(|(name, _)| replace_link(directory, name, &format!("{CURRENT_LINK}/{name}")))
}

/// Keeps the current version, which a program may be reading.
fn remove_unused_versions(directory: &Path) -> io::Result<()> {
    let current = fs::read_link(directory.join(CURRENT_LINK)).unwrap_or_default();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if name.to_string_lossy().starts_with(VERSION_PREFIX) && name != current.as_os_str() {
            fs::remove_dir_all(directory.join(name))?;
        }
    }
    Ok(())
}

fn replace_link(directory: &Path, name: &str, target: &str) -> io::Result<()> {
    let temporary = directory.join(generate_version_name());
    symlink(target, &temporary)?;
    fs::rename(temporary, directory.join(name))
}

fn generate_version_name() -> String {
    format!("{VERSION_PREFIX}{:016x}", fastrand::u64(..))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn files_change_together_and_old_versions_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("svid");
        let write = |second: &str, text: &str| {
            replace_files(
                &directory,
                &[("key", text.into()), (second, text.into())],
                FileAccess::Group,
            )
        };
        let read = || ["key", "chain"].map(|name| fs::read_to_string(directory.join(name)).unwrap());
        write("chain", "1").unwrap();
        write("missing/chain", "2").unwrap_err();
        assert_eq!(read(), ["1", "1"]);
        write("chain", "3").unwrap();
        write("chain", "4").unwrap();
        assert_eq!(read(), ["4", "4"]);
        assert_eq!(
            fs::read_dir(&directory).unwrap().count(),
            5,
            "three links and two versions"
        );
        assert_eq!(directory.join("key").metadata().unwrap().mode() & 0o777, 0o640);
    }
}
