//! `isthmus peer connect`: creates and redeems the tokens that peer many regions. Never removes a peering.

use futures_util::{StreamExt, stream};
use proto::admin::v1::{CreatePeerTokenRequest, JoinPeerRequest, Peer, Status, StatusRequest};
use serde::Serialize;

use super::links::wait_for_links;
use crate::{
    args::{DEFAULT_CREDENTIALS, GlobalOptions},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
    render::TextTable,
};

/// Regions or pairs in progress. Each region may run `kubectl`, and each new pair exchanges snapshots.
const CONCURRENCY_MAX: usize = 8;
const LINK_DOWN: &str = "the link is down";
/// A token is redeemed at once. This allows for clocks that differ.
const TOKEN_TTL_SECONDS: u64 = 600;

#[derive(Serialize)]
struct PeeringReport {
    dry_run: bool,
    pairs: Vec<PairOutcome>,
}

#[derive(Serialize)]
struct PairOutcome {
    regions: [String; 2],
    /// `created`, `unchanged` or `failed`.
    change: &'static str,
    detail: String,
}

/// A region on the command line.
struct PeeringTarget {
    /// The argument, if the region did not respond.
    name: String,
    is_hub: bool,
    connection: CliResult<(RegistryAdminClient, Status)>,
    /// Keeps the tunnel to a cluster open.
    _context: CommandContext,
}

impl PeeringTarget {
    async fn open(global: &GlobalOptions, argument: &str, is_hub: bool) -> Self {
        let context = CommandContext::new(&select_region(global, argument));
        let connection: CliResult<_> = async {
            let client = context.connect_client().await?;
            let status = rpc!(client.get_status(StatusRequest::default())).await?;
            Ok((client, status))
        }
        .await;
        let position = connection.as_ref().ok().and_then(|(_, it)| it.position.as_ref());
        let name = position.map_or(argument, |it| &it.region).to_owned();
        Self {
            name,
            is_hub,
            connection,
            _context: context,
        }
    }

    fn connected(&self) -> Result<&(RegistryAdminClient, Status), String> {
        self.connection
            .as_ref()
            .map_err(|error| describe_error(&self.name, error))
    }

    fn incarnation(&self) -> Option<u64> {
        Some(self.connected().ok()?.1.position.as_ref()?.incarnation)
    }

    /// Fails if a peer with another trust domain has that name, since joining would replace it.
    fn find_peer(&self, other: &Self) -> Result<Option<&Peer>, String> {
        let ((_, own), (_, theirs)) = (self.connected()?, other.connected()?);
        match own.peers.iter().find(|peer| peer.region == other.name) {
            Some(Peer {
                region, trust_domain, ..
            }) if *trust_domain != theirs.trust_domain => Err(format!(
                "{} has another peer {region}, with trust domain {trust_domain}; remove that first",
                self.name
            )),
            peer => Ok(peer),
        }
    }

    async fn join(&self, other: &Self) -> Result<(), String> {
        let ((joiner, _), (inviter, _)) = (self.connected()?, other.connected()?);
        let request = CreatePeerTokenRequest {
            ttl_seconds: TOKEN_TTL_SECONDS,
            for_region: self.name.clone(),
        };
        let created = rpc!(inviter.create_peer_token(request)).await;
        let token = created.map_err(|error| describe_error(&other.name, &error))?.token;
        let joined = rpc!(joiner.join_peer(JoinPeerRequest { token })).await;
        joined.map(drop).map_err(|error| describe_error(&self.name, &error))
    }

    /// Returns the change and its detail.
    async fn peer_with(&self, other: &Self, dry_run: bool) -> Result<(&'static str, &'static str), String> {
        match (self.find_peer(other)?, other.find_peer(self)?) {
            (Some(peer), Some(_)) if peer.connected => return Ok(("unchanged", "")),
            (Some(_), Some(_)) => return Ok(("unchanged", LINK_DOWN)),
            (None, None) => {}
            // Joining would replace the peer's roots, and it may be another region of the same name.
            (own, _) => {
                let (holder, peer) = if own.is_some() {
                    (&self.name, &other.name)
                } else {
                    (&other.name, &self.name)
                };
                return Err(format!(
                    "only {holder} has this peering, perhaps with another {peer}; to replace it, run `isthmus peer remove {peer}` in {holder}"
                ));
            }
        }
        // The federation port may be open in only one direction.
        if !dry_run && let Err(first) = other.join(self).await {
            self.join(other).await.map_err(|second| format!("{first}; {second}"))?;
        }
        Ok(("created", ""))
    }

