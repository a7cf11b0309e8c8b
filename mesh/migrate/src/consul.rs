//! Converts Consul's config entries, written as CRDs or as JSON. Deterministic, no I/O.

mod api_gateway;
mod callers;
mod chain;
mod defaults;
mod entries;
mod gateway;
mod intentions;
mod jwt;
mod permissions;
mod regions;
mod resolver;

use self::entries::ConfigEntries;
use crate::{input::Input, output::Output};

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    let entries = ConfigEntries::read(input, output);
    for entry in &entries.all {
        let body = &entry.body;
        let skip = |text: &str| {
            body.ignore();
            body.note(text);
        };
        match entry.kind.as_str() {
            "serviceintentions" | "servicerouter" | "servicesplitter" => {}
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
            "terminatinggateway" => {
                body.error("is not converted; write a ServiceEntry for each host, and an EgressPolicy with a gateway")
            }
            "registration" => body.error("is not converted; write a WorkloadEntry or ServiceEntry"),
            "meshservice" | "routeretryfilter" | "routetimeoutfilter" => {
                drop(api_gateway::read_referenced(&entries, body))
            }
            "gatewaypolicy" | "routeauthfilter" => {
                body.error("is not converted; write a RequestAuthentication and an AuthorizationPolicy for the Gateway")
            }
            "apigateway" | "httproute" | "tcproute" => {
                body.error("is not converted; write a Gateway and routes of the Gateway API")
            }
            _ => body.error("is not converted: this kind has no equivalent"),
        }
    }
    api_gateway::convert(&entries, output);
    chain::convert(&entries, output);
    intentions::convert(&entries, output);
}

#[cfg(test)]
mod tests;
