//! Keeps captured and uncaptured sockets from sharing a connection tracking entry.
//!
//! NAT rules see only the packet that creates an entry, and the entry outlives its socket. A later socket with the same
//! port and destination would inherit the verdict: the application would bypass the proxy, or the proxy call itself.

use super::select::{format_base_chain, format_chain, select_connections, select_queries};
use crate::args::CaptureArgs;

/// The zone covers the original direction only. Responses find their entry in the default zone, so no rule has to
/// recognize them, and other NAT and stateful firewalls are unaffected. The number is arbitrary.
const SET_ZONE: &str = "ct original zone set 15053";
const BEFORE_CONNTRACK: &str = "filter hook output priority -300";
/// Stands for port 53 where the kernel has no zones. IANA has not assigned it.
const DNS_ALIAS_PORT: u16 = 4;

/// Tracks captured UDP queries in a zone of their own.
pub(super) fn build_query_zone_rules(args: &CaptureArgs) -> String {
    format_base_chain("dns_zone", BEFORE_CONNTRACK, &select_queries(args, "udp", SET_ZONE))
}

/// Tracks captured UDP queries under another destination port. Needs no zones, but ICMP errors miss the client, which
/// therefore waits for its timeout while the proxy is down.
pub(super) fn build_query_alias_rules(args: &CaptureArgs) -> String {
    let rename = select_queries(args, "udp", &format!("udp dport set {DNS_ALIAS_PORT}"));
    let redirect = format!("\t\tudp dport {DNS_ALIAS_PORT} redirect to :{}\n", args.dns_port);
    let restore = format!("\t\tudp sport {DNS_ALIAS_PORT} ct direction reply ct status dnat udp sport set 53\n");

    format_base_chain("dns_alias", BEFORE_CONNTRACK, &rename)
        + &format_base_chain("dns_redirect", "nat hook output priority -101", &redirect)
        + &format_base_chain("dns_restore", "filter hook input priority 200", &restore)
}

/// Drops a SYN that meets an entry with the wrong verdict, which a reset or unanswered connection leaves behind, and
/// moves its ports and destination to the other zone, where the retransmission gets a new entry.
///
/// The zone cannot follow from the user, as for UDP: the last packets of a closed socket have none.
pub(super) fn build_connection_zone_rules(args: &CaptureArgs) -> String {
    let (mut sets, mut assign, mut switch) = (String::new(), String::new(), String::new());
    for ip in ["ip", "ip6"] {
        let (set, key) = (format!("moved_{ip}"), format!("tcp sport . {ip} daddr . tcp dport"));
        // The timeout is the kernel's for an idle connection.
        sets += &format!("\tset {set} {{ typeof {key}; flags dynamic,timeout; timeout 5d; }}\n");
        assign += &format!("\t\t{key} @{set} update @{set} {{ {key} }} {SET_ZONE}\n");
        switch += &format!("\t\t{key} @{set} delete @{set} {{ {key} }} drop\n\t\tadd @{set} {{ {key} }}\n");
    }

    let (proxy_port, dns_port) = (args.proxy_port, args.dns_port);
    let is_redirected =
        format!("\t\tmeta l4proto tcp ct status dnat ct reply proto-src {{ {proxy_port}, {dns_port} }}");
    let is_reused = "\t\ttcp flags & (syn | ack) == syn ct status confirmed goto tcp_reused\n";
    let select = select_queries(args, "tcp", "goto tcp_captured") + &select_connections(args, "goto tcp_captured");

    sets + &format_base_chain("tcp_zone", BEFORE_CONNTRACK, &assign)
        + &format_chain("tcp_move", &format!("{switch}\t\tdrop\n"))
        + &format_chain("tcp_captured", &format!("{is_redirected} accept\n\t\tgoto tcp_move\n"))
        + &format_chain("tcp_select", &select)
        + &format_chain(
            "tcp_reused",
            &format!("\t\tjump tcp_select\n{is_redirected} goto tcp_move\n"),
        )
        + &format_base_chain("tcp_check", "filter hook output priority -150", is_reused)
}
