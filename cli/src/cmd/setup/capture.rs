//! `isthmus capture`: nftables rules that redirect an application's connections to its proxy, so `http://pay.shop`
//! works without configuration. On a host they apply only to the named users, to avoid lockouts; in a pod, to every
//! user but the proxy's.

mod conntrack;
mod select;

use std::{
    collections::BTreeSet,
    io::Write as _,
    process::{Command, Output, Stdio},
};

use proxy::agent::capture::{CURRENT_RULES_MARKER, CaptureDirection};

use self::select::{format_base_chain, format_nft_set, select_connections, select_queries};
use crate::{
    args::{CaptureArgs, CaptureCommand},
    failure::{CliError, CliResult},
    render::{print_stderr, print_stdout},
};

/// The nftables table that holds all capture rules, for IPv4 and IPv6.
const TABLE: &str = "inet isthmus";
/// The sidecar's readiness and metrics ports.
const ADMIN_PORTS: [u16; 2] = [15021, 15090];

pub(crate) fn run(command: &CaptureCommand) -> CliResult {
    match command {
        CaptureCommand::Apply(args) => {
            let (rules, optional) = (build_ruleset(args)?, list_optional_rules(args));
            let all_rules = join_rules(&rules, &optional);
            if args.dry_run {
                return print_stdout(&all_rules);
            }

            if run_nft(&["-f", "-"], &all_rules).is_err() {
                run_nft(&["-f", "-"], &rules)?;
                for OptionalRules { variants, warning } in optional {
                    if !variants
                        .iter()
                        .any(|it| run_nft(&["-f", "-"], &format_table(it)).is_ok())
                    {
                        print_stderr(&format!("warning: this nft or kernel cannot {warning}"));
                    }
                }
            }

            let whose = match args.all_but {
                Some(proxy) => format!("all users but {proxy}"),
                None => args.user.join(", "),
            };
            print_stdout(&format!(
                "connections of {whose} go to the proxy on port {}\nnext: isthmus capture show, isthmus capture remove",
                args.proxy_port
            ))
        }
        CaptureCommand::Show => {
            let output = capture_nft_output(&["list", "table", "inet", "isthmus"], "")?;
            if output.status.success() {
                return print_stdout(String::from_utf8_lossy(&output.stdout).trim_end());
            }
            print_stdout("nothing is captured on this machine")
        }
        // Create the table first, so that deleting it succeeds even if it did not exist.
        CaptureCommand::Remove => {
            run_nft(&["-f", "-"], &format!("table {TABLE}\ndelete table {TABLE}\n"))?;
            print_stdout("capture is off")
        }
    }
}

/// Builds an nftables script that atomically replaces the table.
fn build_ruleset(args: &CaptureArgs) -> CliResult<String> {
    for user in &args.user {
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if user.is_empty() || user == "0" || user == "root" || !user.bytes().all(is_name) {
            let text =
                format!("--user {user:?} cannot be captured; name the user that the application runs as, not root");
            return Err(CliError::usage(text));
        }
    }
    let (proxy_port, dns_port) = (&args.proxy_port, &args.dns_port);
    let inbound = build_inbound_match(args)?;
    // The proxy connects to these marker addresses to check that capture is installed, so their rules also apply to the
    // proxy's user.
    let mut markers = vec![CaptureDirection::Outbound.marker_address(*proxy_port)];
    if inbound.is_some() {
        markers.push(CaptureDirection::Inbound.marker_address(args.inbound_port));
    }
    let markers = format_nft_set(&markers);

    let mut out = format!("\t\tip daddr {markers} meta l4proto tcp redirect\n");
    out += &format!("\t\tip daddr {CURRENT_RULES_MARKER} meta l4proto tcp redirect\n");
    out += &select_queries(args, "{ tcp, udp }", &format!("redirect to :{dns_port}"));
    out += &select_connections(args, &format!("redirect to :{proxy_port}"));
    // Ahead of the DNAT of Docker and kube-proxy. At their priority, whichever was loaded last would win.
    let mut chains = format_base_chain("out", "nat hook output priority -101", &out);
    if let Some(ports) = inbound {
        let rule = format!("\t\ttcp dport {ports} redirect to :{}\n", args.inbound_port);
        chains += &format_base_chain("in", "nat hook prerouting priority -100", &rule);
    }
    Ok(format!(
        "table {TABLE}\ndelete table {TABLE}\n{}",
        format_table(&chains)
    ))
}

