//! `isthmus why`: shows where requests really went and why, then the plan: the endpoints that a request could be routed
//! to, their shares and the deciding rule. The plan uses the same code as real routing.

mod live;
mod observed;

use mesh::codes::CallVerdict;
use proto::admin::v1::{ServiceHealth, WhyReply, WhyRequest};
use serde::Serialize;

use self::live::LiveTrafficSplit;
use super::status;
use crate::{
    args::WhyArgs,
    cmd::{CommandContext, catalog::services},
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{TextTable, format_millis, non_empty_or, suggest_next},
};

/// The output of `isthmus why`.
#[derive(Serialize)]
struct RouteExplanation {
    #[serde(flatten)]
    reply: WhyReply,
    live: Option<LiveTrafficSplit>,
    /// What the clients of the destination experience. Empty if the source is a peer region.
    health: Vec<ServiceHealth>,
}

pub(crate) async fn run(context: &CommandContext, args: WhyArgs) -> CliResult {
    let client = context.connect_client().await?;
    let first = args.source.unwrap_or_default();
    let (source, destination) = match args.destination {
        Some(destination) => (first, destination),
        None => (status::fetch_region_name(&client).await?, first),
    };
    let request = WhyRequest {
        read: client.read_options(),
        source: source.clone(),
        destination: destination.clone(),
        method: args.method,
        path: args.path,
        headers: args.headers,
        caller: args.caller,
    };
    let reply = rpc!(client.why(request)).await?;
    let (live, health) = match live::is_peer_source(&client, &source, &reply).await {
        // Only a peer's requests to this region are known, and not where its others went.
        Some(true) => (Some(LiveTrafficSplit::default()), Vec::new()),
        Some(false) => tokio::join!(
            live::fetch_live_split(&client, &reply),
            observed::fetch_destination_health(&client, &destination, &reply)
        ),
        None => (None, Vec::new()),
    };
    context.print_output(&RouteExplanation { reply, live, health }, render_explanation)
}

/// Explains the route of any request from `region` to `service`.
pub(crate) async fn explain_route(client: &RegistryAdminClient, region: &str, service: &str) -> CliResult<WhyReply> {
    let request = WhyRequest {
        read: client.read_options(),
        source: region.to_owned(),
        destination: service.to_owned(),
        ..WhyRequest::default()
    };
    rpc!(client.why(request)).await
}

pub(crate) fn build_candidate_table(reply: &WhyReply) -> TextTable {
    let mut table = TextTable::new("SHARE | TIER | ENDPOINT | DESTINATION | LOCALITY | STATE | VIA GATEWAY | REASON");
    for candidate in &reply.candidates {
        let Some(endpoint) = &candidate.endpoint else { continue };
        let tier = candidate.tier.map(|tier| tier.to_string());
        table.add_row(&[
            &format!("{:.1}%", candidate.percent),
            &tier.as_deref().unwrap_or("excluded"),
            &endpoint.id,
            &non_empty_or(&candidate.to, &endpoint.service),
            &services::format_locality(endpoint),
            &services::format_endpoint_state(endpoint),
            &candidate.via_gateway,
            &match services::describe_direct_transport(endpoint) {
                Some(transport) => format!("{} ({transport})", candidate.reason),
                None => candidate.reason.clone(),
            },
        ]);
    }
    table
}

fn render_explanation(RouteExplanation { reply, live, health }: &RouteExplanation) -> String {
    let rows = build_candidate_table(reply).render_or("no candidates");
    let position = reply.position.clone().unwrap_or_default();
    let rule = match reply.rule.as_str() {
        "" => String::new(),
        rule => format!("{rule}\n"),
    };
    // A direct response has no endpoints.
    let rows = if reply.candidates.is_empty() && !rule.is_empty() {
        String::new()
    } else {
        format!("{rows}\n")
    };
    let callers = render_authorization(reply);
    let live = live::render_live_split(live.as_ref(), &position.region);
    let observed = observed::render_observed_traffic(health, &reply.verdict);
    let (region, revision, age) = (position.region, position.revision, format_millis(position.age_ms));
    let text = format!(
        "{observed}{rule}{}\n{callers}\n{rows}{live}catalog of region {region}: revision {revision}, {age} old",
        reply.verdict
    );
    match reply.candidates.iter().find_map(|it| it.endpoint.as_ref()) {
        Some(endpoint) => suggest_next(text, &format!("tap {}.{}", endpoint.service, endpoint.namespace)),
        None => suggest_next(text, "doctor"),
    }
}

