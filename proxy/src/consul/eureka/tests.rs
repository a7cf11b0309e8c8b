//! Tests of the translation. The differential suite `eureka` runs the API with real clients.

use mesh::model::{Namespace, Timestamp};
use serde_json::{Value, json};

use super::{
    api::format_own_instance,
    listing::format_applications,
    request::{EurekaRead, EurekaRoute, EurekaWrite, InstanceKey, parse_instance},
    xml::format_element,
};
use crate::consul::{
    error::ApiResult,
    service_table::{ServiceTable, UnlistedChecks},
};

/// Registers an instance with one more field, and returns it as a client reads it.
fn register(table: &mut ServiceTable, field: &str, value: Value) -> ApiResult<Value> {
    let mut body = json!({"instance": {"hostName": "localhost", "port": {"$": "8080"}, "sid": null}});
    body["instance"][field] = value;
    let shop = Namespace::parse("shop").unwrap();
    let (key, registration, checks) = parse_instance("Pay_Api", body.to_string().as_bytes(), &shop)?;
    table.insert(registration, checks, UnlistedChecks::Remove, Timestamp(0));
    Ok(format_own_instance(&key, &table.services[&key.service_id()]))
}

#[test]
fn routes_accept_each_spelling_of_an_id() {
    let key = |id: &str| InstanceKey {
        app: "PAY".to_owned(),
        id: id.to_owned(),
    };
    for (method, path, expected) in [
        ("PUT", "apps/PAY/a%3A1", EurekaWrite::Heartbeat(key("a:1"), None)),
        (
            "PUT",
            "v2/apps/PAY/a/b/status",
            EurekaWrite::Override(key("a/b"), "DOWN"),
        ),
        ("DELETE", "apps/PAY/a/status", EurekaWrite::Override(key("a"), "UP")),
        ("DELETE", "apps/PAY/status", EurekaWrite::Cancel(key("status"))),
    ] {
        assert_eq!(
            EurekaRoute::parse(method, path, "value=down"),
            Ok(EurekaRoute::Write(expected))
        );
    }
    assert_eq!(
        EurekaRoute::parse("GET", "/apps/", ""),
        Ok(EurekaRoute::Read(EurekaRead::Applications))
    );
}

#[test]
fn invalid_instances_name_the_field() {
    for (field, value) in [
        ("app", json!("other")),
        ("hostName", json!(null)),
        ("port", json!(65_536)),
        ("port", json!({"$": 80, "@enabled": false})),
        ("securePort", json!({"$": 8080, "@enabled": "true"})),
        ("status", json!("FINE")),
        ("leaseInfo", json!({"durationInSecs": -1})),
        ("metadata", json!("text")),
    ] {
        let error = register(&mut ServiceTable::default(), field, value).unwrap_err();
        assert!(error.to_string().starts_with(field), "{error}");
    }
}

#[test]
fn only_an_expired_lease_removes_an_instance() {
    let mut table = ServiceTable::default();
    for status in ["STARTING", "OUT_OF_SERVICE", "UP", "DOWN"] {
        assert_eq!(register(&mut table, "status", json!(status)).unwrap()["status"], status);
    }
    for (now, is_expired) in [
        (0, false),
        (89_999, false),
        (90_000, false),
        (149_999, false),
        (150_000, true),
    ] {
        table.advance(Timestamp(now));
        assert_eq!(table.find_expired(Timestamp(now)).is_some(), is_expired, "{now}");
    }
}

#[test]
fn instance_is_listed_only_under_spellings_of_its_service() {
    for (given, listed) in [("pay_Api", "pay_Api"), ("bank", "pay-api"), ("pay-api,bank", "pay-api")] {
        let instance = register(&mut ServiceTable::default(), "vipAddress", json!(given)).unwrap();
        assert_eq!(instance["app"], "PAY_API");
        assert_eq!(instance["vipAddress"], listed);
    }
}

#[test]
fn hash_counts_instances_in_the_order_of_their_statuses() {
    let list = format_applications(&["UP", "DOWN", "UP"].map(|status| json!({"app": "PAY", "status": status})));
    assert_eq!(list["applications"]["apps__hashcode"], "DOWN_1_UP_2_");
}

#[test]
fn metadata_stays_text_in_xml() {
    let metadata = json!({"a": "<b>&é\u{1}", "@class": "c", "$": "d", "e/f": "g", "h:i": "j", "1": "k", "": "l"});
    assert_eq!(
        format_element("metadata", &metadata),
        "<metadata><a>&#60;b&#62;&#38;&#233;&#65533;</a></metadata>"
    );
    let ports = json!([{"$": 80, "@enabled": "true"}, 81]);
    assert_eq!(
        format_element("port", &ports),
        "<port enabled=\"true\">80</port><port>81</port>"
    );
}