/// Rules that not every nft and kernel supports.
struct OptionalRules {
    /// Table bodies with the same effect, best first.
    variants: Vec<String>,
    /// What cannot be done without any of them.
    warning: &'static str,
}

fn list_optional_rules(args: &CaptureArgs) -> Vec<OptionalRules> {
    let mut all = vec![OptionalRules {
        variants: vec![conntrack::build_connection_zone_rules(args)],
        warning: "use conntrack zones for TCP; a connection that reuses the port of a failed one may bypass the proxy",
    }];
    if args.dns_port != 0 {
        all.push(OptionalRules {
            variants: vec![
                conntrack::build_query_zone_rules(args),
                conntrack::build_query_alias_rules(args),
            ],
            warning: "track captured DNS queries separately; some will bypass the proxy",
        });
        all.push(OptionalRules {
            variants: vec![mesh::dns::original_server_rules(args.dns_port)],
            warning: "record the server of a DNS query; \
                      UDP queries go to the servers of /etc/resolv.conf, whichever server they were sent to",
        });
    }
    if let Some(uid) = args.all_but.filter(|_| !args.inbound.is_empty()) {
        all.push(OptionalRules {
            variants: vec![proxy::inbound::client_address_rules(uid)],
            warning: "restore client addresses; the application sees its own address as the address of TCP clients",
        });
    }
    all
}

fn join_rules(required: &str, optional: &[OptionalRules]) -> String {
    let best: String = optional.iter().map(|rules| rules.variants[0].as_str()).collect();
    required.to_owned() + &format_table(&best)
}

fn format_table(body: &str) -> String {
    format!("table {TABLE} {{\n{body}}}\n")
}

/// The nftables match for captured inbound ports, or `None` if inbound capture is off.
fn build_inbound_match(args: &CaptureArgs) -> CliResult<Option<String>> {
    if args.inbound.is_empty() {
        return Ok(None);
    }
    if args.inbound == ["all"] {
        // Capturing all inbound ports of a host would lock out its operators.
        if args.all_but.is_none() {
            let text = "--inbound all is for pods and containers, with --all-but; name the application's ports";
            return Err(CliError::usage(text));
        }
        let own = [args.inbound_port].into_iter().chain(ADMIN_PORTS);
        let skipped: BTreeSet<_> = args.skip_inbound_port.iter().copied().chain(own).collect();
        return Ok(Some(format!("!= {}", format_nft_set(&skipped))));
    }
    let port = |text: &String| {
        let port = text.parse().ok().filter(|port| *port > 0);
        port.ok_or_else(|| CliError::usage(format!("--inbound {text:?} is neither a port nor `all`")))
    };
    let ports = args.inbound.iter().map(port).collect::<CliResult<Vec<u16>>>()?;
    Ok(Some(format_nft_set(&ports)))
}

fn run_nft(args: &[&str], input: &str) -> CliResult {
    let output = capture_nft_output(args, input)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let failure = CliError::failed(format!("nft rejected the rules: {}", stderr.trim()));
    Err(failure.with_hint("run it as root; `--dry-run` shows the rules"))
}

