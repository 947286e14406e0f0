//! Local files, and the manifests of `-f` and `-k`.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::{fs, io};

use knarr_json_core::Value;
use knarr_kubeconfig::{Host, System};
use knarr_kubectl_core::resource::{Input, documents};
use knarr_kubectl_core::{Error, Result};

use crate::download::download_with_retries;
use crate::{console, kustomize};

/// An error in Go's wording: the C library's text in lower case, without the number.
pub(crate) fn cause(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    text.split_once(" (os error").map_or_else(|| text.clone(), |it| it.0.to_lowercase())
}

/// Converts the error of an operation on a path.
pub(crate) fn failed(operation: &str, path: impl AsRef<Path>) -> impl Fn(io::Error) -> Error {
    let subject = format!("{operation} {}", path.as_ref().display());
    move |error| format!("{subject}: {}", cause(&error)).into()
}

pub(crate) fn read(file: &str) -> Result<Vec<u8>> {
    Ok(System.read(file).map_err(|error| error.reading(file))?)
}

/// Writes a file, and creates its directory.
pub(crate) fn write(file: &Path, bytes: &[u8]) -> Result<()> {
    let dir = file.parent().unwrap_or(file);
    fs::create_dir_all(dir).map_err(failed("mkdir", dir))?;
    fs::write(file, bytes).map_err(failed("open", file))
}

/// Like [`write()`], but only the owner has access to what it creates.
pub(crate) fn write_private(file: &Path, bytes: &[u8]) -> Result<()> {
    let dir = file.parent().unwrap_or(file);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed("mkdir", dir))?;

    let opened = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
    opened.map_err(failed("open", file))?.write_all(bytes).map_err(failed("write", file))
}

/// A private directory that is removed on drop.
pub(crate) fn temporary_dir(prefix: &str) -> Result<tempfile::TempDir> {
    use std::os::unix::fs::PermissionsExt;
    let mut builder = tempfile::Builder::new();
    builder.prefix(prefix).permissions(fs::Permissions::from_mode(0o700));
    builder.tempdir().map_err(failed("mkdir", std::env::temp_dir()))
}

/// The name of an input in messages.
pub(crate) fn source(input: &Input) -> &str {
    match input {
        Input::Stdin => "STDIN",
        Input::Url(name) | Input::File(name) | Input::Kustomization(name) => name,
    }
}

/// The documents of an input. An error is the last element.
pub(crate) fn load(input: &Input) -> Result<Vec<Result<Value>>> {
    let bytes = match input {
        Input::Stdin => console::read_stdin()?,
        Input::File(file) => read(file)?,
        Input::Url(url) => match download_with_retries(url)? {
            (status, bytes) if status.is_success() => bytes,
            (status, _) => {
                let problem = format!("server reported {status}, status code={}", status.as_u16());
                return Err(format!("unable to read URL {url:?}, {problem}").into());
            }
        },
        Input::Kustomization(target) => return Ok(kustomize::objects(target)?.map(Ok).collect()),
    };
    Ok(parse(source(input), &bytes))
}

pub(crate) fn parse(source: &str, bytes: &[u8]) -> Vec<Result<Value>> {
    let failed = |why| Error::from(format!("error parsing {source}: {why}"));
    documents(bytes).into_iter().map(|it| it.map_err(failed)).collect()
}
