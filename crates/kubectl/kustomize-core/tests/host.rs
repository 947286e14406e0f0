//! A host in memory, whose working directory is `/k`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use knarr_api_core::IoError;
use knarr_kustomize_core::{Entry, FetchError, Host, Options, Output, Repository, Warning, build};

pub const CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";

#[derive(Default)]
pub struct Memory {
    /// File contents, by absolute path or URL.
    pub files: BTreeMap<String, Vec<u8>>,
    pub links: BTreeMap<String, String>,
    pub options: Options,
    pub stderr: RefCell<String>,
    /// The clones, temporary files and helm commands, in order.
    pub calls: RefCell<Vec<String>>,
}

fn absolute(path: &str) -> String {
    match path {
        "." => "/k".into(),
        _ if path.starts_with('/') || path.contains("://") => path.into(),
        _ => format!("/k/{path}"),
    }
}

impl Memory {
    pub fn new(files: &[(&str, &str)]) -> Self {
        let mut host = Self::default();
        files.iter().for_each(|(path, text)| host.add(path, text.as_bytes()));
        host
    }

    /// A kustomization of one file.
    pub fn with_resources(text: &str) -> Self {
        Self::new(&[("kustomization.yaml", "resources: [r.yaml]"), ("r.yaml", text)])
    }

    pub fn add(&mut self, path: &str, content: &[u8]) {
        self.files.insert(absolute(path), content.to_vec());
    }

    pub fn build(&self, target: &str) -> Result<Output, String> {
        build(self, target, &self.options).map_err(|error| error.to_string())
    }

    #[track_caller]
    pub fn assert_fails(&self, expected: &str) {
        let error = self.build(".").expect_err("the build fails");
        assert!(error.contains(expected), "{error}");
    }
}

impl Host for Memory {
    fn resolve(&self, path: &str) -> Result<Entry, IoError> {
        let path = absolute(path);
        let path = self.links.get(&path).cloned().unwrap_or(path);
        let prefix = format!("{path}/");
        let next = self.files.range(prefix.clone()..).next();
        if self.files.contains_key(&path) {
            Ok(Entry::File(path))
        } else if next.is_some_and(|(file, _)| file.starts_with(&prefix)) {
            Ok(Entry::Directory(path))
        } else {
            Err(IoError(format!("lstat {path}: no such file or directory")))
        }
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, IoError> {
        let content = self.files.get(path).cloned();
        content.ok_or_else(|| IoError(format!("open {path}: no such file or directory")))
    }

    fn warn(&self, warning: Warning) {
        let (Warning::Deprecation(line) | Warning::Log(line)) = warning;
        self.stderr.borrow_mut().push_str(&format!("{line}\n"));
    }

    fn fetch(&self, url: &str) -> Result<Vec<u8>, FetchError> {
        self.read(url).map_err(|_| FetchError::Status(404, "Not Found".into()))
    }

    fn clone_repository(&self, repository: &Repository) -> Result<String, IoError> {
        self.calls.borrow_mut().push(format!("clone {} {}", repository.url, repository.reference));
        Ok("/clone".into())
    }

    fn write_temporary(&self, name: &str, content: &[u8]) -> Result<String, IoError> {
        self.calls.borrow_mut().push(String::from_utf8_lossy(content).into_owned());
        Ok(format!("/tmp/{name}"))
    }

    fn helm(&self, arguments: &[String], _: Option<&str>) -> Result<Vec<u8>, IoError> {
        self.calls.borrow_mut().push(arguments.join(" "));
        Ok(if arguments[0] == "version" { "v3.19.0+g1" } else { CONFIG_MAP }.into())
    }
}
