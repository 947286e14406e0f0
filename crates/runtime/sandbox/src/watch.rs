//! One thread that waits for events from all shims.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};

use crate::protocol::{self, Reply, Request};
use crate::runtime::Inner;

/// The epoll token that stops the thread.
const STOP: u64 = 0;
/// How long a start waits for a shim's first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval of attempts to adopt unreadable sandboxes.
const RETRY: Duration = Duration::from_secs(10);

/// The watcher thread, stopped on drop.
pub(crate) struct Watcher {
    shared: Arc<Shared>,
    stop: OwnedFd,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    inner: Arc<Inner>,
    epoll: OwnedFd,
    links: Mutex<Links>,
}

#[derive(Default)]
struct Links {
    next: u64,
    by_number: BTreeMap<u64, (String, Arc<OwnedFd>)>,
}

impl Watcher {
    pub(crate) fn start(inner: Arc<Inner>) -> io::Result<Watcher> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let stop = eventfd(0, EventfdFlags::CLOEXEC)?;
        epoll::add(&epoll, &stop, epoll::EventData::new_u64(STOP), epoll::EventFlags::IN)?;
        let shared = Arc::new(Shared { inner, epoll, links: Mutex::default() });
        let ours = shared.clone();
        let thread =
            std::thread::Builder::new().name("pod-shims".into()).spawn(move || ours.run())?;
        Ok(Watcher { shared, stop, thread: Some(thread) })
    }

    /// Subscribes to a sandbox's shim, and waits until its first message is handled.
    pub(crate) fn adopt(&self, sandbox: &str) {
        self.shared.adopt(sandbox);
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = rustix::io::write(&self.stop, &1u64.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().expect("nothing panics while it holds the links")
    }

    /// Adopts the sandboxes whose read errors have passed. An unreadable sandbox has a subscription
    /// only while its shim's hello is awaited.
    fn adopt_recovered(&self) {
        for sandbox in self.inner.readable_again() {
            let is_subscribed = self.links().by_number.values().any(|(id, _)| *id == sandbox);
            if !is_subscribed {
                self.adopt(&sandbox);
            }
        }
    }

    fn adopt(&self, sandbox: &str) {
        match self.subscribe(sandbox) {
            Ok(()) => {}
            Err(error) if protocol::is_gone(&error) => self.inner.shim_gone(sandbox),
            // The shim is newer, or this process is out of file descriptors: the shim is not at
            // fault.
            Err(error) => self.inner.retain_unreadable(sandbox, &error),
        }
    }

    fn subscribe(&self, sandbox: &str) -> io::Result<()> {
        let socket = protocol::connect(&self.inner.sandbox_dir(sandbox).0)?;
        protocol::send_request(&socket, &Request::Subscribe, &[])?;
        protocol::answer_within(&socket, HELLO_TIMEOUT)?;

        match protocol::receive::<Reply>(&socket) {
            // The shim is frozen or the machine is swapping. Its hello still counts when it comes.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.inner
                    .retain_unreadable(sandbox, &io::Error::other("its shim has not answered"));
            }
            hello => {
                let (hello, _) = hello?.ok_or(io::ErrorKind::UnexpectedEof)?;
                self.inner.handle_notification(sandbox, &hello);
                if self.inner.is_unreadable(sandbox) {
                    return Ok(());
                }
            }
        }

        let mut links = self.links();
        links.next += 1;
        let number = links.next;
        let socket = Arc::new(socket);
        let data = epoll::EventData::new_u64(number);
        epoll::add(&self.epoll, socket.as_fd(), data, epoll::EventFlags::IN)?;
        links.by_number.insert(number, (sandbox.to_string(), socket));
        Ok(())
    }

    fn run(&self) {
        let mut space = [const { std::mem::MaybeUninit::uninit() }; 32];
        let timeout = Timespec { tv_sec: RETRY.as_secs().cast_signed(), tv_nsec: 0 };
        let mut retried_at = Instant::now();

        loop {
            if retried_at.elapsed() >= RETRY {
                self.adopt_recovered();
                retried_at = Instant::now();
            }

            let ready: Vec<u64> = match epoll::wait(&self.epoll, &mut space, Some(&timeout)) {
                Ok((events, _)) => events.iter().map(|event| event.data.u64()).collect(),
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => {
                    tracing::error!(%error, "failed to watch the pod shims");
                    return;
                }
            };
            if ready.contains(&STOP) {
                return;
            }
            ready.into_iter().for_each(|number| self.read_subscription(number));
        }
    }

    fn read_subscription(&self, number: u64) {
        let Some((sandbox, socket)) = self.links().by_number.get(&number).cloned() else { return };
        match protocol::receive::<Reply>(&*socket) {
            Ok(Some((reply, _))) => {
                self.inner.handle_notification(&sandbox, &reply);
                if self.inner.is_unreadable(&sandbox) {
                    self.links().by_number.remove(&number);
                }
            }
            // The shim has ended, or has closed a connection that was read too slowly.
            Ok(None) | Err(_) => {
                self.links().by_number.remove(&number);
                drop(socket);
                self.adopt(&sandbox);
            }
        }
    }
}
