//! Waits for a rare event, such as shutdown, in a task that wakes up for every request.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Polls a future only after it has asked for it. Timers and channels take locks each time that they are polled.
pub(crate) struct RarelyReady<F> {
    future: F,
    wakeup: Option<Arc<Wakeup>>,
}

/// Records a wakeup and passes it on.
struct Wakeup {
    has_happened: AtomicBool,
    task: Waker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.has_happened.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<F> RarelyReady<F> {
    pub(crate) fn new(future: F) -> Self {
        Self { future, wakeup: None }
    }
}

impl<F: Future + Unpin> Future for RarelyReady<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let is_waiting =
            |wakeup: &Wakeup| !wakeup.has_happened.load(Ordering::Acquire) && wakeup.task.will_wake(cx.waker());
        if self.wakeup.as_deref().is_some_and(is_waiting) {
            return Poll::Pending;
        }
        let wakeup = self.wakeup.insert(Arc::new(Wakeup {
            has_happened: AtomicBool::new(false),
            task: cx.waker().clone(),
        }));
        let waker = Waker::from(Arc::clone(wakeup));
        Pin::new(&mut self.future).poll(&mut Context::from_waker(&waker))
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::poll_fn, pin::pin};

    use futures_util::poll;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn future_is_polled_again_only_after_its_wakeup() {
        let ((sender, mut receiver), polls) = (oneshot::channel(), Cell::new(0));
        let counted = pin!(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            Pin::new(&mut receiver).poll(cx)
        }));
        let mut event = RarelyReady::new(counted);
        for _ in 0..3 {
            assert!(poll!(&mut event).is_pending());
        }
        assert_eq!(polls.get(), 1);
        assert_eq!(tokio::join!(event, async { sender.send(7) }), (Ok(7), Ok(())));
        assert_eq!(polls.get(), 2);
    }
}