fn capture_nft_output(args: &[&str], input: &str) -> CliResult<Output> {
    let mut command = Command::new("nft");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.args(args).stdin(Stdio::piped()).spawn();
    let hint = "install nftables (`apt-get install nftables`)";
    let mut child = child.map_err(|error| CliError::from(error).context("cannot run nft").with_hint(hint))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes())?;
    }
    Ok(child.wait_with_output()?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{args::Cli, failure::CliExitCode};

    fn build_capture_args(user: &str) -> CaptureArgs {
        CaptureArgs {
            user: vec![user.to_owned()],
            all_but: None,
            proxy_port: 15001,
            dns_port: 15053,
            skip_port: vec![25, 587],
            inbound: Vec::new(),
            skip_inbound_port: Vec::new(),
            inbound_port: 15006,
            dry_run: false,
        }
    }

    #[test]
    fn rules_apply_to_one_user_and_replace_older_ones() {
        let text = build_ruleset(&build_capture_args("app")).unwrap();
        assert!(
            text.starts_with("table inet isthmus\ndelete table inet isthmus\n"),
            "{text}"
        );
        let at = |rule: &str| text.find(rule).unwrap_or_else(|| panic!("{rule} in {text}"));
        assert!(at("meta skuid != { app } return") < at("redirect to"));
        assert!(
            at("ip daddr { 127.151.58.153 }") < at("meta skuid"),
            "the proxy's probe"
        );
        assert!(at("240.240.0.0/16") < at("oifname \"lo\" return"));
        assert!(at("tcp dport { 25, 587 } return") < at("meta l4proto tcp redirect to :15001\n\t}"));
    }

    #[test]
    fn pod_capture_exempts_only_the_proxy_and_loopback() {
        let text = build_ruleset(&CaptureArgs {
            user: Vec::new(),
            all_but: Some(2102),
            ..build_capture_args("")
        });
        let text = text.unwrap();
        let at = |rule: &str| text.find(rule).unwrap_or_else(|| panic!("{rule} in {text}"));
        assert!(at("meta skuid 2102 return") < at("oifname \"lo\" return"));
        assert!(
            at("oifname \"lo\" return") < at("\tmeta l4proto { tcp, udp } th dport 53 redirect to :15053"),
            "also for DNS"
        );
        assert!(!text.contains("!="), "{text}");
    }

    #[test]
    fn nft_accepts_the_rules() {
        test_support::require!(NetworkNamespace, Tool("nft"));
        let run = |command: &[&str], input: &str| {
            let child = Command::new("unshare")
                .arg("--net")
                .args(command)
                .stdin(Stdio::piped())
                .spawn();
            let mut child = child.ok()?;
            child.stdin.take()?.write_all(input.as_bytes()).ok()?;
            child.wait().ok().map(|status| status.success())
        };
        let pod = CaptureArgs {
            user: Vec::new(),
            all_but: Some(2102),
            inbound: vec!["all".to_owned()],
            skip_inbound_port: vec![5432],
            ..build_capture_args("")
        };
        let machine = CaptureArgs {
            inbound: vec!["8080".to_owned(), "9090".to_owned()],
            ..build_capture_args("nobody")
        };
        for args in [build_capture_args("nobody"), pod, machine] {
            let rules = join_rules(&build_ruleset(&args).unwrap(), &list_optional_rules(&args));
            assert_eq!(run(&["nft", "-f", "-"], &rules.repeat(2)), Some(true), "{rules}");
        }
    }

    #[test]
    fn inbound_capture_is_opt_in() {
        let with = |all_but, inbound: &str| {
            build_ruleset(&CaptureArgs {
                all_but,
                inbound: inbound.split(',').map(str::to_owned).collect(),
                skip_inbound_port: vec![5432],
                ..build_capture_args("app")
            })
        };
        let pod = with(Some(2102), "all").unwrap();
        assert!(
            pod.contains("tcp dport != { 5432, 15006, 15021, 15090 } redirect to :15006"),
            "{pod}"
        );
        let machine = with(None, "8080,9090").unwrap();
        assert!(
            machine.contains("tcp dport { 8080, 9090 } redirect to :15006"),
            "{machine}"
        );
        for wrong in [with(None, "all"), with(None, "0"), with(None, "8080,all")] {
            assert_eq!(wrong.unwrap_err().exit, CliExitCode::Usage);
        }
        assert!(
            !build_ruleset(&build_capture_args("app"))
                .unwrap()
                .contains("prerouting")
        );
    }

    #[test]
    fn user_and_all_but_flags_are_exclusive_and_one_is_required() {
        let parse = |args: &[&str]| Cli::try_parse_from([&["isthmus", "capture", "apply"], args].concat());
        assert!(parse(&["--user", "app"]).is_ok() && parse(&["--all-but", "2102"]).is_ok());
        assert!(parse(&[]).is_err() && parse(&["--user", "app", "--all-but", "2102"]).is_err());
    }

    #[test]
    fn root_user_and_nft_syntax_in_user_names_are_rejected() {
        for user in ["root", "0", "", "app }; flush ruleset; #"] {
            assert_eq!(
                build_ruleset(&build_capture_args(user)).unwrap_err().exit,
                CliExitCode::Usage,
                "{user}"
            );
        }
    }
}
