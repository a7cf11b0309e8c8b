//! Envoy's substitutions in the header values of a VirtualService, such as `%REQ(x-user)%`. Deterministic, no I/O.

use std::{
    net::SocketAddr,
    time::{Duration, UNIX_EPOCH},
};

use http::{HeaderMap, HeaderName, HeaderValue, Version, header::HOST, request, response};
use thiserror::Error;

use crate::model::Timestamp;

/// The most bytes that one block of header changes copies from other headers, so that a rule cannot multiply the size
/// of a message.
pub(super) const COPIED_BYTES_MAX: usize = 64 << 10;
/// Shorter names are percent-encoded text, as in `%C3%A9`.
const NAME_CHARS_MIN: usize = 3;
const DEFAULT_TIME_FORMAT: &str = "%FT%T.%3fZ";
/// The last millisecond of the year 9999, which RFC 3339 can express.
const TIME_MS_MAX: i64 = 253_402_300_799_999;

/// What variables can refer to besides the request and the response.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeInfo {
    /// The HTTP version that the client used.
    pub version: Version,
    pub started_at: Timestamp,
    /// The host name of the proxy's machine or pod.
    pub hostname: &'static str,
    /// The client's address.
    pub downstream: Option<SocketAddr>,
    /// The address of the endpoint that responded.
    pub upstream: Option<SocketAddr>,
}

impl ExchangeInfo {
    /// For header changes that have no variables.
    pub const UNKNOWN: Self = Self {
        version: Version::HTTP_11,
        started_at: Timestamp(0),
        hostname: "",
        downstream: None,
        upstream: None,
    };
}

/// Why a header value is not a template.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(in crate::rules) enum TemplateError {
    #[error("has a % that begins no variable, so it is sent as written; Istio requires %% for a percent sign")]
    StrayPercent,
    #[error(
        "has the unsupported variable {0}; use REQ(name), RESP(name), RESPONSE_CODE, PROTOCOL, START_TIME, HOSTNAME, \
         DOWNSTREAM_REMOTE_ADDRESS or UPSTREAM_HOST, or write %% for a percent sign"
    )]
    Unsupported(String),
}

