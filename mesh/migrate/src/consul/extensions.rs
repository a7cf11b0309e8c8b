//! Envoy extensions. Only external authorization has an equivalent. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{
    entries::{ConfigEntries, read_namespace},
    instances::{ServiceInstances, find_namesakes},
    resolver::read_duration,
};
use crate::{
    names::ServiceRef,
    output::{Output, match_labels, non_empty},
    source::Field,
};

const EXT_AUTHZ: &str = "builtin/ext-authz";
/// Extensions that cannot deny a request.
const PASSIVE_EXTENSIONS: [&str; 2] = ["builtin/aws/lambda", "builtin/otel-access-logging"];

/// What a service's extensions do to its requests.
pub(super) enum ExtensionCheck {
    None,
    /// The spec of an ExternalAuthorization.
    Provider(Value),
    /// An `ExternalAuth` filter, for a provider in the mesh.
    Filter(Value),
    /// They may deny any request.
    Unconverted,
}

/// Also reports the extensions that have no equivalent.
pub(super) fn find_denying_extensions<'a>(body: &Field<'a>) -> Vec<Field<'a>> {
    let mut extensions = body.get("envoyExtensions").items();
    extensions.retain(|extension| {
        let name = extension.get("name").text().unwrap_or_default();
        if name != EXT_AUTHZ {
            extension.error("has no equivalent: the proxy is not Envoy");
        }
        !PASSIVE_EXTENSIONS.contains(&name)
    });
    extensions
}

impl ExtensionCheck {
    pub(super) fn read(entries: &ConfigEntries<'_>, service: &ServiceRef) -> Self {
        let defaults = entries.find("servicedefaults", service);
        match defaults
            .map(|it| find_denying_extensions(&it.body))
            .unwrap_or_default()
            .as_slice()
        {
            [] => Self::None,
            [only] if only.get("name").text() == Some(EXT_AUTHZ) => {
                let check = Self::read_ext_authz(entries, service, only);
                check.filter(|_| only.is_clean()).unwrap_or(Self::Unconverted)
            }
            _ => Self::Unconverted,
        }
    }

    fn read_ext_authz(entries: &ConfigEntries<'_>, service: &ServiceRef, extension: &Field<'_>) -> Option<Self> {
        let is_gateway = check_placement(entries, service, extension)?;
        if !extension.get("required").is_true() {
            extension.note("denies requests while its service is unavailable");
        }
        extension.ignore_keys(&["consulVersion", "envoyVersion"]);
        let config = extension.get("arguments").get("config");
        config.ignore_keys(&["statPrefix", "transportApiVersion"]);
        config.get("statusOnError").note_if_nonzero("is always 403");
        let (server, mut spec) = match config.get("httpService").present() {
            Some(server) => (
                server.clone(),
                json!({"protocol": "HTTP", "http": read_http_options(&server)}),
            ),
            None => (
                config.get("grpcService").required(),
                json!({"protocol": "GRPC", "grpc": {}}),
            ),
        };
        let target = server.get("target");
        if let Some(address) = target.get("uri").nonempty_text() {
            target.note("is called before tokens and intentions are checked, and gets the identities of Isthmus");
            (spec["address"], spec["timeout"]) = (json!(address), json!(read_duration(&target.get("timeout"))));
            return Some(Self::Provider(spec));
        } else if !is_gateway {
            return target
                .fail("is a mesh service, which a sidecar cannot ask; give the URI of an [[upstream]] for it");
        }
        target.get("timeout").note_if_nonzero("is always 5s");
        let name = target.get("service");
        let id = entries.resolve(&name.get("name"), read_namespace(&name), &service.namespace)?;
        let port = entries
            .first_port(&id)
            .or_else(|| name.fail(format!("has no known port; add the Service {id}")))?;
        name.note("needs a ReferenceGrant for the routes of other namespaces");
        spec["backendRef"] = json!({"name": id.name, "namespace": id.namespace, "port": port});
        Some(Self::Filter(json!({"type": "ExternalAuth", "externalAuth": spec})))
    }
}

