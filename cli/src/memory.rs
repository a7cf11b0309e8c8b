//! Keeps memory use low: no huge pages, and free memory is returned periodically. On its own, mimalloc only does that
//! during later frees nearby, so an idle registry that has imported a large peer would hold twice the memory it needs.

use std::{
    cell::Cell,
    ffi::c_long,
    io,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use libmimalloc_sys::{mi_collect, mi_option_allow_thp, mi_option_purge_delay, mi_option_set};
use tokio::runtime::{Builder, Runtime};

/// How often each thread releases its free memory.
const COLLECT_INTERVAL: Duration = Duration::from_secs(5);
/// How long an unused page is kept before it is purged. The default is one second.
const PURGE_DELAY_MS: c_long = 10;

/// The current memory collection round. Incremented whenever all threads should release their free memory.
static ROUND: AtomicU32 = AtomicU32::new(0);

static HAD_HUGE_PAGES: AtomicBool = AtomicBool::new(true);

thread_local! {
    /// The last collection round in which this thread released its free memory.
    static COLLECTED_ROUND: Cell<u32> = const { Cell::new(0) };
}

/// Sets the allocator's options. Call it before the first allocation, which reserves memory according to them.
pub fn configure_allocator() {
    #[expect(unsafe_code, reason = "the allocator has no other interface")]
    // SAFETY: the function takes only two integers.
    unsafe {
        mi_option_set(mi_option_purge_delay, PURGE_DELAY_MS);
        mi_option_set(mi_option_allow_thp, 0);
    }
    // A proxy beside every workload must not take 2 MiB at a time; this saves 12 MB of 16. mimalloc's feature `no_thp`
    // does the same before `main`, and so hides the setting that the proxy's application should get.
    HAD_HUGE_PAGES.store(allow_huge_pages(false), Ordering::Relaxed);
}

/// Whether this process was allowed transparent huge pages when it started.
pub(crate) fn had_huge_pages() -> bool {
    HAD_HUGE_PAGES.load(Ordering::Relaxed)
}

/// Allows or forbids transparent huge pages for this process and its children. Returns whether they were allowed.
#[cfg(target_os = "linux")]
pub(crate) fn allow_huge_pages(is_allowed: bool) -> bool {
    use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

    let was_allowed = transparent_huge_pages_are_disabled() == Ok(false);
    // A sandbox may refuse this, which only costs memory.
    let _ = disable_transparent_huge_pages(!is_allowed);
    was_allowed
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allow_huge_pages(_: bool) -> bool {
    false
}

/// Builds a runtime whose threads release free memory when they park. Each thread must do so itself, because only a
/// page's owner sees the frees of other threads.
pub(crate) fn build_tokio_runtime(runtime: &mut Builder) -> io::Result<Runtime> {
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
