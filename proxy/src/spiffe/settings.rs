//! The `[spiffe]` section.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use mesh::{identity::TrustDomain, ops::ConfigSection};

/// `[spiffe]`: an identity for the application itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpiffeConfig {
    /// `spiffe.socket`: the Unix socket of the Workload API. Default none.
    pub socket: Option<PathBuf>,
    /// `spiffe.directory`: where to write the certificate, the key and the bundles. Default none.
    pub directory: Option<PathBuf>,
    /// `spiffe.access`: who may open the socket and the files. Default `owner`.
    pub access: FileAccess,
    /// `spiffe.users`: the only user IDs that the socket serves. Default: all that can open it.
    pub users: Option<Vec<u32>>,
    /// `spiffe.federates_with`: the foreign trust domains whose bundles the application gets. Default none.
    pub federates_with: Vec<TrustDomain>,
}

/// Which users get file permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileAccess {
    #[default]
    Owner,
    Group,
    All,
}

impl FileAccess {
    /// Removes the other users' bits from `mode`.
    pub(super) fn restrict(self, mode: u32) -> Permissions {
        let mask = match self {
            Self::Owner => 0o700,
            Self::Group => 0o770,
            Self::All => 0o777,
        };
        Permissions::from_mode(mode & mask)
    }
}

impl SpiffeConfig {
    pub(crate) fn read(file: &ConfigSection, identity_directory: &Path) -> Self {
        let section = file.section("spiffe");
        let [socket, directory] = ["socket", "directory"].map(|key| {
            let path: PathBuf = section.optional(key)?;
            if path.is_relative() {
                section.add_error(key, "must be an absolute path");
            }
            Some(path)
        });
        let access = match section.optional::<String>("access").as_deref() {
            None | Some("owner") => FileAccess::Owner,
            Some("group") => FileAccess::Group,
            Some("all") => FileAccess::All,
            Some(other) => {
                section.add_error("access", format!("{other:?} is not owner, group or all"));
                FileAccess::Owner
            }
        };
        let users: Option<Vec<u32>> = section.optional("users");
        if users.is_some() && directory.is_some() && access == FileAccess::All {
            section.add_error(
                "users",
                "restricts only the socket, but all users could read spiffe.directory; change spiffe.access",
            );
        }
        if directory.as_deref() == Some(identity_directory) {
            section.add_error("directory", "holds the proxy's own key; choose another");
        }
        let federates_with = section.get_or("federates_with", Vec::new());
        section.finish_section();
        Self {
            socket,
            directory,
            access,
            users,
            federates_with,
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.socket.is_some() || self.directory.is_some()
    }

    /// The environment variable by which SPIFFE libraries find the socket.
    pub(crate) fn socket_variable(&self) -> Option<(&'static str, String)> {
        Some((
            "SPIFFE_ENDPOINT_SOCKET",
            format!("unix://{}", self.socket.as_ref()?.display()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_settings_are_rejected() {
        for (text, key) in [
            ("socket = 'api.sock'", "spiffe.socket"),
            ("directory = '/data/identity'", "spiffe.directory"),
            ("access = 'world'", "spiffe.access"),
            ("directory = '/run/svid'\nusers = [7]\naccess = 'all'", "spiffe.users"),
        ] {
            let file = ConfigSection::parse(&format!("[spiffe]\n{text}")).unwrap();
            SpiffeConfig::read(&file, Path::new("/data/identity"));
            let errors = file.finish().unwrap_err().to_string();
            assert!(errors.contains(key), "{errors}");
        }
    }
}