/// Returns whether the check runs at an API gateway, or `None` if it cannot run where it did.
fn check_placement(entries: &ConfigEntries<'_>, service: &ServiceRef, extension: &Field<'_>) -> Option<bool> {
    let (arguments, is_gateway) = (extension.get("arguments"), entries.api_gateways.contains_key(service));
    arguments
        .get("insertOptions")
        .note_if_nonzero("is left out: the order of checks is fixed");
    let mut providers = entries.all.iter().filter(|it| it.kind == "jwtprovider");
    if providers.any(|it| it.body.get("forwarding").nonzero().is_some()) {
        return extension.fail("would run before the header of a JWT provider's forwarding is verified");
    } else if arguments
        .get("listenerType")
        .nonempty_text()
        .is_some_and(|it| it != "inbound")
    {
        return extension.fail("checks outbound requests, which a proxy cannot");
    }
    let has_sidecars = !entries.external.contains_key(service)
        && !ServiceInstances::find(entries, service).covering_selectors().is_empty();
    match arguments.get("proxyType").nonempty_text() {
        Some("api-gateway") if is_gateway => Some(true),
        None | Some("connect-proxy") if !is_gateway && has_sidecars => Some(false),
        _ => extension.fail(format!(
            "applies to no proxy of the input; add the Gateway or Service {service}"
        )),
    }
}

fn read_http_options(server: &Field<'_>) -> Value {
    let read_names = |list: Field<'_>| {
        let names = list.items().into_iter().filter_map(|matcher| {
            matcher.get("ignoreCase").ignore();
            let name = matcher.get("exact").nonempty_text().map(str::to_lowercase);
            name.or_else(|| matcher.fail("is not exact; list each header"))
        });
        non_empty(names.collect())
    };
    let response = server.get("authorizationResponse");
    response
        .get("allowedClientHeadersOnSuccess")
        .note_if_nonzero("is left out: the client does not get these headers");
    let copied = read_names(response.get("allowedUpstreamHeaders"));
    if copied.is_none() {
        server.note("adds all its response headers to an allowed request; list them in allowedUpstreamHeaders");
    }
    json!({
        "path": server.get("pathPrefix").nonempty_text(),
        "allowedHeaders": read_names(server.get("authorizationRequest").get("allowedHeaders")),
        "allowedResponseHeaders": copied,
    })
}

/// Adds a provider and its CUSTOM policy. `policy` has the rules and what they apply to.
pub(super) fn write_provider(
    origin: &Field<'_>,
    service: &ServiceRef,
    provider: &Value,
    mut policy: Value,
    output: &mut Output,
) {
    let (namespace, name) = (&service.namespace, format!("{}-ext-authz", service.name));
    let added = output.add(origin, "ExternalAuthorization", namespace, &name, provider.clone());
    (policy["action"], policy["provider"]) = (json!("CUSTOM"), json!({"name": added["metadata"]["name"]}));
    output.add(origin, "AuthorizationPolicy", namespace, &name, policy);
}

/// Writes the check of a service's sidecars. `api_gateway` writes that of a gateway.
pub(super) fn convert(entries: &ConfigEntries<'_>, origin: &Field<'_>, service: &ServiceRef, output: &mut Output) {
    if let ExtensionCheck::Provider(provider) = ExtensionCheck::read(entries, service)
        && !entries.api_gateways.contains_key(service)
    {
        for service in find_namesakes(entries, service)
            .iter()
            .filter(|it| entries.find("servicedefaults", it).is_none())
            .chain([service])
        {
            for selector in ServiceInstances::find(entries, service).denying_selectors() {
                let policy = json!({"selector": match_labels(&selector), "rules": [{}]});
                write_provider(origin, service, &provider, policy, output);
            }
        }
    }
}
