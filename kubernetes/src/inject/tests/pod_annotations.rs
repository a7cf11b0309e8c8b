use super::*;

#[test]
fn personal_data_annotation_becomes_a_label() {
    for (value, expected) in [("true", Some("true")), ("false", None)] {
        let metadata = json!({"name": "pay", "annotations": {(personal_data::KEY): value}});
        let pod = json!({"kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "pay"}]}});
        let injected = InjectedManifests::inject(&pod.to_string(), &test_injection_config()).unwrap();
        let objects = parse_objects(&injected.text);
        assert_eq!(objects[0]["metadata"]["labels"][personal_data::KEY].as_str(), expected);
    }
}

#[test]
fn istios_annotations_mount_volumes_in_the_proxy() {
    let mount = json!({"name": "tls", "mountPath": "/etc/tls"});
    let annotations = json!({
        "sidecar.istio.io/userVolume": r#"{"tls": {"secret": {"secretName": "site"}}}"#,
        "sidecar.istio.io/userVolumeMount": json!([mount]).to_string(),
    });
    let metadata = json!({"name": "web", "annotations": annotations});
    let spec = json!({"containers": [{"name": "web", "image": "web"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    let injected = InjectedManifests::inject(&pod.to_string(), &test_injection_config()).unwrap();
    let pod = mesh::yaml::read_documents(&injected.text).unwrap()[0].value();
    assert!(iter_spec_list(&pod, "volumes").any(|it| it["name"] == "tls" && it["secret"]["secretName"] == "site"));
    assert_eq!(pod["spec"]["initContainers"][1]["volumeMounts"][2], mount);
}
