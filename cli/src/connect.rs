//! Finds a region's registry nodes from the flags and the credentials directory, and connects to one of them.

use std::path::Path;

use mesh::{
    identity::LocalIdentity,
    input::{check_host_port, read_credential},
    net::nodes,
};
use tonic::{Code, Response, Status};

use crate::{
    args::GlobalOptions,
    failure::{CliError, CliResult, OrFail},
    render::print_stderr,
};

pub(crate) use admin_client::{BUNDLE_FILE, RegistryAdminClient, load_credentials, rpc};

/// The default API address of a registry node.
const DEFAULT_ADDRESS: &str = "127.0.0.1:15012";
/// File in the credentials directory with the initial registry addresses. `NODES_FILE` caches the last reported ones.
pub(crate) const REGISTRY_FILE: &str = "registry";
const NODES_FILE: &str = "nodes";

/// Connects to the first reachable node. Without `--local`, prefers one that has a quorum.
pub(crate) async fn connect_registry(
    global: &GlobalOptions,
    identity: LocalIdentity,
) -> CliResult<RegistryAdminClient> {
    let addresses = list_all_addresses(global)?;
    let mut client = RegistryAdminClient::dial(&addresses, identity.clone(), global.timeout).await?;
    if !global.local {
        client = client.prefer_quorum(&addresses, identity).await;
    }
    Ok(client
        .with_local_reads(global.local)
        .with_nodes_file(global.credentials.join(NODES_FILE)))
}

/// The configured addresses, then the cached ones.
pub(crate) fn list_all_addresses(global: &GlobalOptions) -> CliResult<Vec<String>> {
    let first = find_registry_addresses(&global.registry, &global.credentials)?;
    let fallbacks = load_fallback_addresses(&global.registry, &global.credentials, &first);
    Ok([first, fallbacks].concat())
}

/// Returns the given addresses, or else those in the credentials directory, or else the default.
pub(crate) fn find_registry_addresses(given: &[String], dir: &Path) -> CliResult<Vec<String>> {
    let addresses: Vec<String> = if given.is_empty() {
        let path = dir.join(REGISTRY_FILE);
        let text = match read_credential(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::FileTooLarge => {
                return Err(error).or_fail_with(format!("cannot read {}", path.display()));
            }
            text => text.unwrap_or_default(),
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        lines.map(str::to_owned).collect()
    } else {
        given.to_vec()
    };
    let mut usable = addresses.clone();
    usable.retain(|address| check_host_port(address).is_ok());
    for address in &addresses {
        if let Err(error) = check_host_port(address) {
            let text = format!("registry address {address:?} {error}; write for example {DEFAULT_ADDRESS}");
            if usable.is_empty() {
                return Err(CliError::usage(text));
            }
            print_stderr(&format!("warning: {text}"));
        }
    }
    if addresses.is_empty() {
        return Ok(vec![DEFAULT_ADDRESS.to_owned()]);
    }
    Ok(usable)
}

/// Returns the cached registry node addresses that are not in `first`. Empty if the operator gave addresses explicitly.
pub(crate) fn load_fallback_addresses(given: &[String], dir: &Path, first: &[String]) -> Vec<String> {
    if !given.is_empty() {
        return Vec::new();
    }
    let mut reported = nodes::load_node_addresses(&dir.join(NODES_FILE)).unwrap_or_default();
    reported.retain(|node| !first.contains(node));
    reported
}

/// Maps the status of an older registry, or of one that is being upgraded, to `None`.
pub(crate) fn none_if_unimplemented<T>(result: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    match result {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        result => result.map(|response| response.map(Some)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::CliExitCode;

    #[test]
    fn registry_address_precedence_is_flag_then_file_then_default() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(find_registry_addresses(&[], dir.path()).unwrap(), [DEFAULT_ADDRESS]);
        std::fs::write(dir.path().join("registry"), "10.0.0.1:15012\n\n10.0.0.2:15012\n").unwrap();
        assert_eq!(
            find_registry_addresses(&[], dir.path()).unwrap(),
            ["10.0.0.1:15012", "10.0.0.2:15012"]
        );
        std::fs::write(dir.path().join("nodes"), "10.0.0.2:15012\n10.0.0.3:15012\n").unwrap();
        let first = find_registry_addresses(&[], dir.path()).unwrap();
        assert_eq!(load_fallback_addresses(&[], dir.path(), &first), ["10.0.0.3:15012"]);
        let given = ["[::1]:1".to_owned()];
        assert!(
            load_fallback_addresses(&given, dir.path(), &given).is_empty(),
            "an explicit address disables fallbacks"
        );
        assert_eq!(find_registry_addresses(&given, dir.path()).unwrap(), given);
    }

    #[test]
    fn malformed_address_is_a_usage_error_that_shows_it() {
        for text in ["localhost", ":15012", "host:0", "host:port"] {
            let failure = find_registry_addresses(&[text.to_owned()], Path::new("/nowhere")).unwrap_err();
            assert_eq!(failure.exit, CliExitCode::Usage, "{text}");
            assert!(failure.to_string().contains(text), "{failure}");
        }
    }

    #[test]
    fn missing_credentials_error_names_directory_and_flag() {
        let failure = load_credentials(Path::new("/nowhere/at/all")).unwrap_err();
        let text = failure.to_string();
        assert!(
            text.contains("/nowhere/at/all") && text.contains("--credentials"),
            "{text}"
        );
    }

    #[test]
    fn malformed_address_beside_a_usable_one_is_skipped() {
        let given = ["https://a:1", "b:1"].map(str::to_owned);
        assert_eq!(find_registry_addresses(&given, Path::new("/nowhere")).unwrap(), ["b:1"]);
    }
}
