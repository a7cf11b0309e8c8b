//! The queries with which `isthmus doctor` checks the delegation of a public zone. They start at this machine's resolver.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType},
};
use tokio::{net::lookup_host, time::timeout};

use super::{
    DNS_PORT,
    forward::{query_tcp, query_udp},
    public::NameServers,
    resolv_conf::ResolvConf,
    server::RESOLV_CONF,
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The most servers that are asked the same question.
const ATTEMPTS_MAX: usize = 3;

fn format_name(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').to_owned()
}

async fn exchange(server: SocketAddr, query: Query, is_recursive: bool, is_tcp: bool) -> Result<Message, String> {
    let mut request = Message::query();
    request.metadata.recursion_desired = is_recursive;
    let request = request.add_query(query).to_vec().map_err(|error| error.to_string())?;
    let sending = async {
        match is_tcp {
            true => query_tcp(server, &request).await,
            false => query_udp(server, &request).await,
        }
    };
    let Ok(response) = timeout(QUERY_TIMEOUT, sending).await else {
        return Err(format!("no response within {} s", QUERY_TIMEOUT.as_secs()));
    };
    let response = response.map_err(|error| crate::ops::format_error_chain(&error))?;
    Message::from_vec(&response).map_err(|error| format!("invalid response: {error}"))
}

/// Asks one server after the other for the NS records of `name`.
async fn ask_for_name_servers(servers: &[SocketAddr], name: &Name, is_recursive: bool) -> Result<Message, String> {
    let mut error = "no server has an address".to_owned();
    for &server in servers.iter().take(ATTEMPTS_MAX) {
        let ask = |is_tcp| exchange(server, Query::query(name.clone(), RecordType::NS), is_recursive, is_tcp);
        let response = match ask(false).await {
            Ok(response) if response.metadata.truncation => ask(true).await,
            response => response,
        };
        error = match response.as_ref().map(|it| it.metadata.response_code) {
            Ok(ResponseCode::NoError | ResponseCode::NXDomain) => return response,
            Ok(code) => format!("{server}: {code}"),
            Err(error) => format!("{server}: {error}"),
        };
    }
    Err(error)
}

fn read_name_servers(response: &Message, zone: &Name) -> NameServers {
    let read = |record: &Record| {
        let RData::NS(server) = &record.data else { return None };
        let glue = response
            .additionals
            .iter()
            .filter(|it| it.name == server.0 && zone.zone_of(&it.name));
        Some((
            format_name(&server.0),
            glue.filter_map(|it| it.data.ip_addr()).collect(),
        ))
    };
    let records = response.answers.iter().chain(&response.authorities);
    records.filter(|it| it.name == *zone).filter_map(read).collect()
}

/// Returns the addresses of a host, those of IPv4 first.
async fn resolve_server(name: &str) -> BTreeSet<SocketAddr> {
    let found = lookup_host((format!("{name}."), DNS_PORT)).await;
    found.into_iter().flatten().collect()
}

/// Returns the parent of `zone`, and the name servers to which it delegates the zone.
///
/// # Errors
/// Describes the query that failed.
pub async fn fetch_delegation(zone: &str) -> Result<(String, NameServers), String> {
    let zone = Name::from_ascii(format!("{zone}.")).map_err(|error| error.to_string())?;
    let system = ResolvConf::open(RESOLV_CONF.into()).await;
    let resolvers = system
        .map_err(|error| format!("{RESOLV_CONF}: {error}"))?
        .servers()
        .await;
    let mut parent = zone.clone();
    while !parent.is_root() {
        parent = parent.base_name();
        let servers = read_name_servers(&ask_for_name_servers(&resolvers, &parent, true).await?, &parent);
        if !servers.is_empty() {
            let found = join_all(servers.keys().take(ATTEMPTS_MAX).map(|name| resolve_server(name))).await;
            let addresses: Vec<_> = found.iter().filter_map(|it| it.first().copied()).collect();
            let referral = ask_for_name_servers(&addresses, &zone, false).await?;
            return Ok((format_name(&parent), read_name_servers(&referral, &zone)));
        }
    }
    Err("the resolver knows no parent zone".to_owned())
}

/// Asks each address of the `servers` for the zone's NS records, over UDP and TCP, and describes what is wrong.
pub async fn probe_name_servers(zone: &str, servers: &NameServers) -> Vec<String> {
    let Ok(origin) = Name::from_ascii(format!("{zone}.")) else {
        return vec![format!("{zone} is not a domain")];
    };
    let (origin, mut problems, mut probes) = (&origin, Vec::new(), Vec::new());
    for (name, glue) in servers {
        let addresses = match glue.is_empty() {
            true => resolve_server(name).await,
            false => glue.iter().map(|address| (*address, DNS_PORT).into()).collect(),
        };
        if addresses.is_empty() {
            problems.push(format!("{name} has no address"));
        }
        probes.extend(addresses.into_iter().map(|address| async move {
            for (transport, is_tcp) in [("UDP", false), ("TCP", true)] {
                let query = Query::query(origin.clone(), RecordType::NS);
                let problem = match exchange(address, query, false, is_tcp).await {
                    Ok(response) if response.metadata.truncation => continue,
                    Ok(response) if !response.metadata.authoritative => format!("does not serve {zone}"),
                    Ok(response) if read_name_servers(&response, origin).keys().eq(servers.keys()) => continue,
                    Ok(_) => "has other public_dns.name_servers".to_owned(),
                    Err(error) => error,
                };
                return Some(format!("{name} at {} over {transport}: {problem}", address.ip()));
            }
            None
        }));
    }
    problems.extend(join_all(probes).await.into_iter().flatten());
    problems
}
