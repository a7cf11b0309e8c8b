//! Finds out what follows a TCP client's first bytes, because the kernel accepts connections even for a server that
//! hangs. Later silences show nothing: in many protocols the client has the last word.

use std::time::Duration;

use mesh::runtime::clock;
use tokio::{sync::mpsc, time::timeout};

/// What a client sends within this time of the connection's start is its first message.
pub(crate) const FIRST_MESSAGE_TIME: Duration = Duration::from_millis(100);
/// A client that waits longer has sent a blocking command, or expects no response.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Only a bulk transfer has more reads or writes before a response.
const ACTIVITY_MAX: usize = 32;

/// What has happened at one end of a tunnel. The channel closes when that end does.
#[derive(Clone, Copy, Debug)]
pub(super) enum TunnelActivity {
    Read,
    ReadEnd,
    ReadError,
    Wrote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TunnelEnd {
    Client,
    Server,
}

/// How the wait for the server's first bytes has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstResponse {
    Arrived,
    ServerClosed,
    ClientClosed,
    /// The client has sent more, so it was not waiting.
    ClientContinued,
    /// The client has sent nothing to respond to.
    NoRequest,
    TimedOut,
}

/// Follows a tunnel until its server responds.
pub(crate) struct FirstResponseWatch {
    activity: mpsc::Receiver<TunnelActivity>,
    end: TunnelEnd,
}

impl FirstResponseWatch {
    pub(super) fn new(end: TunnelEnd) -> (mpsc::Sender<TunnelActivity>, Self) {
        // The watch ends before a full channel can look like a closed tunnel.
        let (sender, activity) = mpsc::channel(2 * ACTIVITY_MAX);
        (sender, Self { activity, end })
    }

    /// Run it beside the relay. `has_sent` is whether the client has sent bytes before the watch began.
    pub(crate) async fn wait(mut self, mut has_sent: bool) -> FirstResponse {
        let began = clock::now();
        for _ in 0..ACTIVITY_MAX {
            let next = timeout(if has_sent { WAIT_MAX } else { FIRST_MESSAGE_TIME }, self.next()).await;
            match next.unwrap_or(FirstResponse::TimedOut) {
                FirstResponse::ClientContinued if began.elapsed() < FIRST_MESSAGE_TIME => has_sent = true,
                FirstResponse::Arrived => return FirstResponse::Arrived,
                _ if !has_sent => return FirstResponse::NoRequest,
                // A client that gives up may say so first, as those of PostgreSQL and TLS do.
                sent @ FirstResponse::ClientContinued => {
                    return timeout(FIRST_MESSAGE_TIME, self.next()).await.unwrap_or(sent);
                }
                ended => return ended,
            }
        }
        FirstResponse::ClientContinued
    }

    async fn next(&mut self) -> FirstResponse {
        use TunnelActivity::{Read, ReadEnd, ReadError, Wrote};
        use TunnelEnd::{Client, Server};
        let mut has_client_closed = false;
        loop {
            match (self.end, self.activity.recv().await) {
                (Client, Some(Read)) | (Server, Some(Wrote)) => return FirstResponse::Arrived,
                (Client, Some(Wrote)) | (Server, Some(Read)) => return FirstResponse::ClientContinued,
                // The application works on the request all the same.
                (Server, Some(ReadEnd)) => has_client_closed = true,
                (Server, None) if has_client_closed => return FirstResponse::ClientClosed,
                (Client, None) | (Server, Some(ReadError)) => return FirstResponse::ClientClosed,
                (Client, Some(ReadEnd | ReadError)) | (Server, None) => return FirstResponse::ServerClosed,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FirstResponse::*, TunnelActivity::*, TunnelEnd::*, *};

    #[tokio::test(start_paused = true)]
    async fn both_ends_tell_a_response_from_a_close_and_from_an_upload() {
        for (end, activities, closes, expected) in [
            (Client, &[Wrote, Wrote, Read][..], false, Arrived),
            (Client, &[Read], false, Arrived),
            (Client, &[Wrote, ReadEnd], false, ServerClosed),
            (Client, &[Wrote], true, ClientClosed),
            (Client, &[Wrote], false, TimedOut),
            (Client, &[], false, NoRequest),
            (Server, &[Read, ReadEnd, Wrote], true, Arrived),
            (Server, &[Read], true, ServerClosed),
            (Server, &[Read, ReadEnd], true, ClientClosed),
            (Server, &[Read; 2 * ACTIVITY_MAX], true, ClientContinued),
            (Server, &[ReadEnd], true, NoRequest),
        ] {
            let (sender, watch) = FirstResponseWatch::new(end);
            activities.iter().for_each(|it| sender.try_send(*it).unwrap());
            let _open = (!closes).then_some(sender);
            assert_eq!(watch.wait(false).await, expected, "{end:?} {activities:?}");
        }
    }
}
