//! Reads files for one kustomization, and enforces load restrictions and the absence of cycles.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::context::Context;
use crate::error::{Cause, Error, Result, fail};
use crate::go;
use crate::host::{Entry, FetchError, LoadRestrictor};
use crate::limits::{MAX_BASE_DEPTH, MAX_FILE_BYTES};
use crate::repository::{Repository, strip_prefix};

#[derive(Clone, Default)]
pub(crate) struct Loader {
    /// The kustomization's resolved directory.
    pub root: String,
    restrictor: LoadRestrictor,
    /// The checkout that bases must not leave.
    checkout: Option<String>,
    /// The directories and git URLs from the outermost kustomization to this one.
    roots: Vec<String>,
    urls: Vec<String>,
}

impl Loader {
    pub fn new(cx: &Context, target: &str) -> Result<Self> {
        let outside = Self { restrictor: cx.options.load_restrictor, ..Self::default() };
        match Repository::parse(target) {
            Some(repository) => outside.enter_repository(cx, target, &repository),
            None => Ok(outside.with_root(directory(cx, target)?)),
        }
    }

    /// The loader of a base or component.
    pub fn enter(&self, cx: &Context, path: &str) -> Result<Self> {
        if path.is_empty() {
            fail!("new root cannot be empty");
        }
        if self.roots.len() >= MAX_BASE_DEPTH {
            fail!("bases and components are nested deeper than {MAX_BASE_DEPTH} levels");
        }

        if let Some(repository) = Repository::parse(path) {
            return self.enter_repository(cx, path, &repository);
        }
        if path.starts_with('/') {
            fail!("new root '{path}' cannot be absolute");
        }

        let root = directory(cx, &go::join(&self.root, path))?;
        if let Some(checkout) = self.checkout.as_ref().filter(|dir| !is_within(&root, dir)) {
            fail!(
                "security; bases in kustomizations found in cloned git repos must be within the \
                 repo, but base '{root}' is outside '{checkout}'"
            );
        }
        if let Some(visited) = self.roots.iter().rfind(|visited| is_within(visited, &root)) {
            fail!("cycle detected: candidate root '{root}' contains visited root '{visited}'");
        }

        Ok(self.with_root(root))
    }

    fn enter_repository(&self, cx: &Context, url: &str, repository: &Repository) -> Result<Self> {
        if let Some(visited) = self.urls.iter().rfind(|visited| visited.starts_with(url)) {
            fail!("cycle detected: URI '{url}' referenced by previous URI '{visited}'");
        }

        let checkout = cx.host.clone_repository(repository).map_err(Error::new)?;
        let path = go::join(&checkout, &repository.path);
        let root = match resolve(cx, &path)? {
            Entry::Directory(root) => root,
            Entry::File(file) => {
                fail!("'{path}' refers to file '{}'; expecting directory", go::base(&file))
            }
        };
        if !is_within(&root, &checkout) {
            let path = go::quote(&path);
            let checkout = go::quote(&checkout);
            fail!("{path} refers to directory outside of repo {checkout}");
        }

        let mut loader = self.with_root(root);
        loader.restrictor = LoadRestrictor::RootOnly;
        loader.checkout = Some(checkout);
        loader.urls.push(url.into());
        Ok(loader)
    }

    fn with_root(&self, root: String) -> Self {
        let mut loader = Self { root: root.clone(), ..self.clone() };
        loader.roots.push(root);
        loader
    }

    /// The content of a file or URL.
    pub fn read(&self, cx: &Context, path: &str) -> Result<Vec<u8>> {
        let is_url = ["http://", "https://"].into_iter().any(|s| strip_prefix(path, s).is_some());
        check_size(path, if is_url { fetch(cx, path)? } else { self.read_file(cx, path)? })
    }

    pub fn read_text(&self, cx: &Context, path: &str) -> Result<String> {
        into_text(self.read(cx, path)?)
    }

    pub fn absolute(&self, path: &str) -> String {
        if path.starts_with('/') { path.into() } else { go::join(&self.root, path) }
    }

    fn read_file(&self, cx: &Context, path: &str) -> Result<Vec<u8>> {
        let mut path = self.absolute(path);
        if self.restrictor == LoadRestrictor::RootOnly {
            path = match resolve(cx, &path)? {
                Entry::Directory(_) => fail!("'{path}' must resolve to a file"),
                Entry::File(file) if is_within(&file, &self.root) => file,
                Entry::File(_) => {
                    fail!("security; file '{path}' is not in or below '{}'", self.root)
                }
            };
        }
        cx.host.read(&path).map_err(Error::new)
    }
}

pub(crate) fn check_size(name: &str, content: Vec<u8>) -> Result<Vec<u8>> {
    if content.len() > MAX_FILE_BYTES {
        fail!("'{name}' is larger than {MAX_FILE_BYTES} bytes");
    }
    Ok(content)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub(crate) fn into_text(content: Vec<u8>) -> Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, _) = bytes.as_chunks::<2>();
        String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit))).ok()
    };
    let text = match content.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.to_vec()).ok(),
        _ => String::from_utf8(content).ok(),
    };
    text.ok_or_else(|| Error::new("yaml: invalid UTF-8"))
}

fn fetch(cx: &Context, url: &str) -> Result<Vec<u8>> {
    cx.host.fetch(url).map_err(|error| match error {
        FetchError::Failed(message) => Error::new(message),
        FetchError::Status(..) if Repository::parse(url).is_some() => {
            Error::new("URL is a git repository")
        }
        FetchError::Status(code, reason) => {
            let message = format!("HTTP Error: status code {code} ({reason})");
            Error::with_cause(Cause::HttpStatus, message)
        }
    })
}

fn resolve(cx: &Context, path: &str) -> Result<Entry> {
    let entry = cx.host.resolve(path);
    entry.map_err(|error| Error::new(format!("evalsymlink failure on '{path}' : {error}")))
}

fn directory(cx: &Context, path: &str) -> Result<String> {
    if path.is_empty() {
        fail!("must build at directory: directory path cannot be empty");
    }
    match resolve(cx, path) {
        Ok(Entry::Directory(directory)) => Ok(directory),
        Ok(Entry::File(_)) => fail!("must build at directory: '{path}': file is not directory"),
        Err(error) => Err(error.prefixed("must build at directory: not a valid directory")),
    }
}

fn is_within(path: &str, directory: &str) -> bool {
    let rest = path.strip_prefix(directory.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
