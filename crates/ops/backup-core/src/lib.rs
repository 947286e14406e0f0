//! The decisions of backups, without IO.
//!
//! [`parts`], [`listing`] and [`xml`] serve the S3 client. [`timetable`] times scheduled backups,
//! and [`warnings`] records the files that a backup lacks or may have torn. [`room`] decides
//! whether a backup fits its disk, and [`original`] whether a restored cluster holds back.
//! [`flags`] selects the flags that a restore brings back, and [`reclaim`] the volumes that a reset
//! keeps. [`keys`] finds the objects whose encryption key a configuration lacks.

#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod flags;
pub mod keys;
pub mod listing;
pub mod original;
pub mod parts;
pub mod reclaim;
pub mod retention;
pub mod room;
pub mod timetable;
pub mod warnings;
pub mod xml;
