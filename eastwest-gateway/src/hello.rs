//! Reads the ClientHello within size and time limits, and closes refused connections. Parsing is in `mesh::net::hello`.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use mesh::net::{
    hello::{ClientHelloInfo, HelloProgress, HelloReader},
    listen::reset_on_close,
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    net::TcpStream,
};

use crate::refusal::RefusalReason;

/// Size of one read. A larger ClientHello takes several.
const SEGMENT_BYTES: usize = 4 * 1024;
/// How long a refused client may take to read its alert.
const ALERT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum bytes to discard from a refused client while it reads the alert.
const DISCARD_BYTES_MAX: usize = 64 * 1024;

/// Returns the parsed ClientHello and all bytes read so far, or `None` if the client disconnects without sending any.
pub(crate) async fn read_hello(
    stream: &mut TcpStream,
    bytes_max: usize,
    timeout: Duration,
) -> Result<Option<(ClientHelloInfo, Vec<u8>)>, RefusalReason> {
    let mut reader = HelloReader::new(bytes_max);
    let reading = poll_fn(|cx| {
        loop {
            // The buffer lives on the stack during one poll, so a waiting client holds none.
            let mut segment = [MaybeUninit::uninit(); SEGMENT_BYTES];
            let mut segment = ReadBuf::uninit(&mut segment);
            let read = ready!(Pin::new(&mut *stream).poll_read(cx, &mut segment));
            if read.is_err() || segment.filled().is_empty() {
                return Poll::Ready(match reader.bytes() {
                    [] => Ok(None),
                    _ => Err(RefusalReason::ClientDisconnected),
                });
            }
            if let HelloProgress::Done(hello) = reader.feed(segment.filled())? {
                return Poll::Ready(Ok(Some(hello)));
            }
        }
    });
    let hello = tokio::time::timeout(timeout, reading).await;
    let hello = hello.unwrap_or(Err(RefusalReason::HelloTimedOut))?;
    Ok(hello.map(|hello| (hello, reader.into_bytes())))
}

/// Sends the refusal's TLS alert and closes the connection, or resets it if there is no alert.
pub(crate) async fn refuse_connection(mut stream: TcpStream, refusal: RefusalReason) {
    let Some(alert) = refusal.alert() else {
        reset_on_close(&stream);
        return;
    };
    let send_alert = async {
        stream.write_all(&alert.to_record()).await?;
        stream.shutdown().await?;
        // Closing with unread bytes would reset the connection, and the reset could overtake the alert.
        let mut left = DISCARD_BYTES_MAX;
        while left > 0 {
            stream.readable().await?;
            match discard_input(&stream) {
                Ok(0) => break,
                Ok(count) => left = left.saturating_sub(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    };
    // Best effort: the client may have disconnected or stopped reading.
    let _: Result<io::Result<()>, _> = tokio::time::timeout(ALERT_TIMEOUT, send_alert).await;
}

fn discard_input(stream: &TcpStream) -> io::Result<usize> {
    stream.try_read(&mut [0; SEGMENT_BYTES])
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn disconnect_is_a_refusal_only_after_the_first_byte() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tls_record_start = [22, 3, 1];
        for (sent, expected) in [
            (&[][..], Ok(false)),
            (&tls_record_start[..], Err(RefusalReason::ClientDisconnected)),
        ] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(sent).await.unwrap();
            drop(client);
            let (mut stream, _) = listener.accept().await.unwrap();
            let read = read_hello(&mut stream, SEGMENT_BYTES, Duration::from_secs(60)).await;
            assert_eq!(read.map(|hello| hello.is_some()), expected);
        }
    }
}
