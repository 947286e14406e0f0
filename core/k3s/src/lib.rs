//! Reads the datastore of k3s, and decides which of its objects carry over to knarr.
//!
//! [`sqlite`] reads the file format, [`kine`] the table in which k3s keeps its keys, and
//! [`objects`] removes the add-ons that knarr has built in.
#![no_std]

extern crate alloc;

pub mod kine;
pub mod objects;
pub mod sqlite;
