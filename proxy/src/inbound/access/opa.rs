//! Translates checks for Open Policy Agent's Data API. The input and the decision have the shapes of OPA's Envoy plugin,
//! so that policies for it carry over. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::{StatusCode, header, request};
use mesh::traffic::Reason;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

use super::{
    ext_authz::{
        CheckRequest, CheckResponse, DeniedHttpResponse, EnvoyHeaderValue, HeaderValueOption, HttpRequest, HttpStatus,
        OkHttpResponse, QueryParameter, RpcStatus,
    },
    query::decode_query_text,
    refused::DenialResponse,
};

/// Refuses a request that the policy and the application could read differently.
pub(super) fn check_parsable(head: &request::Parts, body: Option<&Bytes>) -> Result<(), DenialResponse> {
    let path = decode_query_text(head.uri.path());
    let has_dot_segment = path.split(['/', '\\', ';']).any(|it| matches!(it, "." | ".."));
    if has_dot_segment || path.trim_start_matches('/').contains("//") {
        return Err(DenialResponse::malformed_path());
    }
    let Some(body) = body.filter(|body| !body.is_empty()) else {
        return Ok(());
    };
    let mut types = head.headers.get_all(header::CONTENT_TYPE).iter();
    let first = types
        .next()
        .map(|it| String::from_utf8_lossy(it.as_bytes()))
        .unwrap_or_default();
    let mut encodings = head.headers.get_all(header::CONTENT_ENCODING).iter();
    let is_compressed = encodings.any(|it| it != "identity");
    let has_several_types = types.next().is_some() || first.contains(',');
    let problem = match BodyFormat::parse(&first) {
        _ if has_several_types => "has several content types",
        Some(BodyFormat::Form) if is_compressed => "is a compressed form",
        Some(BodyFormat::Json) if !is_json(&String::from_utf8_lossy(body)) => "is not valid JSON",
        _ => return Ok(()),
    };
    let text = format!("isthmus: the request body {problem}\n");
    Err(DenialResponse::new(
        StatusCode::BAD_REQUEST,
        3,
        Reason::BadRequest,
        text,
    ))
}

