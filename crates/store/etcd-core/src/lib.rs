//! etcd compatibility beyond the keyspace: authentication and the snapshot file format.
//!
//! No IO. A file here is a snapshot without its trailing sha256, which the shell checks and
//! appends.
//!
//! * `auth` – users, roles and permissions, stored in the keyspace's settings.
//! * `bolt` – the bbolt file format: pages, trees, buckets.
//! * `image` – etcd's layout in that file, and its mapping to a [`knarr_mvcc_core`] snapshot.
#![no_std]

extern crate alloc;

pub mod auth;
pub mod bolt;
mod crc;
mod image;
mod message;

pub use image::{Image, ReadError, read};
