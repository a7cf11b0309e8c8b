//! `isthmus tap` streams live requests. `isthmus trace` shows one request at every proxy that handled it, in all
//! regions.

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, UNIX_EPOCH},
};

use futures_util::future::OptionFuture;
use mesh::runtime::clock;
use proto::{
    admin::v1::{TapReply, TapRequest},
    registry::v1::{Sighting, Tap},
};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    args::{OutputFormat, TapArgs},
    cmd::{CommandContext, run_until_ctrl_c},
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult, OrFail},
    render::{TextTable, format_missing_node, pluralize, print_stderr, print_stdout, sanitize_text, suggest_next},
};

/// How often the registry is polled for new requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long request IDs are kept for deduplication. Longer than the registry redelivers them.
const DEDUP_WINDOW: Duration = Duration::from_secs(30);
/// How long to wait for all proxies to receive the tap.
const PROXY_ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How far back `trace` searches: the proxies' full retention period.
const TRACE_LOOKBACK: Duration = Duration::from_secs(7 * 86_400);

/// Polls the registry for the requests that match a tap, and removes duplicates.
pub(crate) struct TapPoller {
    tap: Tap,
    /// Whether peer regions are queried too.
    include_peers: bool,
    /// The error from the last query to peer regions, if it failed.
    peer_error: Option<CliError>,
    /// Recently returned requests, which the registry may deliver again.
    seen_ids: HashMap<u64, Instant>,
}

impl TapPoller {
    pub(crate) fn new(tap: Tap) -> Self {
        Self {
            tap,
            include_peers: false,
            peer_error: None,
            seen_ids: HashMap::new(),
        }
    }

    /// Creates a poller that also queries peer regions for requests that involve this region.
    pub(crate) fn with_peers(tap: Tap) -> Self {
        Self {
            include_peers: true,
            ..Self::new(tap)
        }
    }

    /// Returns the requests since the last poll, in chronological order.
    pub(crate) async fn poll(&mut self, client: &RegistryAdminClient) -> CliResult<TapReply> {
        let request = TapRequest {
            tap: Some(self.tap.clone()),
            whole_region: true,
            peer: String::new(),
        };
        let theirs = request.clone();
        let peers = OptionFuture::from(self.include_peers.then(|| rpc!(client.tap_peers(theirs))));
        let own = rpc!(client.tap_requests(request));
        let (own, peers) = tokio::join!(own, peers);
        let mut reply = own?;
        self.peer_error = None;
        match peers {
            Some(Ok(peers)) => {
                reply.sightings.extend(peers.sightings);
                (reply.silent, reply.partial) = (peers.silent, peers.partial);
            }
            // Older registries do not support querying peers.
            Some(Err(failure)) => self.peer_error = Some(failure),
            None => {}
        }
        self.seen_ids.retain(|_, received| received.elapsed() < DEDUP_WINDOW);
        let is_new = |seen: &Sighting| self.seen_ids.insert(seen.id, clock::now()).is_none();
        reply.sightings.retain(is_new);
        reply.sightings.sort_by_key(|seen| seen.at_ms);
        Ok(reply)
    }
}

/// Prints a warning for the nodes and proxies that did not respond.
fn warn_unresponsive(reply: &TapReply) {
    for node in &reply.unanswered {
        print_stderr(&format_missing_node(node));
    }
    let unresponsive = reply.proxies.saturating_sub(reply.heard);
    if unresponsive > 0 {
        let proxies = format_proxy_count(reply.proxies);
        let text = format!("{unresponsive} of {proxies} did not respond: busy, or running an older version");
        print_stderr(&text);
    }
    if reply.partial {
        print_stderr("some proxies of other regions did not respond");
    }
}

pub(crate) async fn run(context: &CommandContext, args: TapArgs) -> CliResult {
    let tap = Tap {
        id: fastrand::u64(1..),
        service: args.service,
        caller: args.from.unwrap_or_default(),
        method: args.method.unwrap_or_default().to_uppercase(),
        path: args.path.unwrap_or_default(),
        failed: args.failed,
        slower_than_ms: args.slower.map_or(0, |slower| slower.as_millis() as u64),
        request: args.request.unwrap_or_default(),
        kept_ms: args.last.map_or(0, |last| last.as_millis() as u64),
    };
    let client = context.connect_client().await?;
    let count = args.count.map_or(usize::MAX, |count| count as usize);
    run_until_ctrl_c(Box::pin(print_requests(context, &client, tap, count))).await
}

