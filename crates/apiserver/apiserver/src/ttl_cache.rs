//! A cache whose entries expire after a TTL.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256_OUTPUT_LEN};
use tokio::time::Instant;

/// The capacity. A full cache drops its expired entries, or all entries if none has expired.
const CAPACITY: usize = 8192;

/// Values by the digest of their key, which may be long and secret.
pub(crate) struct Remembered<V>(Mutex<HashMap<[u8; SHA256_OUTPUT_LEN], (Instant, V)>>);

impl<V> Default for Remembered<V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<V: Clone> Remembered<V> {
    pub(crate) fn get(&self, key: &str) -> Option<V> {
        let answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (until, answer) = answers.get(&digest(key))?;
        (*until > Instant::now()).then(|| answer.clone())
    }

    pub(crate) fn put(&self, key: &str, answer: V, good_for: Duration) {
        let mut answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if answers.len() >= CAPACITY {
            answers.retain(|_, (until, _)| *until > now);
        }
        if answers.len() >= CAPACITY {
            answers.clear();
        }
        answers.insert(digest(key), (now + good_for, answer));
    }
}

fn digest(key: &str) -> [u8; SHA256_OUTPUT_LEN] {
    let digest = digest::digest(&digest::SHA256, key.as_bytes());
    digest.as_ref().try_into().expect("it is as long as its algorithm says")
}
