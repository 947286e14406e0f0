//! A loop device for one test.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use crate::Outcome;

/// A device whose content is a file; gone when it is dropped.
pub struct LoopDevice(pub String);

impl LoopDevice {
    /// Creates a device of 1 MiB.
    pub fn new(file: &Path) -> Self {
        fs::write(file, vec![0; 1 << 20]).unwrap();
        let outcome = Outcome::of(Command::new("losetup").args(["--find", "--show"]).arg(file));
        Self(outcome.success().trim().to_owned())
    }

    /// Its first bytes.
    pub fn head(&self) -> [u8; 5] {
        let mut head = [0; 5];
        fs::File::open(&self.0).unwrap().read_exact(&mut head).unwrap();
        head
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        Command::new("losetup").args(["--detach", &self.0]).status().ok();
    }
}
