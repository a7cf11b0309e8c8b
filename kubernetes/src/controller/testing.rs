//! An in-memory Kubernetes API server for tests, with list, watch, create, replace, patch, apply, delete and discovery.
//! Can simulate outages and expired resource versions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use kube::{Client, Config};
use mesh::{
    net::listen::listen_tcp,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
};
use serde_json::{Value, json};
use tokio::sync::watch;

/// API path such as `api/v1`, plural, namespace and name.
type MockObjectKey = (String, String, String, String);

#[derive(Default)]
struct MockObjectStore {
    version: u64,
    objects: BTreeMap<MockObjectKey, Value>,
    /// Watch events: version, type such as `ADDED`, key and object.
    log: Vec<(u64, &'static str, MockObjectKey, Value)>,
    /// Watches from before this version get 410.
    oldest: u64,
    /// Installed kinds: API version such as `networking.istio.io/v1`, kind and plural.
    kinds: Vec<[String; 3]>,
}

#[derive(Default)]
struct MockServerState {
    store: Mutex<MockObjectStore>,
    changed: watch::Sender<()>,
    is_unavailable: AtomicBool,
    gone: AtomicUsize,
}

impl MockServerState {
    fn store(&self) -> MutexGuard<'_, MockObjectStore> {
        self.store.lock().unwrap()
    }
}

/// A mock Kubernetes API server that runs until dropped.
pub(crate) struct MockApiServer {
    inner: Arc<MockServerState>,
    address: std::net::SocketAddr,
    stop: Shutdown,
}

impl Drop for MockApiServer {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}

impl MockApiServer {
    pub(crate) async fn start() -> Self {
        let inner = Arc::new(MockServerState::default());
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let routes = Router::new().fallback(handle_request).with_state(Arc::clone(&inner));
        let tasks = TaskSupervisor::new(Shutdown::default());
        let stop = tasks.shutdown().clone();
        let ordered = stop.clone();
        tasks.spawn("api-server", ExitPolicy::Ignore, async move {
            tokio::select! {
                () = ordered.triggered() => {}
                served = axum::serve(listener, routes).into_future() => served.unwrap(),
            }
        });
        Self { inner, address, stop }
    }

    pub(crate) fn client(&self) -> Client {
        let mut config = Config::new(format!("http://{}", self.address).parse().unwrap());
        config.default_retry = false;
        Client::try_from(config).unwrap()
    }

    pub(crate) fn put(&self, group: &str, plural: &str, object: Value) {
        let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default().to_owned();
        let key = (group.to_owned(), plural.to_owned(), text("namespace"), text("name"));
        self.inner.store().put(key, object);
        self.inner.changed.send_replace(());
    }

    /// Registers a kind, as a CustomResourceDefinition would.
    pub(crate) fn install_crd(&self, group_version: &str, kind: &str, plural: &str) {
        let kind = [group_version, kind, plural].map(str::to_owned);
        self.inner.store().kinds.push(kind);
    }

    /// Waits up to 20 s for the object to satisfy `is_met`, and returns it. A missing object is null.
    pub(crate) async fn wait_for(
        &self,
        group: &str,
        plural: &str,
        name: &str,
        is_met: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut changed = self.inner.changed.subscribe();
        let mut last = Value::Null;
        let waiting = async {
            loop {
                let objects = self.inner.store().objects.clone();
                let mut found = objects
                    .into_iter()
                    .filter(|(key, _)| key.0 == group && key.1 == plural && key.3 == name);
                last = found.next().map(|(_, object)| object).unwrap_or_default();
                if is_met(&last) {
                    return;
                }
                changed.changed().await.unwrap();
            }
        };
        let met = tokio::time::timeout(Duration::from_secs(20), waiting).await;
        assert!(met.is_ok(), "{plural} {name} is still {last:#}");
        last
    }

    pub(crate) fn delete(&self, group: &str, plural: &str, namespace: &str, name: &str) {
        let key = (
            group.to_owned(),
            plural.to_owned(),
            namespace.to_owned(),
            name.to_owned(),
        );
        self.inner.store().delete(key).unwrap();
        self.inner.changed.send_replace(());
    }

    /// Starts failing all requests, and waits until all watches have ended.
    pub(crate) async fn start_outage(&self) {
        self.inner.is_unavailable.store(true, Ordering::SeqCst);
        self.inner.changed.send_replace(());
        self.inner.changed.closed().await;
    }

    pub(crate) fn end_outage(&self) {
        self.inner.is_unavailable.store(false, Ordering::SeqCst);
    }