/// A header value with variables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderTemplate(Vec<TemplatePart>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    /// A variable, and the length at which its value is cut.
    Variable(Variable, usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Variable {
    /// The first of these request headers that is present.
    Request(Vec<HeaderSource>),
    /// The first of these response headers that is present.
    Response(Vec<HeaderSource>),
    Protocol,
    StartTime(Box<str>),
    Hostname,
    Downstream(AddressPart),
    Upstream(AddressPart),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum HeaderSource {
    Method,
    Scheme,
    Authority,
    Path,
    Status,
    Named(HeaderName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressPart {
    Whole,
    Ip,
    Port,
}

/// The values of the variables for one request.
#[derive(Clone, Copy)]
pub(super) struct Exchange<'a> {
    pub(super) request: &'a request::Parts,
    pub(super) response: Option<&'a response::Parts>,
    pub(super) info: &'a ExchangeInfo,
}

impl HeaderTemplate {
    /// Parses text in which `%NAME(argument):length%` is a variable and `%%` is a percent sign.
    pub(in crate::rules) fn parse(text: &str) -> Result<Self, TemplateError> {
        let (mut parts, mut literal, mut rest) = (Vec::new(), String::new(), text);
        let mut has_stray_percent = false;
        while let Some((before, after)) = rest.split_once('%') {
            literal.push_str(before);
            if let Some(after) = after.strip_prefix('%') {
                literal.push('%');
                rest = after;
            } else if let Some((name, argument, bytes_max, next)) = split_variable(after) {
                let written = || TemplateError::Unsupported(format!("%{}", &after[..after.len() - next.len()]));
                let variable = Variable::parse(name, argument).ok_or_else(written)?;
                parts.push(TemplatePart::Text(std::mem::take(&mut literal)));
                parts.push(TemplatePart::Variable(variable, bytes_max));
                rest = next;
            } else {
                has_stray_percent = true;
                rest = after;
            }
        }
        parts.push(TemplatePart::Text(literal + rest));
        match has_stray_percent {
            true => Err(TemplateError::StrayPercent),
            false => Ok(Self(parts)),
        }
    }

    /// Returns the value if it has no variables.
    pub(in crate::rules) fn as_literal(&self) -> Option<&str> {
        match self.0.as_slice() {
            [TemplatePart::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// Whether a variable has a value only once there is a response.
    pub(in crate::rules) fn needs_response(&self) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| {
            matches!(
                part,
                TemplatePart::Variable(Variable::Response(_) | Variable::Upstream(_), _)
            )
        })
    }

    /// Fills in the variables, copying at most `budget` bytes from headers. Returns `None` for an empty result, which
    /// Envoy does not send either.
    pub(super) fn render(&self, exchange: Exchange<'_>, budget: &mut usize) -> Option<HeaderValue> {
        let mut out = Vec::new();
        for part in &self.0 {
            match part {
                TemplatePart::Text(text) => out.extend_from_slice(text.as_bytes()),
                TemplatePart::Variable(variable, bytes_max) => {
                    let start = out.len();
                    variable.write(exchange, budget, &mut out);
                    out.truncate(start.saturating_add(*bytes_max));
                }
            }
        }
        // HTTP/2 forbids white space at the ends of a value, which an empty variable can leave.
        let value = HeaderValue::from_bytes(out.trim_ascii()).ok();
        value.filter(|value| !value.is_empty())
    }
}

/// Splits `NAME(argument):length%rest`, in which the argument and the length are optional.
fn split_variable(text: &str) -> Option<(&str, Option<&str>, usize, &str)> {
    let is_in_name = |letter: char| letter.is_ascii_uppercase() || letter.is_ascii_digit() || letter == '_';
    let (name, mut rest) = text.split_at(text.find(|letter| !is_in_name(letter))?);
    if name.len() < NAME_CHARS_MIN || !name.starts_with(|letter: char| letter.is_ascii_uppercase()) {
        return None;
    }
    let mut argument = None;
    if let Some(inside) = rest.strip_prefix('(') {
        let (inside, after) = inside.split_once(')')?;
        (argument, rest) = (Some(inside), after);
    }
    let (length, rest) = rest.split_once('%')?;
    let bytes_max = match length {
        "" => usize::MAX,
        _ => length.strip_prefix(':')?.parse().ok()?,
    };
    Some((name, argument, bytes_max, rest))
}

impl Variable {
    fn parse(name: &str, argument: Option<&str>) -> Option<Self> {
        let sources = |names: &str| names.splitn(2, '?').map(HeaderSource::parse).collect::<Option<_>>();
        Some(match (name, argument) {
            ("REQ" | "REQUEST_HEADER", Some(names)) => Self::Request(sources(names)?),
            ("RESP" | "RESPONSE_HEADER", Some(names)) => Self::Response(sources(names)?),
            ("RESPONSE_CODE", None) => Self::Response(vec![HeaderSource::Status]),
            ("PROTOCOL", None) => Self::Protocol,
            ("HOSTNAME", None) => Self::Hostname,
            ("START_TIME", None | Some("")) => Self::StartTime(DEFAULT_TIME_FORMAT.into()),
            ("START_TIME", Some(format)) => {
                format_time(format, Timestamp(0)).map(|_| Self::StartTime(format.into()))?
            }
            ("UPSTREAM_HOST", None) => Self::Upstream(AddressPart::Whole),
            (_, None) => {
                let (side, part) = name.split_once("_REMOTE_")?;
                let part = match part {
                    "ADDRESS" => AddressPart::Whole,
                    "ADDRESS_WITHOUT_PORT" => AddressPart::Ip,
                    "PORT" => AddressPart::Port,
                    _ => return None,
                };
                match side {
                    "DOWNSTREAM" | "DOWNSTREAM_DIRECT" => Self::Downstream(part),
                    "UPSTREAM" => Self::Upstream(part),
                    _ => return None,
                }
            }
            (_, Some(_)) => return None,
        })
    }

    fn write(&self, exchange: Exchange<'_>, budget: &mut usize, out: &mut Vec<u8>) {
        let Exchange {
            request,
            response,
            info,
        } = exchange;
        let mut copy = |value: Option<&[u8]>| {
            let value = value.unwrap_or_default();
            let length = value.len().min(*budget);
            *budget -= length;
            out.extend_from_slice(&value[..length]);
        };
        let text = match self {
            Self::Request(sources) => return copy(sources.iter().find_map(|source| source.in_request(request))),
            Self::Response(sources) => return copy(sources.iter().find_map(|source| source.in_response(response?))),
            Self::Protocol if info.version == Version::HTTP_2 => Some("HTTP/2".to_owned()),
            Self::Protocol => Some(format!("{:?}", info.version)),
            Self::StartTime(format) => format_time(format, info.started_at),
            Self::Hostname => Some(info.hostname.to_owned()),
            Self::Downstream(part) => info.downstream.map(|address| part.format(address)),
            Self::Upstream(part) => info.upstream.map(|address| part.format(address)),
        };
        out.extend_from_slice(text.unwrap_or_default().as_bytes());
    }
}

impl HeaderSource {
    fn parse(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            ":method" => Self::Method,
            ":scheme" => Self::Scheme,
            ":authority" => Self::Authority,
            ":path" => Self::Path,
            ":status" => Self::Status,
            name => Self::Named(name.parse().ok()?),
        })
    }

    fn in_request<'a>(&self, request: &'a request::Parts) -> Option<&'a [u8]> {
        let text = match self {
            Self::Method => request.method.as_str(),
            Self::Scheme => request.uri.scheme_str()?,
            Self::Path => request.uri.path_and_query()?.as_str(),
            Self::Named(name) if name != HOST => return first_value(&request.headers, name),
            Self::Authority | Self::Named(_) => request.uri.authority()?.as_str(),
            Self::Status => return None,
        };
        Some(text.as_bytes())
    }

    fn in_response<'a>(&self, response: &'a response::Parts) -> Option<&'a [u8]> {
        match self {
            Self::Status => Some(response.status.as_str().as_bytes()),
            Self::Named(name) => first_value(&response.headers, name),
            Self::Method | Self::Scheme | Self::Authority | Self::Path => None,
        }
    }
}

