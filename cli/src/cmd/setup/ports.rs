//! Turns the `--port`, `--health` and `--upstream` flags into a proxy's configuration. Deterministic, no I/O.

use mesh::model::Protocol;
use toml::Value;

use crate::{
    args::{HealthArg, PortArg, UpstreamArg},
    failure::{CliError, CliResult},
};

const HTTP_PORT: u16 = 80;

/// One port that the command serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServedPort {
    /// The flag as it was given.
    pub(crate) given: PortArg,
    /// The port that clients call.
    pub(crate) number: u16,
    pub(crate) name: String,
    /// Without one, the port is healthy while it accepts connections.
    pub(crate) health: Option<HealthArg>,
}

impl ServedPort {
    /// The flag that declares this port with another protocol.
    pub(crate) fn flag_for(&self, protocol: Protocol) -> String {
        let service_port = self.given.service_port.map(|port| format!("{port}:"));
        format!(
            "--port {}{}/{protocol}",
            service_port.unwrap_or_default(),
            self.given.app_port
        )
    }
}

/// A port without a service port keeps its number, except that the first HTTP one becomes port 80 if that is free.
pub(crate) fn plan_served_ports(given: &[PortArg], checks: &[HealthArg]) -> CliResult<Vec<ServedPort>> {
    let own_number = |port: &PortArg| port.service_port.unwrap_or(port.app_port);
    let mut is_http_port_free = given.iter().all(|port| own_number(port) != HTTP_PORT);
    let mut ports: Vec<ServedPort> = Vec::new();
    for port in given {
        let mut number = own_number(port);
        if is_http_port_free && port.service_port.is_none() && port.protocol == Protocol::Http {
            (number, is_http_port_free) = (HTTP_PORT, false);
        }
        if ports.iter().any(|other| other.number == number) {
            return Err(CliError::usage(format!(
                "--port: service port {number} is given twice; choose another with SERVICE_PORT:{}",
                port.app_port
            )));
        }
        let name = match ports.iter().any(|other| other.given.protocol == port.protocol) {
            true => format!("{}-{number}", port.protocol),
            false => port.protocol.to_string(),
        };
        ports.push(ServedPort {
            given: *port,
            number,
            name,
            health: None,
        });
    }
    for check in checks {
        let protocol = match check {
            HealthArg::Http { .. } => Protocol::Http,
            HealthArg::Grpc { .. } => Protocol::Grpc,
        };
        let is_free = |port: &&mut ServedPort| port.given.protocol == protocol && port.health.is_none();
        let Some(port) = ports.iter_mut().find(is_free) else {
            let text = format!("--health has no {protocol} port left to check; add --port PORT/{protocol}");
            return Err(CliError::usage(text));
        };
        port.health = Some(check.clone());
    }
    Ok(ports)
}

/// The text ends inside `[service.health]`.
pub(crate) fn format_service_table(service: &str, port: &ServedPort) -> String {
    let check = match &port.health {
        None => String::new(),
        Some(HealthArg::Http { path }) => format!("kind = \"http\"\npath = {}\n", Value::from(path.as_str())),
        Some(HealthArg::Grpc { service }) => format!("kind = \"grpc\"\nservice = {}\n", Value::from(service.as_str())),
    };
    format!(
        "\n[[service]]\nname = {}\nport = {}\nport_name = \"{}\"\nprotocol = \"{}\"\napp = \"127.0.0.1:{}\"\n\n\
         [service.health]\n{check}",
        Value::from(service),
        port.number,
        port.name,
        port.given.protocol,
        port.given.app_port,
    )
}

pub(crate) fn format_upstream_table(upstream: &UpstreamArg) -> String {
    format!(
        "\n[[upstream]]\nlisten = \"127.0.0.1:{}\"\nservice = \"{}\"\nport = {}\n",
        upstream.local_port, upstream.service, upstream.port
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(ports: &str, checks: &str) -> CliResult<Vec<ServedPort>> {
        let ports: Vec<PortArg> = ports.split(' ').map(|port| port.parse().unwrap()).collect();
        let checks: Vec<HealthArg> = checks.split_whitespace().map(|it| it.parse().unwrap()).collect();
        plan_served_ports(&ports, &checks)
    }

    #[test]
    fn first_http_port_is_80_and_others_keep_their_numbers() {
        for (given, expected) in [
            ("8080", "http 80>8080"),
            ("8080/http", "http 80>8080"),
            ("8080:8080", "http 8080>8080"),
            ("5432/tcp", "tcp 5432>5432"),
            ("9090:50051/grpc", "grpc 9090>50051"),
            ("81/http2 8080 9000", "http2 81>81, http 80>8080, http-9000 9000>9000"),
            ("9000 80:8080", "http 9000>9000, http-80 80>8080"),
        ] {
            let describe = |port: &ServedPort| format!("{} {}>{}", port.name, port.number, port.given.app_port);
            let ports: Vec<_> = plan(given, "").unwrap().iter().map(describe).collect();
            assert_eq!(ports.join(", "), expected);
        }
    }

    #[test]
    fn repeated_port_and_health_check_without_its_port_name_the_fix() {
        for (ports, checks, expected) in [
            ("90:1 90:2/tcp", "", "service port 90 is given twice"),
            ("5432/tcp", "/healthz", "--port PORT/http"),
            ("8080", "grpc", "--port PORT/grpc"),
            ("8080", "/a /b", "no http port left"),
        ] {
            let failure = plan(ports, checks).unwrap_err().to_string();
            assert!(failure.contains(expected), "{failure}");
        }
    }
}