    /// Expires old resource versions, so watches that resume from them get 410 Gone.
    pub(crate) fn compact(&self) {
        let mut store = self.inner.store();
        store.oldest = store.version;
    }

    /// Number of watches that got 410 Gone.
    pub(crate) fn expired_watch_count(&self) -> usize {
        self.inner.gone.load(Ordering::SeqCst)
    }
}

impl MockObjectStore {
    fn put(&mut self, key: MockObjectKey, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let kind = match self.objects.insert(key.clone(), object.clone()) {
            None => "ADDED",
            Some(_) => "MODIFIED",
        };
        self.log.push((self.version, kind, key, object.clone()));
        object
    }

    fn delete(&mut self, key: MockObjectKey) -> Option<Value> {
        let mut object = self.objects.remove(&key)?;
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.log.push((self.version, "DELETED", key, object.clone()));
        Some(object)
    }

    /// Server-side apply, assuming a single field manager.
    fn apply(&mut self, key: MockObjectKey, body: Value, is_status: bool) -> Option<Value> {
        let mut object = match self.objects.get(&key) {
            Some(held) => held.clone(),
            None if is_status => return None,
            None => {
                let uid = format!("uid-{}", self.version);
                json!({"apiVersion": body["apiVersion"], "kind": body["kind"], "metadata": {"uid": uid}})
            }
        };
        if is_status {
            object["status"] = body["status"].clone();
        } else {
            let metadata = apply_merge_patch(object["metadata"].take(), &body["metadata"]);
            for (field, value) in body.as_object().into_iter().flatten() {
                object[field] = value.clone();
            }
            object["metadata"] = metadata;
        }
        Some(self.put(key, object))
    }

    /// Returns the discovery document for `/apis` or `/apis/GROUP/VERSION`.
    fn discovery_document(&self, path: &str) -> Option<Value> {
        let path = path.strip_prefix("/apis")?.trim_matches('/');
        let groups: BTreeSet<_> = self
            .kinds
            .iter()
            .filter_map(|[group, ..]| group.split_once('/'))
            .collect();
        let group = |(name, version): &(&str, &str)| {
            let version = json!({"groupVersion": format!("{name}/{version}"), "version": version});
            json!({"name": name, "versions": [version], "preferredVersion": version})
        };
        match path.split('/').count() {
            1 => Some(
                json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups.iter().map(group).collect::<Vec<_>>()}),
            ),
            2 => {
                let kinds = self.kinds.iter().filter(|[group, ..]| group == path);
                let kinds = kinds.map(|[_, kind, plural]| {
                    json!({"name": plural, "singularName": "", "namespaced": true, "kind": kind, "verbs": ["list", "watch"]})
                });
                Some(json!({"kind": "APIResourceList", "groupVersion": path, "resources": kinds.collect::<Vec<_>>()}))
            }
            _ => None,
        }
    }
}

fn build_status_response(code: StatusCode, reason: &str) -> Response {
    let body = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": reason, "reason": reason, "code": code.as_u16()});
    (code, axum::Json(body)).into_response()
}

/// Parses paths such as `/api/v1/pods` and `/apis/GROUP/VERSION/namespaces/NAMESPACE/PLURAL/NAME`.
fn parse_path(path: &str) -> MockObjectKey {
    let parts: Vec<_> = path.trim_matches('/').split('/').collect();
    let (group, rest) = parts.split_at(if parts[0] == "api" { 2 } else { 3 });
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        rest => ("", rest),
    };
    let name = rest.get(1).copied().unwrap_or_default();
    (
        group.join("/"),
        rest[0].to_owned(),
        namespace.to_owned(),
        name.to_owned(),
    )
}

fn get_query_parameter(uri: &Uri, name: &str) -> Option<String> {
    let pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter_map(|pair| pair.split_once('='));
    pairs
        .filter(|(key, _)| *key == name)
        .map(|(_, value)| value.to_owned())
        .next()
}

