//! Parses the path and parameters of a read. Deterministic, no I/O.

use std::time::Duration;

use mesh::{
    consul::CheckStatus,
    model::{Namespace, RegionId, ServiceName},
};

use super::{
    error::{ApiError, ApiResult},
    filter::RowFilter,
    json::parse_duration,
};

/// Consul's default and maximum for `wait`.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

pub(super) fn percent_decode(text: &str) -> ApiResult<String> {
    let invalid = || ApiError::invalid("URL", "has an invalid percent-encoding");
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2).ok_or_else(invalid)?;
        bytes.push(u8::from_str_radix(hex, 16).map_err(|_| invalid())?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).map_err(|_| invalid())
}

/// A decoded query string.
pub(super) struct QueryParams(Vec<(String, String)>);

impl QueryParams {
    pub(super) fn parse(query: &str) -> ApiResult<Self> {
        let mut params = Vec::new();
        for pair in query.replace('+', " ").split('&') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            params.push((percent_decode(key)?, percent_decode(value)?));
        }
        Ok(Self(params))
    }

    /// Adds a value that counts if the query string has none.
    pub(super) fn add_default(&mut self, key: &str, value: &str) {
        self.0.push((key.to_owned(), value.to_owned()));
    }

    fn get_all(&self, key: &str) -> Vec<&str> {
        let found = self.0.iter().filter(|(name, value)| name == key && !value.is_empty());
        found.map(|(_, value)| value.as_str()).collect()
    }

    /// The first value that is not empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.get_all(key).first().copied()
    }

    /// A key without a value is true.
    pub(super) fn flag(&self, key: &str) -> ApiResult<Option<bool>> {
        let Some((_, value)) = self.0.iter().find(|(name, _)| name == key) else {
            return Ok(None);
        };
        match value.to_ascii_lowercase().as_str() {
            "" | "1" | "t" | "true" => Ok(Some(true)),
            "0" | "f" | "false" => Ok(Some(false)),
            _ => Err(ApiError::invalid(key, "must be true or false")),
        }
    }

    pub(super) fn filter(&self) -> ApiResult<Option<RowFilter>> {
        self.get("filter").map(RowFilter::parse).transpose()
    }

    /// The index that the client has, or 0, and how long it waits for a higher one.
    pub(super) fn blocking(&self) -> ApiResult<(u64, Duration)> {
        let index = self.get("index").unwrap_or("0").parse::<u64>();
        let wait = self.get("wait").map(|text| parse_duration("wait", text)).transpose()?;
        let wait = wait.filter(|wait| !wait.is_zero()).unwrap_or(WAIT_DEFAULT);
        Ok((
            index.map_err(|error| ApiError::invalid("index", error))?,
            wait.min(WAIT_MAX),
        ))
    }
}

/// The form of a response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ResponseShape {
    ServiceNames,
    CatalogEntries,
    HealthEntries,
    Checks,
    Nodes,
    NodeServices,
}

/// The services on which the result of a query depends.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum QueryScope {
    Nothing,
    Service(ServiceName),
    Namespace(Namespace),
    Everything,
}

impl QueryScope {
    /// The scopes that contain a service.
    pub(super) fn list_containing(name: &ServiceName) -> [Self; 3] {
        [
            Self::Service(name.clone()),
            Self::Namespace(name.namespace().clone()),
            Self::Everything,
        ]
    }
}

/// Everything but the view that determines a response. Equal queries share their result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CatalogQuery {
    pub(super) shape: ResponseShape,
    /// `None` for `ns=*`.
    pub(super) namespace: Option<Namespace>,
    pub(super) scope: QueryScope,
    pub(super) node: Option<String>,
    pub(super) region: Option<RegionId>,
    pub(super) status: Option<CheckStatus>,
    pub(super) tags: Vec<String>,
    /// As `key:value`.
    pub(super) node_meta: Vec<String>,
    pub(super) filter: Option<RowFilter>,
    /// Whether the client is on another host, where this proxy's addresses do not work.
    pub(super) is_remote: bool,
    /// Asks for Eureka's applications in `scope`, instead of `shape`.
    pub(super) is_eureka: bool,
}

impl CatalogQuery {
    /// `route` is the path after `/v1/`.
    pub(super) fn parse(route: &str, params: &QueryParams, own: &Namespace) -> ApiResult<Self> {
        let mut status = (params.flag("passing")? == Some(true)).then_some(CheckStatus::Passing);
        let segments: Vec<&str> = route.splitn(3, '/').collect();
        let (shape, service, node) = match segments[..] {
            ["catalog", "services"] => (ResponseShape::ServiceNames, None, None),
            ["catalog", "service", name] => (ResponseShape::CatalogEntries, Some(name), None),
            ["catalog", "nodes"] => (ResponseShape::Nodes, None, None),
            ["catalog", "node", node] => (ResponseShape::NodeServices, None, Some(node)),
            ["health", "service", name] => (ResponseShape::HealthEntries, Some(name), None),
            ["health", "checks", name] => (ResponseShape::Checks, Some(name), None),
            ["health", "node", node] => (ResponseShape::Checks, None, Some(node)),
            ["health", "state", state] => {
                status = CheckStatus::parse(state);
                if status.is_none() && state != "any" {
                    return Err(ApiError::invalid("state", "must be any, passing, warning or critical"));
                }
                (ResponseShape::Checks, None, None)
            }
            _ => return Err(ApiError::NotImplemented),
        };
        let namespace = match params.get("ns").unwrap_or(own.as_str()) {
            "*" => None,
            name => Some(Namespace::parse(name).map_err(|error| ApiError::invalid("ns", error))?),
        };
        if namespace.is_none() && service.is_some_and(|name| !name.contains('.')) {
            return Err(ApiError::invalid(
                "ns",
                "* works only for lists; write the service as NAME.NAMESPACE",
            ));
        }
        let service = service
            .map(str::to_ascii_lowercase)
            .map(|name| match name.contains('.') {
                true => ServiceName::parse(&name).ok(),
                false => ServiceName::new(&name, namespace.as_ref().unwrap_or(own).clone()).ok(),
            });
        let scope = match service {
            Some(name) => name.map_or(QueryScope::Nothing, QueryScope::Service),
            None => namespace.clone().map_or(QueryScope::Everything, QueryScope::Namespace),
        };
        let region = params.get("peer").or(params.get("dc")).map(RegionId::parse);
        let texts = |key: &str| -> Vec<String> { params.get_all(key).into_iter().map(str::to_owned).collect() };
        Ok(Self {
            shape,
            namespace,
            scope,
            node: node.map(str::to_owned),
            region: region.transpose().map_err(|error| ApiError::invalid("dc", error))?,
            status,
            tags: texts("tag"),
            node_meta: texts("node-meta"),
            filter: params.filter()?,
            is_remote: false,
            is_eureka: false,
        })
    }
}
