//! The key sequence of `--detach-keys`.

use alloc::format;
use alloc::vec::Vec;

use crate::Result;

/// Finds a key sequence in standard input. The default has no keys, and finds nothing.
#[derive(Clone, Debug, Default)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// The beginning of the sequence, which is withheld until the next key.
    held: Vec<u8>,
}

impl DetachKeys {
    /// Parses a list such as `ctrl-p,ctrl-q`, which is also what the empty text means.
    pub fn parse(spec: &str) -> Result<Self> {
        let key =
            |name: &str| match (name.as_bytes(), name.strip_prefix("ctrl-").map(str::as_bytes)) {
                ([key], _) => Ok(*key),
                (b"DEL", _) => Ok(0x7f),
                (_, Some([key @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Ok(key & 0x1f),
                _ => Err(format!("could not bind detach keys: Unknown character: '{name}'")),
            };
        let spec = if spec.is_empty() { "ctrl-p,ctrl-q" } else { spec };
        let keys = spec.split(',').map(key).collect::<core::result::Result<_, _>>()?;
        Ok(Self { keys, held: Vec::new() })
    }

    /// The bytes to pass on, and whether the sequence is complete.
    pub fn filter(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        if self.keys.is_empty() {
            return (typed.to_vec(), false);
        }

        let mut passed = Vec::new();
        for key in typed {
            self.held.push(*key);
            while !self.keys.starts_with(&self.held) {
                passed.push(self.held.remove(0));
            }
            if self.held == self.keys {
                return (passed, true);
            }
        }
        (passed, false)
    }
}
