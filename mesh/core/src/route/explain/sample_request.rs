//! A hypothetical request, for asking where it would be routed. Deterministic, no I/O.

use http::{HeaderMap, HeaderName, HeaderValue, Method, header::HOST};
use thiserror::Error;

use crate::rules::{RequestAttributes, access::NormalizedPath};

/// The matchable attributes of a hypothetical request.
#[derive(Clone, Debug)]
pub struct SampleRequest {
    method: Method,
    path: String,
    query: Option<String>,
    host: String,
    /// The host with its port, if one was given.
    authority: String,
    headers: HeaderMap,
}

/// An invalid part of a hypothetical request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SampleRequestError {
    /// The method is invalid.
    #[error("{0:?} is not a method; write for example POST")]
    Method(String),
    /// The path does not start with `/`.
    #[error("{0:?} is not a path; begin with /")]
    Path(String),
    /// A header is not a valid `name:value`.
    #[error("{0:?} is not a header; write NAME:VALUE")]
    Header(String),
}

impl SampleRequest {
    /// Builds a request to `authority`. An empty method means `GET` and an empty path means `/`. Headers are
    /// `name:value`.
    ///
    /// # Errors
    /// Fails if the method, path or a header is invalid.
    pub fn new<'a>(
        authority: &str,
        method: &str,
        path: &str,
        headers: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, SampleRequestError> {
        let method = match method {
            "" => Method::GET,
            text => text.parse().map_err(|_| SampleRequestError::Method(text.to_owned()))?,
        };
        let (before_query, query) = path.split_once('?').unzip();
        let path = before_query.unwrap_or(path);
        if !path.is_empty() && !path.starts_with('/') {
            return Err(SampleRequestError::Path(path.to_owned()));
        }
        let read = |text: &str| {
            let (name, value) = text.split_once(':')?;
            let name = name.trim().parse::<HeaderName>().ok()?;
            Some((name, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?))
        };
        let mut map = HeaderMap::new();
        for text in headers {
            let (name, value) = read(text).ok_or_else(|| SampleRequestError::Header(text.to_owned()))?;
            map.append(name, value);
        }
        // A Host header overrides the authority. For TCP it represents the SNI.
        let named = map.get(HOST).and_then(|host| host.to_str().ok());
        let authority = named.unwrap_or(authority);
        let port = authority.rsplit_once(':');
        let port = port.filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        // Proxies normalize the path before they match it.
        let path = NormalizedPath::new(if path.is_empty() { "/" } else { path });
        Ok(Self {
            method,
            path: path.text.into_owned(),
            query: query.map(str::to_owned),
            host: port.map_or(authority, |(host, _)| host).to_owned(),
            authority: authority.to_owned(),
            headers: map,
        })
    }

    /// Returns the attributes that route rules match on, in which the host keeps its port.
    #[must_use]
    pub fn routing_attributes(&self) -> RequestAttributes<'_> {
        RequestAttributes {
            host: &self.authority,
            ..self.attributes()
        }
    }

    /// Returns the request's attributes, with the host without its port.
    #[must_use]
    pub fn attributes(&self) -> RequestAttributes<'_> {
        RequestAttributes {
            method: self.method.as_str(),
            path: &self.path,
            query: self.query.as_deref(),
            host: &self.host,
            headers: &self.headers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_to_get_of_root_path() {
        let sample = SampleRequest::new("pay.shop:8080", "", "", []).unwrap();
        assert_eq!(sample.routing_attributes().host, "pay.shop:8080");
        let attributes = sample.attributes();
        assert_eq!(
            (attributes.method, attributes.path, attributes.query, attributes.host),
            ("GET", "/", None, "pay.shop")
        );
        let sample = SampleRequest::new("pay.shop:443", "", "", ["host: api.example.com:443"]).unwrap();
        assert_eq!(sample.attributes().host, "api.example.com");
        let sample = SampleRequest::new("pay.shop", "POST", "/a?b=c", ["x-test: yes"]).unwrap();
        let attributes = sample.attributes();
        assert_eq!(
            (attributes.path, attributes.query, &attributes.headers["x-test"]),
            ("/a", Some("b=c"), &HeaderValue::from_static("yes"))
        );
    }

    #[test]
    fn error_names_the_invalid_part() {
        let error_for = |method, path, header| {
            SampleRequest::new("pay.shop", method, path, [header])
                .unwrap_err()
                .to_string()
        };
        assert!(error_for("G T", "", "a:b").contains("\"G T\" is not a method"));
        assert!(error_for("", "pay", "a:b").contains("begin with /"));
        assert!(error_for("", "", "x-test").contains("write NAME:VALUE"));
    }
}
