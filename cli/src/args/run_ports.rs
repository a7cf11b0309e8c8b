//! The values of `isthmus run --port`, `--upstream` and `--health`.

use std::str::FromStr;

use mesh::model::{Protocol, ServiceName};

/// `--port [SERVICE_PORT:]PORT[/PROTOCOL]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortArg {
    /// The port that clients call, if given.
    pub(crate) service_port: Option<u16>,
    /// The port on which the command listens.
    pub(crate) app_port: u16,
    pub(crate) protocol: Protocol,
}

impl FromStr for PortArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "http"));
        let (service_port, app_port) = match ports.split_once(':') {
            Some((service_port, app_port)) => (Some(parse_port(service_port)?), app_port),
            None => (None, ports),
        };
        Ok(Self {
            service_port,
            app_port: parse_port(app_port)?,
            protocol: protocol.to_ascii_lowercase().parse()?,
        })
    }
}

/// `--upstream [LOCAL_PORT:]SERVICE:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UpstreamArg {
    pub(crate) local_port: u16,
    pub(crate) service: ServiceName,
    pub(crate) port: u16,
}

impl FromStr for UpstreamArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (local_port, service, port) = match text.split(':').collect::<Vec<_>>()[..] {
            [service, port] => (port, service, port),
            [local_port, service, port] => (local_port, service, port),
            _ => return Err("write [LOCAL_PORT:]SERVICE:PORT, for example db.shop:5432 or 15432:db.shop:5432".into()),
        };
        Ok(Self {
            local_port: parse_port(local_port)?,
            service: ServiceName::parse(service).map_err(|error| error.to_string())?,
            port: parse_port(port)?,
        })
    }
}

/// `--health /PATH` or `--health grpc[:SERVICE]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HealthArg {
    Http { path: String },
    Grpc { service: String },
}

impl FromStr for HealthArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with('/') && text.parse::<http::uri::PathAndQuery>().is_ok() {
            return Ok(Self::Http { path: text.to_owned() });
        }
        match text.split_once(':').unwrap_or((text, "")) {
            ("grpc", service) => Ok(Self::Grpc {
                service: service.to_owned(),
            }),
            _ => Err("write an HTTP path such as /healthz, or grpc, or grpc:SERVICE".into()),
        }
    }
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("{text:?} is not a port; use a number from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_values_are_rejected() {
        for text in ["", "0", "65536", "80:", ":80", "1:2:3", "80/", "53/udp", "http"] {
            assert!(text.parse::<PortArg>().is_err(), "{text:?}");
        }
        for text in ["db.shop", "db:5432", "db.shop:0", "x:db.shop:5432", "1:2:db.shop:5432"] {
            assert!(text.parse::<UpstreamArg>().is_err(), "{text:?}");
        }
        for text in ["", "healthz", "/a b", "grpcs"] {
            assert!(text.parse::<HealthArg>().is_err(), "{text:?}");
        }
    }
}
