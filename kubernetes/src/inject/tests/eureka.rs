//! Tests of the annotation that moves the Consul listener to Eureka's port.

use super::*;

#[test]
fn eureka_gets_its_port_unless_consul_needs_the_listener() {
    let parse = |consul: &str| {
        let pod = json!({"metadata": {"annotations": {"isthmus.dev/eureka": "enabled", "isthmus.dev/consul": consul}}});
        crate::inject::annotations::InjectOptions::from_annotations(&pod, &test_injection_config().resources)
    };
    let options = parse("disabled").unwrap();
    assert!(options.serves_consul);
    assert_eq!(
        options.consul_settings,
        [("consul.listen", toml::Value::from("127.0.0.1:8761"))]
    );
    assert!(parse("enabled").is_err_and(|error| error.to_string().contains("localhost:8500/eureka/")));
}
