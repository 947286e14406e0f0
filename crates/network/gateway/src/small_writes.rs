//! Sends a small HTTP/1 message with `send` instead of `writev`, whose way through the file layer
//! of the kernel costs more than copying the message.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

/// The most bytes that are copied.
const MAX_JOINED: usize = 2 << 10;

/// A writer that joins the buffers of a small vectored write.
pub(crate) struct SmallWrites<W>(pub(crate) W);

impl<W: AsyncWrite + Unpin> AsyncWrite for SmallWrites<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [buffer] = buffers {
            return self.poll_write(cx, buffer);
        }
        if buffers.iter().map(|buffer| buffer.len()).sum::<usize>() > MAX_JOINED {
            return Pin::new(&mut self.0).poll_write_vectored(cx, buffers);
        }

        let mut joined = [0; MAX_JOINED];
        let mut length = 0;
        for buffer in buffers {
            joined[length..][..buffer.len()].copy_from_slice(buffer);
            length += buffer.len();
        }
        self.poll_write(cx, &joined[..length])
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn vectored_write_keeps_the_bytes_and_reports_a_partial_write() {
        for length in [0, 1, MAX_JOINED - 4, MAX_JOINED - 3] {
            let body = vec![b'x'; length];
            let message = [b"head", &body[..]].concat();
            for room in [3, message.len()] {
                let mut written = vec![0; room];
                let mut writer = SmallWrites(Cursor::new(&mut written[..]));
                let buffers = [IoSlice::new(b"head"), IoSlice::new(&body)];
                assert_eq!(writer.write_vectored(&buffers).await.unwrap(), room);
                assert_eq!(written, message[..room]);
            }
        }
    }
}
