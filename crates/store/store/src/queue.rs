//! The writer's command queue and wake-up logic.
//!
//! A caller with several commands submits them together. If the writer were woken for the first, it
//! would sync that one alone while the others wait.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use knarr_os::sync::lock;

use crate::error::StoreError;
use crate::writer::{Job, Message};

/// The writer is woken at this many messages, even if a sender has more.
const MANY: usize = 32;
/// A thread that does more than this many other things between two commands is busy.
const FEW: u32 = 4;

/// The writer's queue: many producers, one consumer.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: Mutex<Waiting>,
    news: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    messages: VecDeque<Message>,
    /// The number of active [`Sending`] guards.
    senders: usize,
    /// The number of turns of other work since the last command.
    turns: u32,
    closed: bool,
}

/// A guard that delays waking the writer while a batch of messages is sent.
#[derive(Debug)]
pub(crate) struct Sending<'a>(&'a Queue);

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.senders -= 1;
        if !waiting.messages.is_empty() {
            self.0.news.notify_one();
        }
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        lock(&self.waiting)
    }

    /// Adds a message, and wakes the writer unless more are to follow.
    pub(crate) fn send(&self, message: Message) -> Result<(), StoreError> {
        let mut waiting = self.lock();
        if waiting.closed {
            return Err(StoreError::Closed);
        }
        waiting.messages.push_back(message);
        if waiting.senders == 0 || waiting.messages.len() == MANY {
            self.news.notify_one();
        }
        Ok(())
    }

    /// Starts a batch, which ends when the guard is dropped.
    pub(crate) fn begin(&self) -> Sending<'_> {
        self.lock().senders += 1;
        Sending(self)
    }

    /// Takes the only queued command for the sender to commit, together with the result of
    /// `try_acquire`, unless the sender is busy. `did_work` says whether the caller did any work in
    /// this turn.
    pub(crate) fn take_lone_write<T>(
        &self,
        did_work: bool,
        try_acquire: impl FnOnce() -> Option<T>,
    ) -> Option<(Box<Job>, T)> {
        let mut waiting = self.lock();
        if waiting.messages.is_empty() {
            waiting.turns = waiting.turns.saturating_add(did_work.into());
            return None;
        }

        let is_quiet = mem::take(&mut waiting.turns) <= FEW;
        let is_lone_write = matches!(waiting.messages.make_contiguous(), [Message::Write(_)]);
        if !is_quiet || !is_lone_write {
            return None;
        }

        let acquired = try_acquire()?;
        match waiting.messages.pop_front() {
            Some(Message::Write(job)) => Some((job, acquired)),
            _ => None,
        }
    }

    /// The next message, if there is one.
    pub(crate) fn take(&self) -> Option<Message> {
        self.lock().messages.pop_front()
    }

    /// Waits for a message, at most for `longest`.
    pub(crate) fn wait(&self, longest: Option<Duration>) {
        let empty = |waiting: &mut Waiting| waiting.messages.is_empty();
        // Lock poisoning is ignored: a panic elsewhere cannot corrupt the queue.
        match longest {
            None => drop(self.news.wait_while(self.lock(), empty)),
            Some(time) => drop(self.news.wait_timeout_while(self.lock(), time, empty)),
        }
    }

    /// Rejects further messages and drops the queued ones, which fails their waiters.
    pub(crate) fn close(&self) {
        let mut waiting = self.lock();
        waiting.closed = true;
        waiting.messages.clear();
    }
}
