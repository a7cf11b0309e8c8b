//! The nftables rules that select the outbound packets to capture. They return from their chain for all others.

use crate::{args::CaptureArgs, render::join_items};

/// Docker's resolver in a container. Unlike others on loopback, it is not the application's own.
const DOCKER_RESOLVER: &str = "127.0.0.11";

/// Applies `action` to captured DNS queries over `protocols`.
pub(super) fn select_queries(args: &CaptureArgs, protocols: &str, action: &str) -> String {
    let query_rule = |destination: &str, action: &str| match args.dns_port {
        0 => String::new(),
        _ => format!("\t\t{destination}meta l4proto {protocols} th dport 53 {action}\n"),
    };
    let exempt = match args.all_but {
        // In a pod, loopback traffic is exempt, since a DNS resolver there is the application's own. On a host it is
        // not, since resolv.conf may name a resolver on loopback.
        Some(proxy) => {
            let docker = query_rule(&format!("ip daddr {DOCKER_RESOLVER} "), action);
            format!("\t\tmeta skuid {proxy} return\n{docker}\t\toifname \"lo\" return\n")
        }
        None => format!("\t\tmeta skuid != {} return\n", format_nft_set(&args.user)),
    };

    // The proxy cannot forward to a link-local address, which needs an interface.
    exempt + &query_rule("ip6 daddr fe80::/10 ", "return") + &query_rule("", action)
}

/// Applies `action` to captured TCP connections. Must follow [`select_queries`], which exempts the other users.
pub(super) fn select_connections(args: &CaptureArgs, action: &str) -> String {
    let mut text = String::new();
    for range in [
        "ip daddr { 240.240.0.0/16, 253.0.0.0/8 }",
        "ip6 daddr { fdf0:f0f0::/112, fdf0:f0f1::/64 }",
    ] {
        text += &format!("\t\t{range} meta l4proto tcp {action}\n");
    }

    text.push_str("\t\toifname \"lo\" return\n");
    if !args.skip_port.is_empty() {
        text += &format!("\t\ttcp dport {} return\n", format_nft_set(&args.skip_port));
    }
    text + &format!("\t\tmeta l4proto tcp {action}\n")
}

pub(super) fn format_nft_set(elements: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    format!("{{ {} }}", join_items(elements, ", "))
}

pub(super) fn format_chain(name: &str, rules: &str) -> String {
    format!("\tchain {name} {{\n{rules}\t}}\n")
}

/// A chain that the kernel calls, where `hook` is for example `nat hook output priority -100`.
pub(super) fn format_base_chain(name: &str, hook: &str, rules: &str) -> String {
    format_chain(name, &format!("\t\ttype {hook}; policy accept;\n{rules}"))
}
