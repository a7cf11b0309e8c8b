//! `[service.health]` and the probes of a pod: which health checks run against the application, and how often.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mesh::ops::{ConfigSection, ConfigValue};

/// The kind of health check and its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthCheckKind {
    /// No check: always healthy.
    None,
    /// Whether the port accepts connections. The default.
    Tcp,
    /// `GET path` returns a status from 200 to 399.
    Http {
        /// The request path, with its leading slash.
        path: String,
        /// Whether to use HTTPS. The certificate is not verified, since the target is the local application.
        is_tls: bool,
    },
    /// `grpc.health.v1.Health/Check` returns SERVING.
    Grpc {
        /// The gRPC service name; empty checks the whole server.
        service: String,
    },
    /// All of these checks must pass, each against its own address. Used for pod readiness probes, and for `port`.
    All(Vec<(HealthCheckKind, SocketAddr)>),
    /// The command exits with status 0.
    Exec {
        /// The executable and its arguments, run without a shell.
        command: Vec<String>,
    },
}

impl HealthCheckKind {
    /// Builds an HTTP check, or returns `None` if `path` is not a valid path.
    pub(crate) fn from_http_path(path: &str) -> Option<Self> {
        let is_path = path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok();
        let (path, is_tls) = (path.to_owned(), false);
        is_path.then_some(Self::Http { path, is_tls })
    }

    /// Parses `http:8080/healthz`, `https:8443/healthz`, `tcp:9090` or `grpc:9090/SERVICE`.
    pub(crate) fn parse(text: &str, host: IpAddr) -> Option<(Self, SocketAddr)> {
        let (kind, rest) = text.split_once(':')?;
        let (port, path) = rest.find('/').map_or((rest, ""), |slash| rest.split_at(slash));
        let port: u16 = port.parse().ok().filter(|port| *port > 0)?;
        let mut check = match kind {
            "tcp" if path.is_empty() => Self::Tcp,
            "http" | "https" => Self::from_http_path(if path.is_empty() { "/" } else { path })?,
            "grpc" => Self::Grpc {
                service: path.trim_start_matches('/').to_owned(),
            },
            _ => return None,
        };
        if let Self::Http { is_tls, .. } = &mut check {
            *is_tls = kind == "https";
        }
        Some((check, SocketAddr::new(host, port)))
    }
}

/// Health check configuration of one service (`[service.health]`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheckConfig {
    /// `kind`: the type of check, with its parameter in `path`, `service` or `command`.
    pub question: HealthCheckKind,
    /// `interval`: time between checks. Default 2 s.
    pub interval: Duration,
    /// `timeout`: time allowed for one check. Default 1 s.
    pub timeout: Duration,
    /// `healthy_after`: consecutive successes needed to become healthy. Default 1.
    pub healthy_after: u32,
    /// `unhealthy_after`: consecutive failures needed to become unhealthy. Default 3, so that one lost packet has no
    /// effect.
    pub unhealthy_after: u32,
    /// Among the services with this flag, one passing health check is enough for the workload to be healthy. Not
    /// configurable. Prevents a Kubernetes Service with a wrong port from making the whole workload unhealthy.
    pub is_one_enough: bool,
    /// The result that Kubernetes reports, which replaces a check. Not configurable.
    pub reported: Option<bool>,
}

impl HealthCheckConfig {
    /// Uses the default interval, timeout and thresholds.
    pub(crate) fn with_defaults(check: HealthCheckKind) -> Self {
        Self {
            question: check,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            healthy_after: 1,
            unhealthy_after: 3,
            is_one_enough: false,
            reported: None,
        }
    }

    /// Reads a `[service.health]` table and reports unknown keys.
    pub(crate) fn read(section: &ConfigSection, app: Option<SocketAddr>) -> Self {
        let kind = section.get_or("kind", "tcp".to_owned());
        let path: Option<String> = read_kind_specific_key(section, "path", "http", &kind);
        let is_tls = read_kind_specific_key(section, "tls", "http", &kind).unwrap_or(false);
        let service = read_kind_specific_key(section, "service", "grpc", &kind).unwrap_or_default();
        let command: Vec<String> = read_kind_specific_key(section, "command", "exec", &kind).unwrap_or_default();
        let check = match kind.as_str() {
            "none" => HealthCheckKind::None,
            "tcp" => HealthCheckKind::Tcp,
            "http" => {
                let path = path.unwrap_or_else(|| "/".to_owned());
                if HealthCheckKind::from_http_path(&path).is_none() {
                    let error = format!("{path:?} is not a path; write for example \"/healthz\"");
                    section.add_error("path", error);
                }
                HealthCheckKind::Http { path, is_tls }
            }
            "grpc" => HealthCheckKind::Grpc { service },
            "exec" => {
                if command.is_empty() {
                    section.add_error("command", "is missing; write for example [\"/bin/check\", \"--fast\"]");
                }
                HealthCheckKind::Exec { command }
            }
            other => {
                let error = format!("{other:?} is not a health check kind; use none, tcp, http, grpc or exec");
                section.add_error("kind", error);
                HealthCheckKind::None
            }
        };
        let port: Option<u16> = section.optional("port");
        if port == Some(0) || port.is_some() && matches!(check, HealthCheckKind::None | HealthCheckKind::Exec { .. }) {
            section.add_error(
                "port",
                "must be 1 to 65535, and works only with the kinds tcp, http and grpc",
            );
        }
        let default = Self::with_defaults(match app.zip(port) {
            Some((app, port)) => HealthCheckKind::All(vec![(check, SocketAddr::new(app.ip(), port))]),
            None => check,
        });
        let if_zero = "must be more than 0";
        let health = Self {
            interval: section.get_nonzero("interval", default.interval, if_zero),
            timeout: section.get_nonzero("timeout", default.timeout, if_zero),
            healthy_after: section.get_nonzero("healthy_after", default.healthy_after, if_zero),
            unhealthy_after: section.get_nonzero("unhealthy_after", default.unhealthy_after, if_zero),
            ..default
        };
        section.finish_section();
        health
    }
}

/// Reads a key that is valid only with the check kind `wanted`.
fn read_kind_specific_key<T: ConfigValue>(section: &ConfigSection, key: &str, wanted: &str, kind: &str) -> Option<T> {
    let given = section.optional(key);
    if given.is_some() && kind != wanted {
        let error = format!("works only with kind = \"{wanted}\", but this is \"{kind}\"");
        section.add_error(key, error);
    }
    given
}

/// The probes that may be forwarded, keyed by their text form, such as `http:8080/healthz`.
pub(crate) type ForwardedProbes = BTreeMap<String, (HealthCheckKind, SocketAddr)>;
