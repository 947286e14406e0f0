//! Mutex locking that ignores poisoning.
//!
//! A panic ends only its own request or reconcile. Honouring the poison flag would turn it into a
//! panic in every later user of the mutex.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if an earlier holder panicked.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
