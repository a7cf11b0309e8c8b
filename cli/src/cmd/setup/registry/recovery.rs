//! `isthmus registry snapshot verify`, `promote`, `readmit` and `readdress`.

use std::{fs::File, io::BufReader, path::PathBuf, time::Duration};

use mesh::runtime::clock;
use proto::admin::v1::{PromoteRegistryRequest, RaftAddressList, ReadOptions, ReadmitMachinesRequest};
use registry::raft::inspect_snapshot;

use crate::{
    cmd::{CommandContext, setup::snapshot_file::SavedSnapshot},
    connect::{self, rpc},
    failure::{CliError, CliExitCode, CliResult, OrFail},
};

/// Covers all stages of a restore at a new address.
const RESTORE_WAIT: Duration = Duration::from_secs(100);
/// The rest of a configuration for a node that never starts.
const UNUSED_ADDRESSES: &str = "advertise = { api = 'invalid:1', raft = 'invalid:2', federation = 'invalid:3' }";

pub(super) async fn verify_snapshot(context: &CommandContext, file: PathBuf) -> CliResult {
    let failed = format!("{} cannot be restored", file.display());
    let open = || File::open(&file).or_fail_with(&failed);
    let summary = inspect_snapshot(BufReader::new(open()?)).or_fail_with(&failed)?;
    let region = summary.region.map(|it| it.to_string()).unwrap_or_default();

    // Only its owner may enter the directory, because it gets the CA's key.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir()?;
    let text = format!("region = '{region}'\ndata_dir = '/'\n{UNUSED_ADDRESSES}");
    let mut config = registry::Config::parse(&text).or_fail_with(&failed)?;
    config.data_dir = directory.path().to_owned();
    registry::restore_standby_node(&config, open()?)
        .await
        .or_fail_with(&failed)?;
    let credentials = connect::load_credentials(&config.data_dir.join("operator"));
    credentials.map_err(|error| error.context(format!("{failed}: its CA issues no valid certificate")))?;

    let (bytes, revision, records) = (file.metadata()?.len(), summary.revision.0, summary.records);
    let text = format!("region {region} at revision {revision} can be restored: {records} records, and a working CA");
    context.print_output(
        &SavedSnapshot {
            file,
            bytes,
            region,
            revision,
            records,
        },
        |_| text,
    )
}

pub(super) async fn promote_registry(context: &CommandContext) -> CliResult {
    let client = context.connect_client().await?;
    let done = rpc!(client.promote_registry(PromoteRegistryRequest {})).await?;
    let text = "this registry takes over once the machines have registered again\nnext: isthmus doctor";
    context.print_output(&done, |_| text.to_owned())
}

pub(super) async fn readmit_machines(context: &CommandContext) -> CliResult {
    let client = context.connect_client().await?;
    let began = clock::now();
    let done = loop {
        match rpc!(client.readmit_machines(ReadmitMachinesRequest {})).await {
            Err(error) if error.exit == CliExitCode::Unreachable && began.elapsed() < RESTORE_WAIT => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            done => break done?,
        }
    };
    let mut text =
        "machines whose certificates expired before the restore may rejoin; running ones do so within a minute\n\
        warning: the registry cannot know what was revoked after the snapshot, and readmits those machines too\n"
            .to_owned();
    // The readmission holds also if this fails.
    let peers = rpc!(client.list_peers(ReadOptions::default()))
        .await
        .unwrap_or_default()
        .peers;
    for region in peers.into_iter().filter(|it| !it.connected).map(|it| it.region) {
        text +=
            &format!("warning: region {region} is not connected, so the revocations that it kept were not checked\n");
    }
    text +=
        "next: repeat those revocations with `isthmus revoke`; `isthmus revoke list` shows the ones that peers kept";
    context.print_output(&done, |_| text.clone())
}

pub(super) async fn readdress_nodes(context: &CommandContext, addresses: Vec<String>) -> CliResult {
    let mut options = context.resolved_options().await?;
    let identity = connect::load_credentials(&options.credentials)?;
    let (mut clients, mut list) = (Vec::new(), RaftAddressList::default());
    for address in addresses {
        options.registry = vec![address];
        let client = connect::connect_registry(&options, identity.clone()).await?;
        let own = rpc!(client.readdress_nodes(RaftAddressList::default())).await?;
        if list.nodes.iter().any(|it| it.node == own.node) {
            return Err(CliError::usage(format!(
                "two addresses lead to node {}; name each node once",
                own.node
            )));
        }
        list.nodes.push(own);
        clients.push(client);
    }

    for client in clients {
        rpc!(client.readdress_nodes(list.clone())).await?;
    }
    let next = format!("isthmus --registry {} doctor", options.registry.concat());
    context.print_output(&list, |list| {
        format!("{} nodes have each other's addresses\nnext: {next}", list.nodes.len())
    })
}