/// Formats the authorization verdict for the caller, or the applicable policies if no caller is given. Names the
/// endpoints if their verdicts differ.
fn render_authorization(reply: &WhyReply) -> String {
    let mut text = String::new();
    for admission in &reply.admissions {
        let at = match reply.admissions.len() {
            1 => String::new(),
            _ => format!(" at {}", admission.endpoints.join(", ")),
        };
        text += &match (CallVerdict::from_code(&admission.verdict), admission.text.as_str()) {
            (CallVerdict::None, "") => {
                format!("policies{at}: none; every caller in the mesh that sees the service is allowed\n")
            }
            (CallVerdict::None, objects) => {
                format!("policies{at}: {objects}; --caller NAMESPACE/ACCOUNT shows their verdict\n")
            }
            (CallVerdict::Unknown, why) => format!("policies{at}: {why}\n"),
            (verdict, why) => {
                let verdict = match verdict {
                    CallVerdict::Asked => "a provider decides:",
                    CallVerdict::Depends => "depends on",
                    CallVerdict::Allowed => "allowed:",
                    _ => "refused:",
                };
                format!("{}{at}: {verdict} {why}\n", reply.caller)
            }
        };
    }
    let flags = [
        ("the method", "--method"),
        ("the path", "--path"),
        ("the header", "-H NAME:VALUE"),
    ];
    let conditional = reply
        .admissions
        .iter()
        .filter(|one| one.verdict == CallVerdict::Depends);
    let needs = |(what, _): &(&str, &str)| conditional.clone().any(|one| one.text.contains(what));
    let flags: Vec<_> = flags.into_iter().filter(needs).map(|(_, flag)| flag).collect();
    if !flags.is_empty() {
        text += &format!("run again with {}\n", flags.join(" and "));
    }
    text
}

#[cfg(test)]
mod tests {
    use proto::{
        admin::v1::{Admission, Candidate},
        registry::v1::Endpoint,
    };

    use super::*;

    #[test]
    fn verdict_comes_first_and_an_excluded_candidate_says_why() {
        let reply = WhyReply {
            verdict: "same region has 2 ready endpoints".into(),
            candidates: vec![Candidate {
                endpoint: Some(Endpoint {
                    id: "ep-1".into(),
                    region: "us".into(),
                    zone: "a".into(),
                    ..Endpoint::default()
                }),
                reason: "region us is evacuated by drill d1".into(),
                ..Candidate::default()
            }],
            ..WhyReply::default()
        };
        let text = render_explanation(&RouteExplanation {
            reply,
            live: None,
            health: Vec::new(),
        });
        assert!(text.contains("no live shares"), "{text}");
        assert!(text.starts_with("same region has 2 ready endpoints"), "{text}");
        assert!(text.contains("excluded") && text.contains("drill d1"), "{text}");
    }

    #[test]
    fn real_traffic_and_its_evidence_come_before_the_plan() {
        let reply = WhyReply {
            verdict: "same zone 100 %".into(),
            ..WhyReply::default()
        };
        let health = crate::cmd::monitor::health::build_hanging_service().services;
        let text = render_explanation(&RouteExplanation {
            reply,
            live: None,
            health,
        });
        assert_eq!(
            text.lines().take(5).collect::<Vec<_>>(),
            [
                "pay.shop is served by us 87.0%, eu 13.0%; 99.50% of recent requests succeeded",
                "! pay.shop  hanging in eu: 3 of 3 endpoints stopped responding; us serves 87 %",
                "",
                "plan:",
                "same zone 100 %",
            ]
        );
    }

    #[test]
    fn authorization_output_names_differing_endpoints_and_suggests_missing_flag() {
        let admission = |verdict: &str, text: &str, endpoint: &str| Admission {
            verdict: verdict.into(),
            text: text.into(),
            endpoints: vec![endpoint.into()],
        };
        let mut reply = WhyReply {
            admissions: vec![admission(
                "refused",
                "no rule of AuthorizationPolicy shop/readers allows it",
                "ep-1",
            )],
            caller: "spiffe://eu/ns/shop/sa/web".into(),
            ..WhyReply::default()
        };
        let refused = "refused: no rule of AuthorizationPolicy shop/readers allows it\n";
        assert_eq!(
            render_authorization(&reply),
            format!("spiffe://eu/ns/shop/sa/web: {refused}")
        );
        let open = "the method: AuthorizationPolicy shop/readers, rule 1";
        reply.admissions.push(admission("depends", open, "ep-2"));
        let text = render_authorization(&reply);
        assert!(text.contains(&format!("web at ep-1: {refused}")), "{text}");
        assert!(text.contains(&format!("web at ep-2: depends on {open}\n")), "{text}");
        assert!(text.ends_with("run again with --method\n"), "{text}");
    }
}
