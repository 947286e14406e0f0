//! The text of the commands that have a format of their own.

pub mod access;
pub mod cluster;
pub mod events;
pub mod explain;
pub mod resources;
pub mod secrets;
pub mod top;

use alloc::string::String;

use knarr_printers_core::TabWriter;

/// Aligns lines of tab-separated cells as `get` does.
pub fn align(text: &str) -> String {
    let mut writer = TabWriter::for_tables();
    writer.write(text);
    writer.flush()
}
