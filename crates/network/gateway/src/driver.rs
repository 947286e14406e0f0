//! Runs an endpoint's HTTP/1 connection in a task, and lets the reader of a long body run it too.
//!
//! The task reads one chunk per turn. With many connections, that chunk has left the CPU's cache
//! before the client's task writes it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use knarr_os::sync::lock;
use tokio::task::AbortHandle;

struct Shared {
    /// `None` once it has ended.
    connection: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Every poll registers this waker, so the connection never depends on a body being read.
    task: Waker,
}

impl Shared {
    fn poll(&mut self) -> Poll<()> {
        let mut cx = Context::from_waker(&self.task);
        if self.connection.as_mut().is_some_and(|it| it.as_mut().poll(&mut cx).is_pending()) {
            return Poll::Pending;
        }
        self.connection = None;
        Poll::Ready(())
    }
}

pub(crate) struct Driver {
    pub(crate) task: AbortHandle,
    /// Weak, so that aborting the task closes the connection.
    shared: Weak<Mutex<Shared>>,
}

impl Driver {
    pub(crate) fn spawn(connection: impl Future<Output = ()> + Send + 'static) -> Self {
        let shared = Shared { connection: Some(Box::pin(connection)), task: Waker::noop().clone() };
        let shared = Arc::new(Mutex::new(shared));
        let weak = Arc::downgrade(&shared);

        let task = tokio::spawn(poll_fn(move |cx| {
            let mut shared = lock(&shared);
            shared.task.clone_from(cx.waker());
            shared.poll()
        }));
        Self { task: task.abort_handle(), shared: weak }
    }

    /// Runs the connection now, instead of at its task's next turn.
    pub(crate) fn advance(&self) {
        let Some(shared) = self.shared.upgrade() else { return };
        let mut shared = lock(&shared);
        if shared.poll().is_ready() {
            shared.task.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::task::yield_now;

    use super::*;

    /// A connection that echoes numbers until its input closes.
    async fn echo() -> (Driver, mpsc::UnboundedSender<u8>, mpsc::UnboundedReceiver<u8>) {
        let (input, mut received) = mpsc::unbounded_channel();
        let (sent, output) = mpsc::unbounded_channel();
        let driver = Driver::spawn(async move {
            while let Some(number) = received.recv().await {
                sent.send(number).unwrap();
            }
        });
        yield_now().await;
        (driver, input, output)
    }

    #[tokio::test]
    async fn connection_advances_at_once_and_then_continues_in_its_task() {
        let (driver, input, mut output) = echo().await;
        input.send(1).unwrap();
        driver.advance();
        assert_eq!(output.try_recv(), Ok(1));

        // After the task's own turn, only the waker that `advance` registers can wake it.
        yield_now().await;
        driver.advance();
        input.send(2).unwrap();
        yield_now().await;
        assert_eq!(output.try_recv(), Ok(2));

        drop(input);
        driver.advance();
        driver.advance();
        yield_now().await;
        assert!(driver.task.is_finished());
    }

    #[tokio::test]
    async fn aborting_the_task_drops_the_connection() {
        let (driver, input, _output) = echo().await;
        driver.task.abort();
        yield_now().await;
        assert!(input.is_closed());
        driver.advance();
    }
}
