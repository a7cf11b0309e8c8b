//! Periodically returns free memory to the operating system. On its own, mimalloc only does so during later frees
//! nearby, so an idle registry that has imported a large peer would hold twice the memory it needs.

use std::{
    cell::Cell,
    ffi::c_long,
    io,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use libmimalloc_sys::{mi_collect, mi_option_purge_delay, mi_option_set};
use tokio::runtime::{Builder, Runtime};

/// How often each thread releases its free memory.
const COLLECT_INTERVAL: Duration = Duration::from_secs(5);
/// How long an unused page is kept before it is purged. The default is one second.
const PURGE_DELAY_MS: c_long = 10;

/// The current memory collection round. Incremented whenever all threads should release their free memory.
static ROUND: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The last collection round in which this thread released its free memory.
    static COLLECTED_ROUND: Cell<u32> = const { Cell::new(0) };
}

/// Builds a runtime whose threads release free memory when they park. Each thread must do so itself, because only a
/// page's owner sees the frees of other threads.
pub(crate) fn build_tokio_runtime(runtime: &mut Builder) -> io::Result<Runtime> {
    #[expect(unsafe_code, reason = "the allocator has no other interface")]
    // SAFETY: the function takes only two integers.
    unsafe {
        mi_option_set(mi_option_purge_delay, PURGE_DELAY_MS);
    }
    let runtime = runtime.on_thread_park(release_idle_memory).build()?;
    runtime.spawn(async {
        loop {
            tokio::time::sleep(COLLECT_INTERVAL).await;
            ROUND.fetch_add(1, Ordering::Relaxed);
        }
    });
    Ok(runtime)
}

/// Releases this thread's free memory, at most once per round. Call it when the thread is idle.
pub(crate) fn release_idle_memory() {
    let round = ROUND.load(Ordering::Relaxed);
    if COLLECTED_ROUND.replace(round) == round {
        return;
    }
    #[expect(unsafe_code, reason = "the allocator has no other interface")]
    // SAFETY: the function takes no pointers, may be called at any time, and releases only memory that is already free.
    unsafe {
        mi_collect(true);
    }
}
