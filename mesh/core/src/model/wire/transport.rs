//! Converts the target of an endpoint without a proxy from and to protobuf.

use proto::registry::v1 as pb;

use super::{PORTS_MAX, TEXT_BYTES_MAX, WireError, check_max_len, parse_port_number};
use crate::model::{DirectSource, DirectTarget, DirectTls};

/// The annotations of a Service or WorkloadEntry that select ordinary TLS.
const SERVER_NAME_ANNOTATION: &str = "isthmus.dev/tls-server-name";
const ROOTS_ANNOTATION: &str = "isthmus.dev/tls-ca-certificates";

impl DirectTls {
    /// Reads the settings from an object's annotations; `None` for plain text.
    ///
    /// # Errors
    /// Fails if an annotation is invalid.
    pub fn from_annotations<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<Option<Self>, WireError> {
        let (name, roots) = (get(SERVER_NAME_ANNOTATION), get(ROOTS_ANNOTATION));
        if name.is_none() && roots.is_none() {
            return Ok(None);
        }
        let (name, roots) = (name.unwrap_or_default(), roots.unwrap_or_default());
        let invalid = |key, rule| WireError::new(key, format!("this annotation must be {rule}"));
        Self::new(name, "").map_err(|_| invalid(SERVER_NAME_ANNOTATION, "a DNS name, such as db.example.com"))?;
        let tls = Self::new(name, roots).map_err(|_| invalid(ROOTS_ANNOTATION, "an absolute path"))?;
        Ok(Some(tls))
    }

    /// Validates the settings. An empty `roots` selects the system roots.
    ///
    /// # Errors
    /// Fails if `server_name` is not a DNS name, or `roots` is not an absolute path.
    pub fn new(server_name: &str, roots: &str) -> Result<Self, WireError> {
        check_max_len("tls_server_name", server_name.len(), 253)?;
        check_max_len("tls_roots", roots.len(), TEXT_BYTES_MAX)?;
        let is_label = |label: &str| {
            (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        if !server_name.split('.').all(is_label) {
            return Err(WireError::new(
                "tls_server_name",
                "must be a DNS name, such as db.example.com",
            ));
        }
        if !roots.is_empty() && !roots.starts_with('/') {
            return Err(WireError::new("tls_roots", "must be an absolute path"));
        }
        Ok(Self {
            server_name: server_name.into(),
            roots: (!roots.is_empty()).then(|| roots.into()),
        })
    }
}

impl From<&DirectTarget> for pb::DirectTarget {
    fn from(target: &DirectTarget) -> Self {
        let tls = target.tls.as_ref();
        let ports = target.ports.iter();
        Self {
            ports: ports.map(|(from, to)| (u32::from(*from), u32::from(*to))).collect(),
            tls_server_name: tls.map(|tls| tls.server_name.to_string()).unwrap_or_default(),
            tls_roots: tls.and_then(|tls| tls.roots.as_deref()).unwrap_or_default().to_owned(),
            source: target.source.as_str().to_owned(),
        }
    }
}

impl TryFrom<pb::DirectTarget> for DirectTarget {
    type Error = WireError;
    fn try_from(target: pb::DirectTarget) -> Result<Self, WireError> {
        check_max_len("direct.ports", target.ports.len(), PORTS_MAX)?;
        let parse = |port: &u32| parse_port_number("direct.ports", *port);
        let ports = target.ports.iter().map(|(from, to)| Ok((parse(from)?, parse(to)?)));
        let has_tls = !target.tls_server_name.is_empty() || !target.tls_roots.is_empty();
        let tls = has_tls.then(|| DirectTls::new(&target.tls_server_name, &target.tls_roots));
        Ok(Self {
            ports: ports.collect::<Result<_, WireError>>()?,
            tls: tls.transpose()?,
            // Clients do not act on the source, so one that a newer registry adds is no error.
            source: match target.source.as_str() {
                "WorkloadEntry" => DirectSource::WorkloadEntry,
                _ => DirectSource::EndpointSlice,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_target_round_trips_and_invalid_tls_never_becomes_plain_text() {
        let target = DirectTarget {
            ports: [(80, 8080)].into(),
            tls: Some(DirectTls::new("db.example.com", "/etc/ca.pem").unwrap()),
            source: DirectSource::WorkloadEntry,
        };
        let wire = pb::DirectTarget::from(&target);
        assert_eq!(DirectTarget::try_from(wire.clone()).unwrap(), target);
        assert_eq!((target.port(80), target.port(8080)), (Some(8080), None));
        for name in ["", "db..example", "*.example.com", "db example"] {
            let invalid = pb::DirectTarget {
                tls_server_name: name.to_owned(),
                ..wire.clone()
            };
            let error = DirectTarget::try_from(invalid).unwrap_err().to_string();
            assert!(error.starts_with("tls_server_name"), "{error}");
        }
    }
}
