//! One thread that waits for events from all shims.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use rustix::event::{EventfdFlags, epoll, eventfd};

use crate::protocol::{self, Reply, Request};
use crate::runtime::Inner;

/// The epoll token that stops the thread.
const STOP: u64 = 0;
/// How long a start waits for a shim's first message.
const HELLO_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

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
            hello => self
                .inner
                .handle_notification(sandbox, &hello?.ok_or(io::ErrorKind::UnexpectedEof)?.0),
        }
        let mut links = self.links.lock().expect("nothing panics while it holds the links");
        links.next += 1;
        let (number, socket) = (links.next, Arc::new(socket));
        let data = epoll::EventData::new_u64(number);
        epoll::add(&self.epoll, socket.as_fd(), data, epoll::EventFlags::IN)?;
        links.by_number.insert(number, (sandbox.to_string(), socket));
        Ok(())
    }

    fn run(&self) {
        let mut space = [const { std::mem::MaybeUninit::uninit() }; 32];
        loop {
            let ready: Vec<u64> = match epoll::wait(&self.epoll, &mut space, None) {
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
        let links = || self.links.lock().expect("nothing panics while it holds the links");
        let Some((sandbox, socket)) = links().by_number.get(&number).cloned() else { return };
        match protocol::receive::<Reply>(&*socket) {
            Ok(Some((reply, _))) => self.inner.handle_notification(&sandbox, &reply),
            // The shim has ended, or has closed a connection that was read too slowly.
            Ok(None) | Err(_) => {
                links().by_number.remove(&number);
                drop(socket);
                self.adopt(&sandbox);
            }
        }
    }
}