async fn print_requests(
    context: &CommandContext,
    client: &RegistryAdminClient,
    tap: Tap,
    mut left: usize,
) -> CliResult {
    let (mut poller, began, mut header_printed) = (TapPoller::new(tap), clock::now(), false);
    let mut hint_printed = context.printer.output != OutputFormat::Table;
    loop {
        let reply = poller.poll(client).await?;
        if !header_printed && (began.elapsed() > PROXY_ACK_TIMEOUT || reply.proxies > 0 && reply.heard >= reply.proxies)
        {
            header_printed = true;
            warn_unresponsive(&reply);
            print_stderr(&format!("watching {}; Ctrl-C stops", format_proxy_count(reply.heard)));
            if !hint_printed {
                let hint = "next: `isthmus trace ID` follows a failed or slow request by its x-request-id";
                print_stderr(&context.printer.hints.add_to_hints(hint));
            }
        }
        let shown = &reply.sightings[..reply.sightings.len().min(left)];
        left -= shown.len();
        for seen in shown {
            match context.printer.output {
                OutputFormat::Table => print_stdout(&sanitize_text(&format_request_line(seen)))?,
                // One JSON line per request, so that consumers can stream the output.
                _ => print_stdout(&serde_json::to_string(seen).or_fail()?)?,
            }
        }
        let failed = |seen: &&Sighting| seen.failed && !seen.request_id.is_empty();
        if !hint_printed && let Some(seen) = shown.iter().rfind(failed) {
            hint_printed = true;
            let hint = format!("next: isthmus trace {}", sanitize_text(&seen.request_id));
            print_stderr(&context.printer.hints.add_to_hints(&hint));
        }
        if left == 0 {
            return Ok(());
        }
        if reply.left_out > 0 {
            let requests = pluralize(reply.left_out, "request");
            print_stderr(&format!("{requests} dropped: too many at once"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn format_proxy_count(count: u64) -> String {
    format!("{count} {}", if count == 1 { "proxy" } else { "proxies" })
}

/// One request as recorded by every proxy that handled it.
#[derive(Debug, Serialize)]
pub(crate) struct RequestTrace {
    id: String,
    /// Each proxy's record of the request, in the order in which the request reached them.
    pub(crate) hops: Vec<Sighting>,
    /// Regions that did not respond.
    pub(crate) silent: Vec<String>,
}

pub(crate) async fn trace_request(context: &CommandContext, id: String) -> CliResult {
    context.print_output(&find_trace(&context.connect_client().await?, id).await?, render_trace)
}

/// Searches the proxies of all regions for the request with this ID.
pub(crate) async fn find_trace(client: &RegistryAdminClient, id: String) -> CliResult<RequestTrace> {
    let tap = Tap {
        id: fastrand::u64(1..),
        request: id.clone(),
        kept_ms: TRACE_LOOKBACK.as_millis() as u64,
        ..Tap::default()
    };
    let mut poller = TapPoller::with_peers(tap);
    let began = clock::now();
    let mut hops = Vec::new();
    let silent = loop {
        let reply = poller.poll(client).await?;
        let has_all = reply.proxies > 0 && reply.heard >= reply.proxies && !reply.partial;
        hops.extend(reply.sightings.iter().cloned());
        if has_all || began.elapsed() > PROXY_ACK_TIMEOUT {
            warn_unresponsive(&reply);
            break reply.silent;
        }
        tokio::time::sleep(POLL_INTERVAL / 5).await;
    };
    if let Some(failure) = poller.peer_error {
        print_stderr(&format!("other regions were not queried: {failure}"));
    }
    if hops.is_empty() {
        let warning = |region: &String| format!(". {}", format_unresponsive_region(region, &id));
        let silent: String = silent.iter().map(warning).collect();
        let what = format!(
            "no proxy has kept request {id}: each keeps the last 150 that failed, 50 that took over a second and 50 that were traced. To catch \
              the next one: isthmus tap --request {id}{silent}"
        );
        return Err(CliError::not_found(what));
    }
    sort_hops(&mut hops);
    Ok(RequestTrace { id, hops, silent })
}

/// Sorts hops by time, correcting for clock skew. An inbound hop cannot precede its outbound hop; if it appears to, all
/// of that proxy's timestamps are shifted forward.
fn sort_hops(hops: &mut [Sighting]) {
    let proxy = |hop: &Sighting| (hop.proxy_region.clone(), hop.proxy.clone());
    let mut behind = BTreeMap::<_, i64>::new();
    for hop in hops.iter().filter(|hop| hop.inbound) {
        let is_its_call = |call: &&Sighting| !call.inbound && (&call.service, &call.path) == (&hop.service, &hop.path);
        let calls = hops.iter().filter(is_its_call).map(|call| call.at_ms - hop.at_ms);
        let by = behind.entry(proxy(hop)).or_default();
        *by = calls.min().unwrap_or(0).max(*by);
    }
    for hop in &mut *hops {
        hop.at_ms += behind.get(&proxy(hop)).unwrap_or(&0);
    }
    hops.sort_by_key(|hop| (hop.at_ms, hop.inbound));
}

/// Formats the warning for a region that did not respond.
pub(crate) fn format_unresponsive_region(region: &str, id: &str) -> String {
    format!(
        "region {region} did not respond: requests of its proxies are missing; query it directly: isthmus --in \
         {region} trace {id}"
    )
}

/// Formats the UTC time of day with millisecond precision.
fn format_time_of_day(ms: i64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let text = humantime::format_rfc3339_millis(at).to_string();
    text.get(11..23).unwrap_or(&text).to_owned()
}

fn format_latency(us: u64) -> String {
    match us {
        0..10_000 => format!("{:.1}ms", us as f64 / 1e3),
        10_000..1_000_000 => format!("{}ms", us / 1_000),
        _ => format!("{:.2}s", us as f64 / 1e6),
    }
}

/// Formats the response status and reason: `200`, `grpc 14 unreachable`, `none: caller-left`.
fn format_response_status(seen: &Sighting) -> String {
    let status = match (seen.grpc_status, seen.status) {
        (Some(status), _) => format!("grpc {status}"),
        (None, 0) => "none".to_owned(),
        (None, status) => status.to_string(),
    };
    [status.as_str(), &seen.reason].join(" ").trim_end().to_owned()
}

/// Formats the endpoint, attempt count, error and matching rule of a request.
fn format_routing(seen: &Sighting) -> String {
    let mut parts = Vec::new();
    if !seen.endpoint.is_empty() {
        parts.push(format!("{} in {}", seen.endpoint, seen.region));
    }
    if seen.tries > 1 {
        parts.push(format!("{} attempts", seen.tries));
    }
    parts.extend([seen.fault.clone(), seen.rule.clone()]);
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

/// A request whose destination is unknown has no service.
fn format_destination(seen: &Sighting) -> &str {
    crate::render::non_empty_or(&seen.service, "(no backend)")
}

fn format_request_line(seen: &Sighting) -> String {
    format!(
        "{}  {:<4} {:>7}  {} → {}  {} {}  {}",
        format_time_of_day(seen.at_ms),
        format_response_status(seen),
        format_latency(seen.took_us),
        seen.caller,
        format_destination(seen),
        seen.method,
        seen.path,
        format_routing(seen)
    )
}

/// Builds a table with one row per request.
pub(crate) fn build_request_table<'a>(seen: impl Iterator<Item = &'a Sighting>) -> TextTable {
    let mut table = TextTable::new("TIME | PROXY | REQUEST | STATUS | LATENCY | SERVED BY | REQUEST ID");
    for seen in seen {
        let side = if seen.inbound { "callee" } else { "caller" };
        let proxy = match seen.proxy_region.as_str() {
            "" => seen.proxy.clone(), // An older registry does not report the proxy's region.
            region => format!("{} in {region}", seen.proxy),
        };
        table.add_row(&[
            &format_time_of_day(seen.at_ms),
            &format!("{proxy} ({side})"),
            &format!(
                "{} → {} {} {}",
                seen.caller,
                format_destination(seen),
                seen.method,
                seen.path
            ),
            &format_response_status(seen),
            &format_latency(seen.took_us),
            &format_routing(seen),
            &seen.request_id,
        ]);
    }
    table
}

fn render_trace(trace: &RequestTrace) -> String {
    let mut text = format!(
        "request {}\n\n{}",
        trace.id,
        build_request_table(trace.hops.iter()).render_or("none")
    );
    for region in &trace.silent {
        text += &format!("\n! {}\n", format_unresponsive_region(region, &trace.id));
    }
    match trace.hops.iter().find(|hop| !hop.service.is_empty()) {
        Some(hop) => suggest_next(text, &format!("why {}", hop.service)),
        None => suggest_next(text, "doctor"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hops_are_ordered_despite_clock_skew() {
        let hop = |proxy: &str, service: &str, inbound, at_ms| Sighting {
            proxy: proxy.into(),
            service: service.into(),
            inbound,
            at_ms,
            ..Sighting::default()
        };
        // The clock of proxy pay-1 is 20 ms behind; the clock of ledger-1 is correct.
        let mut hops = [
            hop("ledger-1", "ledger.shop", true, 1_006),
            hop("pay-1", "ledger.shop", false, 984),
            hop("pay-1", "pay.shop", true, 981),
            hop("web-1", "pay.shop", false, 1_000),
        ];
        sort_hops(&mut hops);
        let order: Vec<_> = hops.iter().map(|hop| (hop.proxy.as_str(), hop.at_ms)).collect();
        assert_eq!(
            order,
            [
                ("web-1", 1_000),
                ("pay-1", 1_000),
                ("pay-1", 1_003),
                ("ledger-1", 1_006)
            ]
        );
    }

    #[test]
    fn trace_suggests_explaining_the_route() {
        let hop = Sighting {
            service: "pay.shop".into(),
            ..Sighting::default()
        };
        let text = render_trace(&RequestTrace {
            id: "1".into(),
            hops: vec![hop],
            silent: Vec::new(),
        });
        assert!(text.ends_with("next: isthmus why pay.shop"), "{text}");
    }
}
