//! Attach: copies a container's output to attached clients, and their input to the container.
//!
//! An attachment lasts as long as its connection. Output goes into a pipe to the kubelet. While
//! that pipe is full the container's stream is not read, so nothing is lost or buffered here: a
//! client that attaches and does not read blocks the container, as a terminal does.

use std::io;
use std::os::fd::OwnedFd;

use rustix::event::epoll;
use rustix::io::Errno;

use super::containers::Container;
use super::{ClientId, Shim, Source};
use crate::protocol::{AtEnd, Reply};

/// The size of a pipe after its container has exited: the default maximum for any user.
const WIDE: usize = 1 << 20;

/// The pipe that carries one output stream to an attached client.
pub(super) struct Tap {
    client: ClientId,
    fd: OwnedFd,
    /// The backlog that did not fit into the pipe.
    behind: Vec<u8>,
    /// Its epoll token, while it has a backlog.
    source: Option<u64>,
}

impl Tap {
    /// Writes bytes, or buffers them while the pipe is full.
    pub(super) fn write_or_buffer(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.behind.extend_from_slice(bytes);
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while !self.behind.is_empty() {
            match rustix::io::write(&self.fd, &self.behind) {
                Ok(count) => drop(self.behind.drain(..count)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Enlarges the pipe for the container's last output.
    pub(super) fn widen(&mut self) {
        let _ = rustix::pipe::fcntl_setpipe_size(&self.fd, WIDE);
        let _ = self.flush();
    }
}

impl Shim {
    pub(super) fn attach_output(&mut self, client: ClientId, id: &str, fds: Vec<OwnedFd>) {
        let Some(container) = self.containers.get_mut(id) else {
            return self.send_reply(client, &Reply::NotRunning);
        };
        for (output, fd) in container.outputs.iter_mut().zip(fds) {
            // For a stream that has ended, the pipe is closed at once.
            if let Some(output) = output {
                let _ = rustix::io::ioctl_fionbio(&fd, true);
                output.taps.push(Tap { client, fd, behind: Vec::new(), source: None });
            }
        }
        self.send_reply(client, &Reply::Attached);
    }

    pub(super) fn attach_input(&mut self, client: ClientId, id: &str, at_end: AtEnd) {
        let Some(container) = self.containers.get_mut(id) else {
            return self.send_reply(client, &Reply::NotRunning);
        };
        if at_end == AtEnd::CloseInput {
            container.once.push(client);
        }
        let fd = input_of(container).and_then(|fd| fd.try_clone().ok());
        let fds: Vec<OwnedFd> = fd.into_iter().collect();
        self.send_reply_with(client, &Reply::Attached, &fds);
    }

    /// Ends a connection's attachment.
    pub(super) fn detach(&mut self, client: ClientId) {
        let ids: Vec<String> = self.containers.keys().cloned().collect();
        for id in ids {
            let Some(container) = self.containers.get_mut(&id) else { continue };
            // With `stdinOnce`, the input closes when its client leaves.
            if container.once.contains(&client) {
                container.once.clear();
                container.input = None;
            }
            for output in container.outputs.iter_mut().flatten() {
                output.taps.retain(|tap| tap.client != client);
            }

            self.update_polling(&id, 0);
            self.update_polling(&id, 1);
        }
    }

    /// Handles a pipe that is writable again.
    pub(super) fn tap_ready(&mut self, id: &str, stream: usize) {
        let Some(container) = self.containers.get_mut(id) else { return };
        if let Some(output) = &mut container.outputs[stream] {
            output.taps.retain_mut(|tap| tap.flush().is_ok());
        }
        self.update_polling(id, stream);
    }

    /// Polls the full pipes, and the container's stream only if none is full.
    pub(super) fn update_polling(&mut self, id: &str, stream: usize) {
        let Shim { containers, sources, epoll, next_source, .. } = self;
        let output = containers.get_mut(id).and_then(|c| c.outputs[stream].as_mut());
        if output.as_ref().is_some_and(|output| output.taps.is_empty() && !output.paused) {
            return;
        }

        // Forget the epoll sources of taps that are gone.
        let has_tap = |number: &u64| {
            let taps = output.iter().flat_map(|output| &output.taps);
            taps.filter_map(|tap| tap.source).any(|source| source == *number)
        };
        let source = Source::Tap { container: id.to_string(), stream };
        sources.retain(|number, registered| *registered != source || has_tap(number));

        let Some(output) = output else { return };
        for tap in &mut output.taps {
            let is_full = !tap.behind.is_empty();
            if is_full && tap.source.is_none() {
                *next_source += 1;
                let data = epoll::EventData::new_u64(*next_source);
                if epoll::add(&*epoll, &tap.fd, data, epoll::EventFlags::OUT).is_ok() {
                    sources.insert(*next_source, source.clone());
                    tap.source = Some(*next_source);
                }
            } else if !is_full && let Some(number) = tap.source.take() {
                let _ = epoll::delete(&*epoll, &tap.fd);
                sources.remove(&number);
            }
        }

        let is_any_full = output.taps.iter().any(|tap| tap.source.is_some());
        if is_any_full != output.paused {
            output.paused = is_any_full;
            let data = epoll::EventData::new_u64(output.source);
            let _ = match is_any_full {
                true => epoll::delete(&*epoll, output.fd()),
                false => epoll::add(&*epoll, output.fd(), data, epoll::EventFlags::IN),
            };
        }
    }
}

/// The descriptor for a container's standard input: its pipe or its terminal.
fn input_of(container: &Container) -> Option<&OwnedFd> {
    container.input.as_ref().or_else(|| container.terminal())
}
