//! `export` and `unexport --from` against a registry of release 0.1.0. Such a registry replaces the regions of an export,
//! ignores `from` and does not return the result, so the command computes the new regions itself.

use proto::admin::v1::{Export, ExportChanged, ReadOptions, RemoveExportRequest, StatusRequest};

use crate::{
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
};

/// The highest feature level that a registry of release 0.1.0 reports.
const LEVEL_MAX: u32 = 2;

/// Whether the node that the client is connected to runs release 0.1.0.
pub(super) async fn is_legacy_registry(client: &RegistryAdminClient) -> CliResult<bool> {
    let status = rpc!(client.get_status(StatusRequest { read: None })).await?;
    // Release 0.2.0 also reports version 0.1.0, but with a higher feature level.
    Ok(status.version == "0.1.0" && status.level <= LEVEL_MAX)
}

/// Exports the service to the regions of `export`, in addition to those it is already exported to.
pub(super) async fn add_export_regions(client: &RegistryAdminClient, export: Export) -> CliResult<ExportChanged> {
    let current = fetch_export(client, &export.service).await?.unwrap_or_default();
    replace_export(client, merge_exports(export, current)).await
}

pub(super) async fn replace_export(client: &RegistryAdminClient, export: Export) -> CliResult<ExportChanged> {
    let done = rpc!(client.put_export(export.clone())).await?;
    let export = Some(export);
    Ok(ExportChanged { export, ..done })
}

/// Removes the regions in `request.from`, and the export if none is left.
pub(super) async fn remove_export_regions(
    client: &RegistryAdminClient,
    request: RemoveExportRequest,
) -> CliResult<ExportChanged> {
    let not_found = || CliError::not_found(format!("export {:?} not found", request.service));
    let mut export = fetch_export(client, &request.service).await?.ok_or_else(not_found)?;
    if std::mem::take(&mut export.to_all) {
        let list = rpc!(client.list_peers(ReadOptions::default())).await?;
        export.to = list.peers.into_iter().map(|peer| peer.region).collect();
    }
    export.to.retain(|region| !request.from.contains(region));
    if !export.to.is_empty() {
        return replace_export(client, export).await;
    }
    rpc!(client.remove_export(request)).await
}

async fn fetch_export(client: &RegistryAdminClient, service: &str) -> CliResult<Option<Export>> {
    let list = rpc!(client.list_exports(ReadOptions::default())).await?;
    Ok(list.exports.into_iter().find(|export| export.service == service))
}

fn merge_exports(mut export: Export, other: Export) -> Export {
    export.to_all |= other.to_all;
    export.to.extend(other.to);
    export.to.sort();
    export.to.dedup();
    if export.to_all {
        export.to.clear();
    }
    export
}

#[cfg(test)]
mod tests {
    use super::{super::tests::build_test_export, *};

    #[test]
    fn regions_are_added_to_the_current_ones() {
        let union = |added: &[&str], current: &[&str]| {
            merge_exports(build_test_export(added).unwrap(), build_test_export(current).unwrap())
        };
        assert_eq!(union(&["us", "ap"], &["us", "sa"]).to, ["ap", "sa", "us"]);
        assert_eq!(union(&["us"], &["all"]), build_test_export(&["all"]).unwrap());
        assert_eq!(union(&["all"], &["us"]), build_test_export(&["all"]).unwrap());
    }
}
