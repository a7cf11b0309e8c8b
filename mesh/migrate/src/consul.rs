//! Converts Consul's config entries, written as CRDs or as JSON. Deterministic, no I/O.

mod api_gateway;
mod callers;
mod chain;
mod defaults;
mod entries;
mod extensions;
mod external;
mod gateway;
mod instances;
mod intentions;
mod jwt;
mod permissions;
mod rate_limits;
mod regions;
mod resolver;

use self::entries::ConfigEntries;
use crate::{input::Input, output::Output, source::Source};

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    reject_other_formats(input, output);
    let entries = ConfigEntries::read(input, output);
    for entry in &entries.all {
        let body = &entry.body;
        let skip = |text: &str| {
            body.ignore();
            body.note(text);
        };
        match entry.kind.as_str() {
            "serviceintentions" | "servicerouter" | "servicesplitter" | "terminatinggateway" | "registration" => {}
            "serviceresolver" => resolver::convert(&entries, entry, output),
            "servicedefaults" => defaults::convert_service(&entries, entry, output),
            "proxydefaults" => defaults::convert_proxy(body, output),
            "mesh" => defaults::convert_mesh(body, output),
            "exportedservices" => regions::convert_exports(&entries, entry, output),
            "samenessgroup" => regions::convert_sameness_group(&entries, body, output),
            "ingressgateway" => gateway::convert(&entries, entry, output),
            // Read for its findings. Intentions add the provider to the workloads that need it.
            "jwtprovider" => drop(jwt::read_provider(body)),
            "peeringacceptor" => skip("needs no object; run `isthmus peer token` in this region"),
            "peeringdialer" => skip("needs no object; run `isthmus peer join` in this region"),
            "controlplanerequestlimit" | "ratelimit" => skip("protects Consul's servers; see [limits] of the registry"),
            "gatewayclassconfig" => skip("is left out; the chart configures the ingress of each Gateway"),
            "meshservice" | "routeauthfilter" | "routeretryfilter" | "routetimeoutfilter" => {
                drop(api_gateway::read_referenced(&entries, body))
            }
            "gatewaypolicy" => api_gateway::check_policy_target(&entries, body),
            "apigateway" | "httproute" | "tcproute" => {
                body.error("is not converted; write a Gateway and routes of the Gateway API")
            }
            // These grant or restrict nothing by themselves: a route that refers to one fails.
            "inlinecertificate" | "filesystemcertificate" | "routeextproc" => {
                body.error("is not converted: this kind has no equivalent")
            }
            _ => output.withhold(
                body,
                "is of an unknown kind, which may restrict access; correct or remove it",
            ),
        }
    }
    api_gateway::convert(&entries, output);
    chain::convert(&entries, output);
    let intentions = intentions::convert(&entries, output);
    external::convert(&entries, &intentions, output);
}

/// Intentions can also be in an agent's configuration, or in the format of the intentions API.
fn reject_other_formats(input: &Input<'_>, output: &mut Output) {
    for root in input.sources.iter().filter(|it| it.mesh().is_none()).map(Source::root) {
        let value = root.peek();
        if [
            &value["config_entries"],
            &value["DestinationName"],
            &value[0]["DestinationName"],
        ]
        .iter()
        .any(|it| !it.is_null())
        {
            output.withhold(
                &root,
                "the document is not a config entry; replace it with the JSON from `consul config read`",
            );
        }
    }
}

#[cfg(test)]
mod tests;
