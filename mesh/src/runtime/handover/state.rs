//! Runtime state that a new process takes over. Other releases read it, so a value that changes its shape needs a new key.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tracing::warn;

use super::phase::HANDOVER;

pub type RuntimeState = std::collections::BTreeMap<String, Value>;

/// Leaves a new process most of its time to start.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

type ConditionSource = Box<dyn Fn() -> Vec<String> + Send>;
type Flush = Box<dyn Fn() -> BoxFuture<'static, ()> + Send>;

struct CarriedValue {
    key: &'static str,
    export: Box<dyn Fn() -> Value + Send>,
    import: Box<dyn Fn() + Send>,
}

/// Held while the callbacks run, so they must not call [`carry_state`].
static CARRIED: Mutex<Vec<CarriedValue>> = Mutex::new(Vec::new());
static CONDITIONS: Mutex<Vec<ConditionSource>> = Mutex::new(Vec::new());
static FLUSHES: Mutex<Vec<Flush>> = Mutex::new(Vec::new());
static INHERITED: Mutex<RuntimeState> = Mutex::new(RuntimeState::new());

/// Carries a value over hot restarts. A successor calls `set` now, and with the final value just before it serves.
pub fn carry_state<T: Serialize + DeserializeOwned>(
    key: &'static str,
    get: impl Fn() -> T + Send + 'static,
    set: impl Fn(T) + Send + 'static,
) {
    if HANDOVER.is_enabled() {
        let export = Box::new(move || serde_json::to_value(get()).unwrap_or_default());
        let import = Box::new(move || inherited_state(key).map_or((), &set));
        import();
        CARRIED.lock().push(CarriedValue { key, export, import });
    }
}

/// Adds to what a successor must have before it serves, unless its predecessor lacks the same. `list_unmet` names what is
/// missing now.
pub fn add_takeover_conditions(list_unmet: impl Fn() -> Vec<String> + Send + 'static) {
    if HANDOVER.is_enabled() {
        CONDITIONS.lock().push(Box::new(list_unmet));
    }
}

pub(crate) fn list_unmet_conditions() -> Vec<String> {
    CONDITIONS.lock().iter().flat_map(|list_unmet| list_unmet()).collect()
}

/// For state that a successor reads from disk. `flush` waits until it is there.
pub(crate) fn add_flush(flush: impl Fn() -> BoxFuture<'static, ()> + Send + 'static) {
    if HANDOVER.is_enabled() {
        FLUSHES.lock().push(Box::new(flush));
    }
}

/// Call before a successor starts. If the disk is too slow, its takeover conditions keep it from serving.
pub async fn flush_state() {
    let flushes = join_all(FLUSHES.lock().iter().map(|flush| flush()));
    if tokio::time::timeout(FLUSH_TIMEOUT, flushes).await.is_err() {
        warn!("state is not saved yet after {FLUSH_TIMEOUT:?}, so the new process needs the registry; check the disk");
    }
}

/// The predecessor's value for `key`.
pub fn inherited_state<T: DeserializeOwned>(key: &str) -> Option<T> {
    let value = serde_json::from_value(INHERITED.lock().get(key)?.clone());
    value
        .inspect_err(|error| warn!(key, %error, "cannot read the state of the previous process"))
        .ok()
}

pub fn export_state() -> RuntimeState {
    let carried = CARRIED.lock();
    carried.iter().map(|it| (it.key.to_owned(), (it.export)())).collect()
}

pub fn import_state(state: RuntimeState) {
    *INHERITED.lock() = state;
    CARRIED.lock().iter().for_each(|value| (value.import)());
}

/// Releases what the callbacks hold.
pub fn forget_state() {
    CARRIED.lock().clear();
    CONDITIONS.lock().clear();
    FLUSHES.lock().clear();
}