async fn handle_request(
    State(inner): State<Arc<MockServerState>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    if inner.is_unavailable.load(Ordering::SeqCst) {
        return build_status_response(StatusCode::INTERNAL_SERVER_ERROR, "Away");
    }
    if uri.path() == "/version" {
        return axum::Json(k8s_openapi::apimachinery::pkg::version::Info::default()).into_response();
    }
    if let Some(kinds) = inner.store().discovery_document(uri.path()) {
        return axum::Json(kinds).into_response();
    }
    let mut key = parse_path(uri.path());
    let is_watch = get_query_parameter(&uri, "watch").is_some_and(|watch| watch == "true");
    if method == Method::GET && is_watch {
        let from = get_query_parameter(&uri, "resourceVersion").unwrap().parse().unwrap();
        return stream_watch_events(inner, key, from);
    }
    let mut store = inner.store();
    let response_body = match method {
        Method::GET if key.3.is_empty() => {
            let items: Vec<_> = store
                .objects
                .iter()
                .filter(|(other, _)| is_in_collection(other, &key))
                .map(|(_, object)| object)
                .collect();
            json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": store.version.to_string()}, "items": items})
        }
        Method::GET => match store.objects.get(&key) {
            Some(object) => object.clone(),
            None => return build_status_response(StatusCode::NOT_FOUND, "NotFound"),
        },
        Method::DELETE => match store.delete(key) {
            Some(object) => object,
            None => return build_status_response(StatusCode::NOT_FOUND, "NotFound"),
        },
        Method::PATCH if headers[CONTENT_TYPE] == "application/apply-patch+yaml" => {
            let body = serde_json::from_slice(&body).unwrap();
            match store.apply(key, body, uri.path().ends_with("/status")) {
                Some(object) => object,
                None => return build_status_response(StatusCode::NOT_FOUND, "NotFound"),
            }
        }
        _ => {
            let body: Value = serde_json::from_slice(&body).unwrap();
            if method == Method::POST {
                key.3 = body["metadata"]["name"].as_str().unwrap().to_owned();
            }
            let held = store.objects.get(&key);
            let is_stale = match (&method, held) {
                (&Method::POST, held) => held.is_some(),
                (_, None) => return build_status_response(StatusCode::NOT_FOUND, "NotFound"),
                (_, Some(held)) => {
                    let version = &body["metadata"]["resourceVersion"];
                    !version.is_null() && *version != held["metadata"]["resourceVersion"]
                }
            };
            if is_stale {
                return build_status_response(StatusCode::CONFLICT, "Conflict");
            }
            let object = match (&method, held) {
                (&Method::PATCH, Some(held)) => apply_merge_patch(held.clone(), &body),
                _ => body,
            };
            store.put(key, object)
        }
    };
    drop(store);
    inner.changed.send_replace(());
    axum::Json(response_body).into_response()
}

fn is_in_collection(key: &MockObjectKey, list: &MockObjectKey) -> bool {
    key.0 == list.0 && key.1 == list.1 && (list.2.is_empty() || key.2 == list.2)
}

/// Applies a merge patch. Lists of named objects are merged by name, as in a strategic merge patch.
fn apply_merge_patch(mut held: Value, patch: &Value) -> Value {
    for (key, value) in patch.as_object().unwrap() {
        let old = held[key].take();
        held[key] = match (old, value) {
            (old @ Value::Object(_), Value::Object(_)) => apply_merge_patch(old, value),
            (Value::Array(mut old), Value::Array(new)) if new.iter().any(|new| new["name"].is_string()) => {
                for new in new {
                    let same = old.iter_mut().find(|old| old["name"] == new["name"]).unwrap();
                    *same = apply_merge_patch(same.take(), new);
                }
                old.into()
            }
            _ => value.clone(),
        };
    }
    held
}

fn stream_watch_events(inner: Arc<MockServerState>, key: MockObjectKey, from: u64) -> Response {
    if from < inner.store().oldest {
        inner.gone.fetch_add(1, Ordering::SeqCst);
        let gone = json!({"type": "ERROR", "object": {"kind": "Status", "apiVersion": "v1", "metadata": {},
            "status": "Failure", "message": "too old resource version", "reason": "Expired", "code": 410}});
        return format!("{gone}\n").into_response();
    }
    let changed = inner.changed.subscribe();
    let lines = stream::unfold((inner, changed, from), move |(inner, mut changed, from)| {
        let key = key.clone();
        async move {
            loop {
                if inner.is_unavailable.load(Ordering::SeqCst) {
                    return None;
                }
                let (lines, version) = {
                    let store = inner.store();
                    let new = store
                        .log
                        .iter()
                        .filter(|(at, _, other, _)| *at > from && is_in_collection(other, &key));
                    let lines =
                        new.map(|(_, kind, _, object)| format!("{}\n", json!({"type": kind, "object": object})));
                    (lines.collect::<String>(), store.version)
                };
                if !lines.is_empty() {
                    return Some((lines, (inner, changed, version)));
                }
                changed.changed().await.unwrap();
            }
        }
    });
    Body::from_stream(lines.map(Ok::<_, std::convert::Infallible>)).into_response()
}