/// Returns the body of a query to the Data API.
pub(super) fn encode_input(check: &CheckRequest) -> Option<String> {
    let attributes = check.attributes.as_ref()?;
    let mut fields = format!(r#""attributes":{}"#, serde_json::to_string(attributes).ok()?);
    if let Some(http) = attributes.request.as_ref().and_then(|request| request.http.as_ref()) {
        fields.push(',');
        fields.push_str(&encode_parsed_fields(http)?);
    }
    Some(format!(r#"{{"input":{{{fields}}}}}"#))
}

fn encode_parsed_fields(http: &HttpRequest) -> Option<String> {
    let (path, query) = http.path.split_once('?').unwrap_or((http.path.as_str(), ""));
    let path = decode_query_text(path);
    let path: Value = path.trim_start_matches('/').split('/').collect();
    let content_type = http.headers.get("content-type").filter(|_| !http.body.is_empty());
    let format = content_type.and_then(|it| BodyFormat::parse(it));
    let body = match format {
        // Passed as it is, which keeps its numbers exact.
        Some(BodyFormat::Json) => is_json(&http.body).then(|| http.body.clone())?,
        Some(BodyFormat::Form) => parse_form(&http.body)?,
        None => "null".to_owned(),
    };
    let (query, is_unparsed) = (parse_form(query)?, format.is_none() && !http.body.is_empty());
    Some(format!(
        r#""parsed_path":{path},"parsed_query":{query},"parsed_body":{body},"truncated_body":{is_unparsed}"#
    ))
}

/// Returns a JSON object with a list of values for each name.
fn parse_form(text: &str) -> Option<String> {
    let mut form = BTreeMap::<String, Vec<String>>::new();
    for pair in text.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let values = form.entry(decode_query_text(name)).or_default();
        values.push(decode_query_text(value));
    }
    serde_json::to_string(&form).ok()
}

#[derive(Clone, Copy)]
enum BodyFormat {
    Json,
    Form,
}

impl BodyFormat {
    fn parse(content_type: &str) -> Option<Self> {
        let media_type = content_type.split([';', ' ', '\t']).next()?.to_ascii_lowercase();
        if media_type.starts_with("application/json") || media_type.ends_with("+json") {
            return Some(Self::Json);
        }
        (media_type == "application/x-www-form-urlencoded").then_some(Self::Form)
    }
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany<T> {
    One(T),
    Many(Vec<T>),
}

impl<T> OneOrMany<T> {
    fn into_vec(self) -> Vec<T> {
        match self {
            Self::One(one) => vec![one],
            Self::Many(many) => many,
        }
    }
}

type NamedValues = Option<OneOrMany<BTreeMap<String, OneOrMany<String>>>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct OpaDecision {
    allowed: bool,
    http_status: i32,
    body: String,
    headers: NamedValues,
    request_headers_to_remove: Vec<String>,
    response_headers_to_add: NamedValues,
    query_parameters_to_set: NamedValues,
    query_parameters_to_remove: Vec<String>,
}

fn list_pairs(named: NamedValues) -> impl Iterator<Item = (String, String)> {
    let entries = named.into_iter().flat_map(OneOrMany::into_vec).flatten();
    entries.flat_map(|(key, values)| values.into_vec().into_iter().map(move |value| (key.clone(), value)))
}

/// A name's first value has the default action, which in a request replaces the client's. Further values are appended.
fn list_headers(named: NamedValues) -> Vec<HeaderValueOption> {
    let mut seen = BTreeSet::new();
    let build = |(key, value): (String, String)| HeaderValueOption {
        append: (!seen.insert(key.to_ascii_lowercase())).then_some(true),
        append_action: 0,
        header: Some(EnvoyHeaderValue {
            key,
            value,
            raw_value: Vec::new(),
        }),
    };
    list_pairs(named).map(build).collect()
}

/// Only `true` and `allowed: true` allow: a denial and an undefined rule also have status 200.
pub(super) fn read_decision(status: u16, body: &[u8]) -> Result<CheckResponse, String> {
    if status != 200 {
        return Err(format!("HTTP {status}"));
    }
    let mut response: Value = serde_json::from_slice(body).map_err(|_| "invalid or too much JSON")?;
    let result = match response.get_mut("result").ok_or("an undefined result")?.take() {
        object @ Value::Object(_) => object,
        other => json!({"allowed": other}),
    };
    // Serde's error would quote the policy's data to the client.
    let decision = OpaDecision::deserialize(result).map_err(|_| "neither a boolean nor a valid decision object")?;
    let headers = list_headers(decision.headers);
    let parameters = list_pairs(decision.query_parameters_to_set).map(|(key, value)| QueryParameter { key, value });
    Ok(CheckResponse {
        status: (!decision.allowed).then(|| RpcStatus {
            code: tonic::Code::PermissionDenied as i32,
            message: String::new(),
        }),
        denied: Some(DeniedHttpResponse {
            status: Some(HttpStatus {
                code: decision.http_status,
            }),
            headers: headers.clone(),
            body: decision.body,
        }),
        ok: Some(OkHttpResponse {
            headers,
            headers_to_remove: decision.request_headers_to_remove,
            response_headers_to_add: list_headers(decision.response_headers_to_add),
            query_parameters_to_set: parameters.collect(),
            query_parameters_to_remove: decision.query_parameters_to_remove,
        }),
    })
}

/// For fuzzing: the input's fields if `text` is a request's target and JSON body, and whether it allows as a response.
pub(crate) fn parse_as_request_and_response(text: &str) -> (Option<String>, bool) {
    let http = HttpRequest {
        headers: BTreeMap::from([("content-type".to_owned(), "application/json".to_owned())]),
        path: text.to_owned(),
        body: text.to_owned(),
        ..HttpRequest::default()
    };
    let allows = read_decision(200, text.as_bytes()).is_ok_and(|response| response.status.is_none());
    (encode_parsed_fields(&http), allows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_true_allows() {
        let allows = |text: &str| parse_as_request_and_response(text).1;
        assert!(allows(r#"{"result":true}"#) && allows(r#"{"result":{"allowed":true,"other":1}}"#));
        for result in [
            json!(false),
            json!("true"),
            json!([true]),
            json!({"allow": true}),
            json!({"allowed": 1}),
            json!({"allowed": true, "headers": {"x-user": 1}}),
        ] {
            assert!(!allows(&json!({"result": result}).to_string()), "{result}");
        }
        assert!(!["", "{}", "true", "[true]"].into_iter().any(allows));
        assert!(read_decision(404, br#"{"result":true}"#).is_err());
    }

    #[test]
    fn body_cannot_add_fields_to_the_input() {
        assert_eq!(parse_as_request_and_response(r#"1,"attributes":{}"#).0, None);
    }

    #[test]
    fn form_keeps_repeated_and_empty_values() {
        assert_eq!(
            parse_form("a=1+%2B&%61=%22&&b").unwrap(),
            r#"{"a":["1 +","\""],"b":[""]}"#
        );
    }
}
