//! The fixture of the tests of routing tables and status conditions.

mod index;
mod istio;
mod routing;
mod status;

use std::{collections::BTreeMap, sync::Arc};

use http::HeaderMap;
use serde_json::{Value, json};

use super::*;
use crate::{
    model::{
        CatalogResource, CatalogUpdate, ConfigObject, Cursor, ExportAudience, ObjectId, Port, Protocol, ResourceKey,
        Service, ServiceName, Timestamp,
    },
    rules::{RequestAttributes, parse_object},
    view::View,
};

const CA_PEM: &str = include_str!("tests/ca.crt");

/// A region with the services `pay.shop`, `web.shop` and `db.data`, and an ingress that follows its changes.
struct Region {
    view: View,
    compiled: CompiledGateway,
    created_at: BTreeMap<ObjectId, Timestamp>,
}

impl Region {
    fn new(selector: GatewaySelector) -> Self {
        let mut region = Self {
            view: View::default(),
            compiled: CompiledGateway::new(selector),
            created_at: BTreeMap::new(),
        };
        for name in ["pay.shop", "web.shop", "db.data"] {
            region.add_service(name);
        }
        region
    }

    /// Starts an ingress for the Gateway `shop/public`, which has these fields.
    fn with_gateway(mut spec: Value) -> Self {
        let mut region = Self::new(GatewaySelector::Gateway("shop".parse().unwrap(), "public".into()));
        spec["gatewayClassName"] = "isthmus".into();
        region.apply("Gateway", "shop/public", spec);
        region
    }

    fn update(&mut self, upserts: Vec<CatalogResource>, removed: Vec<ResourceKey>) {
        self.view = self.view.with_update(CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: false,
            upserts,
            removed,
            committed_at: None,
        });
        self.compiled = self.compiled.with_view(&self.view);
    }

    fn add_service(&mut self, name: &str) {
        let service = Service {
            name: name.parse().unwrap(),
            virtual_ips: Vec::new(),
            ports: vec![Port::for_selected("web", 80, Protocol::Http)],
            origins: vec!["eu".parse().unwrap()],
            created_at: Timestamp(1),
            conflict: String::new(),
            peer_ports: Vec::new(),
            exported_to: ExportAudience::Nobody,
            headless: false,
        };
        self.update(vec![CatalogResource::Service(service)], Vec::new());
    }

    /// Applies an object. `content` is its `spec`, a ConfigMap's `data` or a Namespace's labels.
    fn apply(&mut self, kind: &str, name: &str, content: Value) {
        let mut body = build_manifest(kind, name);
        match kind {
            "ConfigMap" => body["data"] = content,
            "Namespace" => body["metadata"]["labels"] = content,
            _ => body["spec"] = content,
        }
        let (read, findings) = parse_object(&body);
        assert_eq!(read.map(|(it, _)| it.kind).as_deref(), Some(kind), "{findings:?}");
        self.store(build_id(kind, name, "eu"), &body);
    }

    fn store(&mut self, id: ObjectId, body: &Value) {
        let next = Timestamp(self.created_at.len() as i64);
        let object = ConfigObject {
            created_at: *self.created_at.entry(id.clone()).or_insert(next),
            id,
            body: body.to_string().into(),
            generation: 1,
        };
        self.update(vec![CatalogResource::Object(object)], Vec::new());
    }

    fn delete(&mut self, kind: &str, name: &str) {
        self.update(Vec::new(), vec![ResourceKey::Object(build_id(kind, name, "eu"))]);
    }

    /// Routes a request for `host/path`, and checks that a table compiled from scratch decides the same.
    fn get(&self, port: u16, server_name: Option<&str>, url: &str) -> String {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let request = RequestAttributes {
            method: "GET",
            path,
            query: None,
            host,
            headers: &HeaderMap::new(),
        };
        let decide = |compiled: &CompiledGateway| {
            let chosen = server_name.and_then(|name| compiled.port(port)?.listener_for(Some(name)));
            match compiled.route_request(port, chosen.map(Arc::as_ref), chosen.is_some(), &request) {
                EdgeDecision::Rule(rule, _) => describe_backend(rule),
                EdgeDecision::RedirectToHttps => "301".to_owned(),
                EdgeDecision::Misdirected => "421".to_owned(),
                EdgeDecision::NotFound => "404".to_owned(),
            }
        };
        let fresh = CompiledGateway::new(self.compiled.selector().clone()).with_view(&self.view);
        assert_eq!(decide(&self.compiled), decide(&fresh), "{url}");
        assert!(self.compiled.services().eq(fresh.services()));
        decide(&fresh)
    }

    fn connect(&self, port: u16, server_name: Option<&str>) -> String {
        let rule = self.compiled.route_connection(port, server_name);
        rule.map_or_else(|| "closed".to_owned(), |rule| describe_backend(rule))
    }
}

fn describe_backend(rule: &EdgeRule) -> String {
    let (backend, target) = rule.entry.pick_backend(0.0).unwrap();
    target.map_or_else(|| backend.missing.as_str().to_owned(), |it| it.service.to_string())
}

fn build_id(kind: &str, name: &str, region: &str) -> ObjectId {
    let (namespace, name) = name.split_once('/').unwrap();
    ObjectId::new(kind, namespace.parse().unwrap(), name, region.parse().unwrap()).unwrap()
}

fn build_manifest(kind: &str, name: &str) -> Value {
    let (version, kind) = match kind {
        "ConfigMap" | "Namespace" => ("v1", kind),
        "IstioGateway" => ("networking.istio.io/v1", "Gateway"),
        "VirtualService" => ("networking.istio.io/v1", kind),
        _ => ("gateway.networking.k8s.io/v1", kind),
    };
    let (namespace, name) = name.split_once('/').unwrap();
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}})
}

fn http_listener(name: &str, hostname: Option<&str>) -> Value {
    json!({"name": name, "port": 80, "protocol": "HTTP", "hostname": hostname})
}

fn https_listener(name: &str, hostname: &str) -> Value {
    let tls = json!({"certificateRefs": [{"name": "cert"}]});
    json!({"name": name, "port": 443, "protocol": "HTTPS", "hostname": hostname, "tls": tls})
}

/// A route of any kind from the Gateway `shop/public` to `service`.
fn route_to(service: &str) -> Value {
    let (name, namespace) = service.split_once('.').unwrap();
    let backend = json!({"name": name, "namespace": namespace, "port": 80});
    json!({"parentRefs": [{"name": "public", "namespace": "shop"}], "rules": [{"backendRefs": [backend]}]})
}

fn grant_to(kind: &str, from: &str) -> Value {
    let from = json!({"group": "gateway.networking.k8s.io", "kind": from, "namespace": "shop"});
    json!({"from": [from], "to": [{"group": "", "kind": kind}]})
}

fn backend_policy(section: Option<&str>, hostname: &str) -> Value {
    let mut target = json!({"group": "", "kind": "Service", "name": "pay"});
    if let Some(section) = section {
        target["sectionName"] = section.into();
    }
    let authority = json!({"group": "", "kind": "ConfigMap", "name": "ca"});
    json!({"targetRefs": [target], "validation": {"hostname": hostname, "caCertificateRefs": [authority]}})
}
