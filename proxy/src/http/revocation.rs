//! Ends a request whose permission is withdrawn while it runs. Any request can turn out to be a stream.

use std::{future::poll_fn, pin::Pin, task::Poll, time::Duration};

/// A request that ends sooner is not checked again.
const WATCH_DELAY: Duration = Duration::from_secs(1);

/// Runs `exchange`, or returns `None` once the future from `revoked` completes. Most requests end the first time that
/// they are woken, and pay nothing. With `is_watched`, the watch begins at once.
pub(crate) fn run_until_revoked<T, R: Future>(
    mut exchange: Pin<&mut impl Future<Output = T>>,
    is_watched: bool,
    revoked: impl Fn() -> R,
) -> impl Future<Output = Option<T>> {
    let (mut watch, mut is_due) = (None, is_watched);
    poll_fn(move |cx| {
        if let Poll::Ready(result) = exchange.as_mut().poll(cx) {
            return Poll::Ready(Some(result));
        }
        if !std::mem::replace(&mut is_due, true) {
            return Poll::Pending;
        }
        let watch = watch.get_or_insert_with(|| {
            let revoked = revoked();
            Box::pin(async move {
                if !is_watched {
                    tokio::time::sleep(WATCH_DELAY).await;
                }
                revoked.await;
            })
        });
        watch.as_mut().poll(cx).map(|()| None)
    })
}

#[cfg(test)]
mod tests {
    use std::{
        future::{Ready, pending, ready},
        pin::pin,
    };

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stream_is_revoked_and_single_response_is_not_watched() {
        let response = pin!(sleep(WATCH_DELAY * 5));
        assert_eq!(
            run_until_revoked(response, false, || -> Ready<()> { panic!("watched") }).await,
            Some(())
        );
        let stream = pin!(async {
            sleep(WATCH_DELAY).await;
            pending::<()>().await
        });
        assert_eq!(run_until_revoked(stream, false, || ready(())).await, None);
        assert_eq!(run_until_revoked(pin!(pending::<()>()), true, || ready(())).await, None);
    }
}
