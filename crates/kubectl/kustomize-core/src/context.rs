//! The state that all kustomizations of one build share.

use core::cell::Cell;

use crate::error::{Result, fail};
use crate::host::{Host, Options};
use crate::limits::{MAX_COPIED_BYTES, MAX_KUSTOMIZATIONS};
use crate::openapi::OpenApi;

pub(crate) struct Context<'a> {
    pub host: &'a dyn Host,
    pub options: &'a Options,
    pub openapi: OpenApi,
    kustomizations: usize,
    copied_bytes: Cell<usize>,
}

impl<'a> Context<'a> {
    pub fn new(host: &'a dyn Host, options: &'a Options) -> Self {
        let openapi = OpenApi::built_in();
        Self { host, options, openapi, kustomizations: 0, copied_bytes: Cell::new(0) }
    }

    pub fn count_kustomization(&mut self) -> Result<()> {
        self.kustomizations += 1;
        if self.kustomizations > MAX_KUSTOMIZATIONS {
            fail!("the build loads more than {MAX_KUSTOMIZATIONS} kustomizations");
        }
        Ok(())
    }

    pub fn count_copy(&self, bytes: usize) -> Result<()> {
        self.copied_bytes.set(self.copied_bytes.get().saturating_add(bytes));
        if self.copied_bytes.get() > MAX_COPIED_BYTES {
            fail!("replacements and vars write more than {MAX_COPIED_BYTES} bytes");
        }
        Ok(())
    }
}
