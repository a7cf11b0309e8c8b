//! Parses the header operations of a VirtualService route. Deterministic, no I/O.

use http::{HeaderName, HeaderValue, header};

use crate::rules::{
    HeaderChanges, HeaderOperation, HeaderPolicy, HeaderTemplate, SpecField,
    routing::{fields::is_reserved_header, substitution::TemplateError},
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageKind {
    Request,
    Response,
}

pub(super) fn read_header_policy(field: &SpecField<'_>) -> HeaderPolicy {
    HeaderPolicy {
        request: read_header_changes(&field.get("request"), MessageKind::Request),
        response: read_header_changes(&field.get("response"), MessageKind::Response),
    }
}

fn read_header_changes(field: &SpecField<'_>, message: MessageKind) -> HeaderChanges {
    let mut changes = HeaderChanges {
        remove: field.get("remove").read_items(read_removed_header),
        ..HeaderChanges::default()
    };
    for (operation, key) in [(HeaderOperation::Set, "set"), (HeaderOperation::Add, "add")] {
        for (name, value) in field.get(key).entries() {
            let (Some(name), Some(text)) = (read_changed_header(name, &value), value.text()) else {
                continue;
            };
            let template = read_template(&value, text, &name, message);
            let literal = template.as_ref().map_or(Some(text), HeaderTemplate::as_literal);
            match (HeaderValue::from_bytes(literal.unwrap_or(text).as_bytes()), literal) {
                (Err(_), _) => value.reject("has characters that are invalid in a header"),
                (Ok(_), None) => changes.computed.extend(template.map(|it| (operation, name, it))),
                // Envoy skips every empty value, which would let a header through that the rule is meant to clear.
                (Ok(_), Some("")) if name == header::HOST => value.warn("is empty, so the host is not changed"),
                (Ok(literal), Some(_)) if operation == HeaderOperation::Set => changes.set.push((name, literal)),
                (Ok(literal), Some(_)) => changes.add.push((name, literal)),
            }
        }
    }
    changes
}

/// Returns `None` if the value is to be sent as written, as it was by releases without substitutions.
fn read_template(value: &SpecField<'_>, text: &str, name: &HeaderName, message: MessageKind) -> Option<HeaderTemplate> {
    match HeaderTemplate::parse(text) {
        Err(error @ TemplateError::StrayPercent) => value.warn(error.to_string()),
        Err(error @ TemplateError::Unsupported(_)) => value.reject_unless_stored(error.to_string()),
        Ok(template) if name == header::HOST && template.as_literal().is_none() => {
            value.reject_unless_stored("has a variable, which the host cannot have; write a host name");
        }
        Ok(template) => {
            if message == MessageKind::Request && template.needs_response() {
                value.warn("has a variable that is empty until there is a response; use it in a response header");
            }
            return Some(template);
        }
    }
    None
}

fn read_changed_header(name: &str, value: &SpecField<'_>) -> Option<HeaderName> {
    let name = if name == ":authority" { "host" } else { name };
    let parsed = name.parse::<HeaderName>().ok().filter(|name| !is_reserved_header(name));
    parsed.or_else(|| value.reject_as_none(format!("{name:?} is not a header that rules may change")))
}

fn read_removed_header(field: &SpecField<'_>) -> Option<HeaderName> {
    match field.text()?.parse() {
        Ok(name) if !is_reserved_header(&name) && name != header::HOST => Some(name),
        _ => field.reject_as_none("is not a header that rules may change"),
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use serde_json::{Value, json};

    use crate::rules::{
        ExchangeInfo, HeaderPolicy, Spec, parse_stored_object,
        testing::{assert_finding, build_test_object, collect_findings},
    };

    fn build_with_headers(headers: &Value) -> Value {
        let rule = json!({"headers": headers, "route": [{"destination": {"host": "pay"}}]});
        let spec = json!({"hosts": ["pay"], "http": [rule]});
        build_test_object("networking.istio.io/v1", "VirtualService", &spec)
    }

    fn parse_stored_policy(object: &Value) -> HeaderPolicy {
        match parse_stored_object(object) {
            Some((_, Spec::Routes(routes))) => routes.rules[0].headers.clone(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn variables_are_read_after_removals_and_before_other_changes() {
        let set = json!({"a": "%REQ(b)%", "b": "%REQ(a)%", "c": "[%REQ(gone)%]", "kept": "%REQ(none)%", "d": "5%%"});
        let object = build_with_headers(&json!({
            "request": {"remove": ["gone"], "set": set, "add": {"a": "%REQ(a)%"}},
            "response": {"set": {"copy": "%RESP(by)% %REQ(b)%"}},
        }));
        assert_eq!(collect_findings(&object), [""; 0]);
        let policy = parse_stored_policy(&object);
        let request = Request::get("/").header("a", "1").header("b", "2").header("gone", "3");
        let mut request = request.header("kept", "4").body(()).unwrap().into_parts().0;
        policy.request.apply_to_request(&mut request, &ExchangeInfo::UNKNOWN);
        assert_eq!(Vec::from_iter(request.headers.get_all("a")), ["2", "1"]);
        let values = ["b", "c", "kept", "d"].map(|name| request.headers[name].to_str().unwrap());
        assert_eq!(values, ["1", "[]", "4", "5%"]);
        let mut response = Response::builder().header("by", "v2").body(()).unwrap().into_parts().0;
        let changes = policy.response;
        changes.apply_to_response(&mut response, &request, &ExchangeInfo::UNKNOWN);
        assert_eq!(response.headers["copy"], "v2 1");
    }

    #[test]
    fn value_that_cannot_be_filled_in_is_reported_and_a_stored_one_is_sent_as_before() {
        let path = "spec.http[0].headers.request.set.a";
        let setting = |value: &str| build_with_headers(&json!({"request": {"set": {"a": value}}}));
        for (value, verdict, text) in [
            ("%CEL(1)%", "refused", "unsupported variable %CEL(1)%"),
            ("a%20b%%", "warned", "sent as written"),
        ] {
            assert_finding(&setting(value), verdict, path, text);
            assert_eq!(parse_stored_policy(&setting(value)).request.set[0].1, value);
        }
        assert_finding(&setting("%RESP(a)%"), "warned", path, "until there is a response");
        let host = build_with_headers(&json!({"request": {"set": {"host": "%REQ(a)%"}}}));
        assert_finding(&host, "refused", "spec.http[0].headers.request.set.host", "host name");
    }

    #[test]
    fn empty_value_overwrites_what_the_client_sent() {
        let policy = parse_stored_policy(&build_with_headers(&json!({"request": {"set": {"x-user": ""}}})));
        let request = Request::get("/").header("x-user", "admin");
        let mut request = request.body(()).unwrap().into_parts().0;
        policy.request.apply_to_request(&mut request, &ExchangeInfo::UNKNOWN);
        assert_eq!(request.headers["x-user"], "");
    }

    #[test]
    fn gateway_api_values_stay_literal() {
        let modifier = json!({"set": [{"name": "a", "value": "%REQ(b)% %NOPE% 5%%"}]});
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": modifier});
        let spec = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "pay"}],
            "rules": [{"filters": [filter], "backendRefs": [{"name": "pay", "port": 80}]}]});
        let object = build_test_object("gateway.networking.k8s.io/v1", "HTTPRoute", &spec);
        assert_eq!(collect_findings(&object), [""; 0]);
        assert_eq!(parse_stored_policy(&object).request.set[0].1, "%REQ(b)% %NOPE% 5%%");
    }

    #[test]
    fn values_need_not_be_ascii() {
        let modifier = json!({"set": [{"name": "x-city", "value": "Zürich"}]});
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": modifier});
        let rule = json!({"filters": [filter], "backendRefs": [{"name": "pay", "port": 80}]});
        let spec = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "pay"}], "rules": [rule]});
        for object in [
            build_with_headers(&json!({"request": {"set": {"x-city": "Zürich"}}})),
            build_test_object("gateway.networking.k8s.io/v1", "HTTPRoute", &spec),
        ] {
            assert_eq!(collect_findings(&object), [""; 0]);
            assert_eq!(parse_stored_policy(&object).request.set[0].1, "Zürich");
        }
    }
}
