//! Verifies the passwords of basic authentication.
//!
//! Hashing is slow by design, and any client can ask for it. It runs on one thread outside the
//! workers, namespaces take turns, and passwords that were correct are remembered.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex, Weak};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use knarr_gateway_core::{BasicAuth, PasswordHash};
use knarr_os::sync::lock;
use md5::{Digest as _, Md5};
use tokio::sync::Semaphore;

use crate::quotas::{Holder, Quota};

pub(crate) const POOL: &str = "password_checks";
/// The longest password, in bytes.
const MAX_PASSWORD: usize = 256;
/// The most requests of one namespace that wait for a hash.
pub(crate) const MAX_WAITING: u64 = 64;
/// The most remembered passwords.
const MAX_VERIFIED: usize = 4096;

static HASHER: Semaphore = Semaphore::const_new(1);
/// The queue of each namespace that has waiting requests.
static QUEUES: LazyLock<Mutex<HashMap<Box<str>, Weak<Queue>>>> = LazyLock::new(Mutex::default);
/// A keyed digest of each hash with its correct password.
static VERIFIED: LazyLock<Mutex<HashSet<Vec<u8>>>> = LazyLock::new(Mutex::default);
static KEY: LazyLock<hmac::Key> = LazyLock::new(|| {
    let key = hmac::Key::generate(hmac::HMAC_SHA256, &aws_lc_rs::rand::SystemRandom::new());
    key.expect("the kernel has randomness")
});

struct Queue {
    turn: Arc<Semaphore>,
    waiting: Arc<Quota>,
}

/// Too many requests of the namespace or of the client are waiting.
pub(crate) struct Busy;

/// Whether an `Authorization` header has the password of a user.
pub(crate) async fn verify(
    auth: &BasicAuth,
    client: IpAddr,
    header: Option<&HeaderValue>,
) -> Result<bool, Busy> {
    let Some((user, password)) = header.and_then(credentials) else { return Ok(false) };
    let Some(hash) = auth.users.0.get(&*user).cloned() else { return Ok(false) };
    let tag = hmac::sign(&KEY, &[hash.as_bytes(), b"\n", &password].concat()).as_ref().to_vec();
    let is_known = || lock(&VERIFIED).contains(&tag);
    if is_known() {
        return Ok(true);
    }

    let queue = queue(&auth.namespace);
    let slot = queue.waiting.acquire(Holder::client(client)).map_err(|_| Busy)?;
    let permit = queue.turn.clone().acquire_owned().await.map_err(|_| Busy)?;
    // Another request may have verified the same password meanwhile.
    if is_known() {
        return Ok(true);
    }

    let hasher = HASHER.acquire().await.map_err(|_| Busy)?;
    // The permits move into the task, because a client that disconnects does not stop the hashing.
    let hashed = tokio::task::spawn_blocking(move || {
        let _permits = (queue, slot, permit, hasher);
        let is_correct = is_password(&hash, &password);

        let mut verified = lock(&VERIFIED);
        if verified.len() >= MAX_VERIFIED {
            verified.clear();
        }
        if is_correct {
            verified.insert(tag);
        }
        is_correct
    });
    hashed.await.map_err(|_| Busy)
}

fn queue(namespace: &str) -> Arc<Queue> {
    let mut queues = lock(&QUEUES);
    queues.retain(|_, queue| queue.strong_count() > 0);
    let queue = queues.get(namespace).and_then(Weak::upgrade);
    let queue = queue.unwrap_or_else(|| {
        Arc::new(Queue {
            turn: Arc::new(Semaphore::new(1)),
            waiting: Quota::new(POOL, MAX_WAITING),
        })
    });
    queues.insert(namespace.into(), Arc::downgrade(&queue));
    queue
}

/// The most waiting requests of any namespace.
pub(crate) fn longest_queue() -> u64 {
    let queues = lock(&QUEUES);
    queues.values().filter_map(Weak::upgrade).map(|queue| queue.waiting.used()).max().unwrap_or(0)
}

/// The user and the password in an `Authorization` header.
pub(crate) fn credentials(header: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    let decoded =
        STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (user, password) = decoded.split_at(decoded.iter().position(|byte| *byte == b':')?);
    let user = String::from_utf8(user.to_vec()).ok()?;
    (password.len() <= MAX_PASSWORD).then(|| (user, password[1..].to_vec()))
}

fn is_password(hash: &str, password: &[u8]) -> bool {
    let same = |one: &[u8], other: &str| verify_slices_are_equal(one, other.as_bytes()).is_ok();
    match PasswordHash::parse(hash) {
        Some(PasswordHash::Bcrypt) => bcrypt::verify(password, hash).unwrap_or(false),
        Some(PasswordHash::Md5(prefix, salt, expected)) => {
            same(&md5_crypt(prefix, salt, password), expected)
        }
        Some(PasswordHash::Sha1(expected)) => {
            same(STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)).as_bytes(), expected)
        }
        Some(PasswordHash::Plain(expected)) => same(password, expected),
        None => false,
    }
}

/// The encoded digest of MD5-crypt, which is htpasswd's default with the prefix `$apr1$`.
fn md5_crypt(prefix: &str, salt: &str, password: &[u8]) -> Vec<u8> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The digest's bytes in the order in which they are encoded, six bits at a time.
    const ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];

    let salt = salt.as_bytes();
    let alternate = Md5::digest([password, salt, password].concat());
    let mut first = [password, prefix.as_bytes(), salt].concat();
    first.extend(alternate.iter().cycle().take(password.len()));

    // One byte for each bit of the password's length, lowest first.
    let bits = (0..usize::BITS).map(|index| password.len() >> index).take_while(|rest| *rest > 0);
    first.extend(bits.map(|rest| if rest & 1 == 1 { 0 } else { password[0] }));

    let sum = (0..1000).fold(Md5::digest(first), |sum, round| {
        let (start, end) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt: &[u8] = if round % 3 == 0 { &[] } else { salt };
        let middle: &[u8] = if round % 7 == 0 { &[] } else { password };
        Md5::digest([start, salt, middle, end].concat())
    });

    let number = u128::from_le_bytes(ORDER.map(|index| sum[index]));
    (0..22).map(|index| ALPHABET[(number >> (6 * index)) as usize & 63]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples in "Password Formats" of Apache httpd's manual, and `openssl passwd -1`.
    #[test]
    fn htpasswd_hash_formats_are_verified() {
        for hash in [
            "$2y$05$c4WoMPo3SXsafkva.HHa6uXQZWr7oboPiC2bT/r7q1BB8I2s0BRqC",
            "$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/",
            "{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=",
            "$1$abcd$WS95xaG2uEyhd7AhWyBAi0",
        ] {
            assert!(is_password(hash, b"myPassword"), "{hash}");
            assert!(!is_password(hash, b"mypassword") && !is_password(hash, b""), "{hash}");
        }
        assert!(!is_password("myPassword", b"myPassword"));
    }
}