fn first_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a [u8]> {
    headers.get(name).map(HeaderValue::as_bytes)
}

impl AddressPart {
    fn format(self, address: SocketAddr) -> String {
        let ip = address.ip().to_canonical();
        match self {
            Self::Whole => SocketAddr::new(ip, address.port()).to_string(),
            Self::Ip => ip.to_string(),
            Self::Port => address.port().to_string(),
        }
    }
}

/// Formats a time in UTC like `strftime`, with `%3f` for three digits of the second's fraction. Returns `None` if a
/// specifier is unsupported.
fn format_time(format: &str, time: Timestamp) -> Option<String> {
    let since_epoch = Duration::from_millis(time.0.clamp(0, TIME_MS_MAX).unsigned_abs());
    // Such as `2026-01-02T03:04:05.678000000Z`.
    let full = humantime::format_rfc3339_nanos(UNIX_EPOCH + since_epoch).to_string();
    let seconds = since_epoch.as_secs().to_string();
    let (mut out, mut letters) = (String::new(), format.chars());
    while let Some(letter) = letters.next() {
        if letter != '%' {
            out.push(letter);
            continue;
        }
        out.push_str(match letters.next()? {
            's' => &seconds,
            'Y' => &full[..4],
            'm' => &full[5..7],
            'd' => &full[8..10],
            'F' => &full[..10],
            'H' => &full[11..13],
            'M' => &full[14..16],
            'S' => &full[17..19],
            'T' => &full[11..19],
            'f' => &full[20..29],
            'z' => "+0000",
            digits @ '1'..='9' if letters.next() == Some('f') => &full[20..20 + digits.to_digit(10)? as usize],
            _ => return None,
        });
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};

    use super::*;

    fn render_text(text: &str, budget: &mut usize) -> Option<String> {
        let request = Request::post("http://pay.shop:81/a?b=c").header("x-user", "ann");
        let request = request.header("x-user", "bob").body(()).unwrap().into_parts().0;
        let response = Response::builder().status(201).header("x-by", "v2");
        let response = response.body(()).unwrap().into_parts().0;
        let info = ExchangeInfo {
            version: Version::HTTP_2,
            started_at: Timestamp(1_000_000_000_123),
            hostname: "web-0",
            downstream: "[::ffff:10.0.0.1]:4000".parse().ok(),
            upstream: "[fd00::2]:15006".parse().ok(),
        };
        let exchange = Exchange {
            request: &request,
            response: Some(&response),
            info: &info,
        };
        let value = HeaderTemplate::parse(text).unwrap().render(exchange, budget)?;
        Some(value.to_str().unwrap().to_owned())
    }

    #[test]
    fn variables_are_filled_in_as_in_envoy() {
        for (text, expected) in [
            ("%REQ(X-User)%", "ann"),
            ("<%REQ(x-none)%>", "<>"),
            ("%REQ(x-none?x-user):2%", "an"),
            ("%REQ(x-none)% %REQUEST_HEADER(x-user)%", "ann"),
            ("%REQ(:METHOD)% %REQ(:scheme)% %REQ(:path)%", "POST http /a?b=c"),
            ("%REQ(:authority)% %REQ(host)%", "pay.shop:81 pay.shop:81"),
            ("%RESP(x-by)%/%RESPONSE_CODE%/%RESP(x-user)%", "v2/201/"),
            ("100%% of %%REQ(x-user)%%", "100% of %REQ(x-user)%"),
            ("%PROTOCOL%%HOSTNAME%", "HTTP/2web-0"),
            ("%START_TIME%", "2001-09-09T01:46:40.123Z"),
            ("t=%START_TIME(%s.%6f)%", "t=1000000000.123000"),
            ("%START_TIME(%Y/%m/%d %H:%M:%S%z)%", "2001/09/09 01:46:40+0000"),
            ("%DOWNSTREAM_REMOTE_ADDRESS%", "10.0.0.1:4000"),
            ("%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%", "10.0.0.1"),
            ("%UPSTREAM_HOST% %UPSTREAM_REMOTE_PORT%", "[fd00::2]:15006 15006"),
        ] {
            assert_eq!(render_text(text, &mut 100).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(render_text("%REQ(x-none)%", &mut 100), None);
    }

    #[test]
    fn copies_of_headers_share_one_budget() {
        let text = "%REQ(x-user)%,%REQ(x-user)%,%REQ(x-user)%,%HOSTNAME%";
        assert_eq!(render_text(text, &mut 4).as_deref(), Some("ann,a,,web-0"));
    }

    #[test]
    fn unsupported_variables_and_stray_percent_signs_are_told_apart() {
        for text in ["100%", "a%20b", "caf%C3%A9%21", "%req(x)%", "%REQ(x)", "%REQ(x):y%"] {
            assert_eq!(HeaderTemplate::parse(text), Err(TemplateError::StrayPercent), "{text}");
        }
        for variable in [
            "%ENVIRONMENT(HOME)%",
            "%REQ%",
            "%REQ(a b)%",
            "%START_TIME(%Q)%",
            "%NOPE%",
        ] {
            let error = HeaderTemplate::parse(&format!("5% {variable}!"));
            assert_eq!(error, Err(TemplateError::Unsupported(variable.to_owned())));
        }
    }
}