    /// Waits for the links of the new `pairs` that begin with this region, and marks those that stay down.
    async fn wait_for_new_pairs(&self, pairs: &mut [PairOutcome]) {
        let Ok((client, _)) = &self.connection else { return };
        let is_new = |pair: &&mut PairOutcome| pair.change == "created" && pair.regions[0] == self.name;
        let created: Vec<_> = pairs.iter_mut().filter(is_new).collect();
        let regions: Vec<_> = created.iter().map(|pair| pair.regions[1].clone()).collect();
        let linked = wait_for_links(client, &regions).await;
        for pair in created {
            if !linked.iter().any(|peer| peer.region == pair.regions[1]) {
                LINK_DOWN.clone_into(&mut pair.detail);
            }
        }
    }
}

pub(super) async fn run(context: &CommandContext, regions: &[String], hubs: &[String], dry_run: bool) -> CliResult {
    let targets = open_targets(&context.global, regions, hubs).await?;
    let mut pairs = Vec::new();
    for (at, one) in targets.iter().enumerate().filter(|(_, it)| it.is_hub) {
        pairs.extend(targets[at + 1..].iter().map(|other| async move {
            let (change, detail) = match one.peer_with(other, dry_run).await {
                Ok((change, detail)) => (change, detail.to_owned()),
                Err(error) => ("failed", error),
            };
            let regions = [one, other].map(|it| it.name.clone());
            PairOutcome {
                regions,
                change,
                detail,
            }
        }));
    }
    let mut pairs: Vec<_> = stream::iter(pairs).buffered(CONCURRENCY_MAX).collect().await;
    if !dry_run {
        for target in &targets {
            target.wait_for_new_pairs(&mut pairs).await;
        }
    }
    let (all, failed) = (pairs.len(), pairs.iter().filter(|it| it.change == "failed").count());
    context.print_output(&PeeringReport { dry_run, pairs }, render_report)?;
    if failed > 0 {
        let error = CliError::failed(format!("{failed} of {all} pairs failed"));
        return Err(error.with_hint("fix the causes and run the command again"));
    }
    Ok(())
}

/// Returns each region once, hubs first. In a full mesh, all are hubs.
async fn open_targets(global: &GlobalOptions, regions: &[String], hubs: &[String]) -> CliResult<Vec<PeeringTarget>> {
    let arguments = hubs.iter().chain(regions);
    if arguments.clone().any(|it| it == "context:") {
        return Err(CliError::usage(
            "context: needs the name of a kubectl context, as in context:prod-eu",
        ));
    }
    let opening = arguments.map(|it| PeeringTarget::open(global, it, hubs.is_empty() || hubs.contains(it)));
    let mut opened = stream::iter(opening).buffered(CONCURRENCY_MAX);
    let mut targets: Vec<PeeringTarget> = Vec::new();
    while let Some(target) = opened.next().await {
        match targets.iter().find(|it| it.name == target.name) {
            None => targets.push(target),
            Some(known) if known.incarnation() == target.incarnation() => {}
            Some(_) => return Err(CliError::usage(format!("two regions are named {}", target.name))),
        }
    }
    if targets.len() < 2 {
        return Err(CliError::usage("name at least two different regions"));
    }
    Ok(targets)
}

/// Replaces all options that select a region, which may also come from the environment.
fn select_region(global: &GlobalOptions, argument: &str) -> GlobalOptions {
    let mut options = GlobalOptions {
        region: None,
        context: None,
        registry: Vec::new(),
        credentials: DEFAULT_CREDENTIALS.into(),
        ..global.clone()
    };
    match argument.strip_prefix("context:") {
        Some(name) => options.context = Some(name.to_owned()),
        None if argument.contains('/') => options.credentials = argument.into(),
        None => options.region = Some(argument.to_owned()),
    }
    options
}

/// Leaves out the hint, which is about the options for a single region.
fn describe_error(region: &str, error: &CliError) -> String {
    let text = error.to_string();
    format!("{region}: {}", text.split("\n  next: ").next().unwrap_or_default())
}

fn render_report(report: &PeeringReport) -> String {
    let mut table = TextTable::new("REGION | PEER | CHANGE | DETAIL");
    for pair in &report.pairs {
        table.add_row(&[&pair.regions[0], &pair.regions[1], &pair.change, &pair.detail]);
    }
    table.render_or("")
        + if report.dry_run {
            "dry run: nothing was changed"
        } else {
            ""
        }
}
