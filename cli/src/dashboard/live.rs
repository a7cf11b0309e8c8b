//! Live updates by server-sent events. A page requested as an event stream is rendered again and again, so updates
//! always match a reload.

use std::{convert::Infallible, time::Duration};

use axum::{
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{Method, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use mesh::runtime::{Shutdown, clock};
use serde_json::json;

use super::page::RefreshInterval;

const EVENTS: &str = "text/event-stream";
/// Ends the stream before the server's one-minute connection limit. The browser then reconnects.
const STREAM_DURATION: Duration = Duration::from_secs(45);

/// Each event is a JSON object with the page and the server's time.
pub(super) async fn stream_page_updates(State(stop): State<Shutdown>, request: Request, pages: Next) -> Response {
    if request.method() != Method::GET || request.headers().get(header::ACCEPT).is_none_or(|kind| kind != EVENTS) {
        return pages.run(request).await;
    }
    let head = request.into_parts().0;
    let events = stream::unfold(Duration::ZERO, move |pause| {
        let page = pages.clone().run(Request::from_parts(head.clone(), Body::empty()));
        async move {
            tokio::time::sleep(pause).await;
            let page = page.await;
            let RefreshInterval(pause) = *page.extensions().get()?;
            let page = to_bytes(page.into_body(), usize::MAX).await.ok()?;
            let data = json!({"nowMs": clock::wall().0, "page": String::from_utf8_lossy(&page)});
            Some((Ok::<_, Infallible>(format!("retry: 500\ndata: {data}\n\n")), pause))
        }
    });
    let ended = async move { tokio::time::timeout(STREAM_DURATION, stop.triggered()).await };
    let body = Body::from_stream(events.take_until(ended));
    ([(header::CONTENT_TYPE, EVENTS), (header::CONNECTION, "close")], body).into_response()
}
