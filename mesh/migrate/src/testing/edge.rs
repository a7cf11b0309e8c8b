//! Evaluates a migration's output for requests that enter or leave the mesh.

use http::HeaderMap;
use mesh_core::{
    access::{Authorizer, PolicyWorkload},
    model::{Labels, Namespace, Timestamp},
    route::{ClientAttributes, EgressRoutes, ExternalRoute},
    rules::access::{AccessRequest, HttpAttributes, JwtClaims, NormalizedPath},
};

use super::Converted;

/// A port, host, method and path.
pub(crate) type IngressRequest<'a> = (u16, &'a str, &'a str, &'a str);

impl Converted {
    /// Where a workload with the label `app` connects for an external host, or `None` if it is blocked.
    pub(crate) fn route_egress(&self, (namespace, app): (&str, &str), host: &str, port: u16) -> Option<ExternalRoute> {
        let client = ClientAttributes {
            namespace: Namespace::parse(namespace).ok(),
            labels: Labels::from_iter([("app", app)]),
        };
        EgressRoutes::compile(&self.view, &client)
            .route(host, None, port, Timestamp::default())
            .ok()
    }

    /// What the Gateway `shop/edge` decides: `allowed`, `refused`, or `asked` if it is up to a provider.
    pub(crate) fn decide_at_ingress(
        &self,
        (port, host, method, path): IngressRequest<'_>,
        token: &JwtClaims,
    ) -> &'static str {
        let workload = PolicyWorkload {
            namespace: Namespace::parse("shop").unwrap(),
            labels: Labels::default(),
            mesh: Vec::new(),
        };
        let request = AccessRequest {
            to: Some(([127, 0, 0, 1], port).into()),
            request: Some(HttpAttributes {
                method,
                host,
                path: &NormalizedPath::new(path),
                headers: &HeaderMap::new(),
                token: Some(token),
            }),
            ..AccessRequest::default()
        };
        Authorizer::compile_for_ingress(&self.view, &workload, Some("edge"))
            .unwrap()
            .predict(&request)
            .code()
    }
}
