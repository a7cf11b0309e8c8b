//! Async access to a snapshot file for openraft. Blocking calls run on the blocking thread pool, or inline if the
//! storage has no threads.

use std::{
    io::{self, SeekFrom},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf},
    task::JoinHandle,
};

use super::files::StorageFile;

/// Maximum size of one read or write.
const PART_BYTES: usize = 1 << 20;

/// An async file with a cursor.
pub(crate) struct SnapshotFile {
    pub(crate) file: Arc<dyn StorageFile>,
    at: u64,
    threads: bool,
    in_flight: Option<JoinHandle<io::Result<CompletedIo>>>,
    /// Bytes read but not yet consumed. They end at offset `at`.
    read_buffer: Vec<u8>,
}

enum CompletedIo {
    Read(Vec<u8>),
    Written(usize),
}

impl SnapshotFile {
    /// Starts at offset 0. If `threads` is set, I/O runs on the blocking thread pool.
    pub(crate) fn new(file: Arc<dyn StorageFile>, threads: bool) -> Self {
        Self {
            file,
            at: 0,
            threads,
            in_flight: None,
            read_buffer: Vec::new(),
        }
    }

    /// Starts an I/O call, or polls the one in flight.
    fn poll_call(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&dyn StorageFile, u64) -> io::Result<CompletedIo> + Send + 'static,
    ) -> Poll<io::Result<CompletedIo>> {
        if self.in_flight.is_none() {
            if !self.threads {
                return Poll::Ready(call(&*self.file, self.at));
            }
            let (file, at) = (Arc::clone(&self.file), self.at);
            self.in_flight = Some(tokio::task::spawn_blocking(move || call(&*file, at)));
        }
        self.poll_in_flight(cx)
            .map(|done| done.unwrap_or_else(|| Err(io::ErrorKind::Other.into())))
    }

    fn poll_in_flight(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<CompletedIo>>> {
        let Some(busy) = self.in_flight.as_mut() else {
            return Poll::Ready(None);
        };
        let joined = ready!(Pin::new(busy).poll(cx));
        self.in_flight = None;
        Poll::Ready(Some(joined.map_err(io::Error::other).and_then(|done| done)))
    }
}

impl AsyncRead for SnapshotFile {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_buffer.is_empty() {
            let wanted = into.remaining().min(PART_BYTES);
            let read = move |file: &dyn StorageFile, at| {
                let mut bytes = vec![0; wanted];
                let read = file.read_at(at, &mut bytes)?;
                bytes.truncate(read);
                Ok(CompletedIo::Read(bytes))
            };
            match ready!(self.poll_call(cx, read))? {
                CompletedIo::Read(bytes) => {
                    self.at += bytes.len() as u64;
                    self.read_buffer = bytes;
                }
                // This result belongs to an earlier, canceled write; ignore it and read.
                CompletedIo::Written(_) => return self.poll_read(cx, into),
            }
        }
        let taken = self.read_buffer.len().min(into.remaining());
        into.put_slice(&self.read_buffer[..taken]);
        self.read_buffer.drain(..taken);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SnapshotFile {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let part = bytes[..bytes.len().min(PART_BYTES)].to_vec();
        let write = move |file: &dyn StorageFile, at| {
            file.write_at(at, &part)?;
            Ok(CompletedIo::Written(part.len()))
        };
        match ready!(self.poll_call(cx, write))? {
            CompletedIo::Written(length) => {
                self.at += length as u64;
                Poll::Ready(Ok(length))
            }
            // This result belongs to an earlier, canceled read; ignore it and write.
            CompletedIo::Read(_) => self.poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(())) // nothing to flush, since writes are not buffered
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for SnapshotFile {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        // Reading the length touches only metadata and does not block on the disk.
        let from = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.file.length()?.checked_add_signed(by),
            SeekFrom::Current(by) => (self.at - self.read_buffer.len() as u64).checked_add_signed(by),
        };
        self.at = from.ok_or(io::ErrorKind::InvalidInput)?;
        self.read_buffer.clear();
        Ok(())
    }

    /// Also waits for any canceled call to finish before the position changes.
    fn poll_complete(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        // Ignore the canceled call's result: after the seek, its chunk is read or written again.
        let _ = ready!(self.poll_in_flight(cx));
        Poll::Ready(Ok(self.at - self.read_buffer.len() as u64))
    }
}
