//! The client side of a member's admin socket, with errors worded for `knarr sites`.

use std::path::Path;

use knarr_json_core::Value;
use knarr_membership::socket::{self, Request};
use knarr_process::fatal::Fatal;

/// Converts a response with a `refused` field to an error.
pub(crate) fn check_refusal(answer: &Value) -> Result<(), Fatal> {
    answer["refused"].as_str().map_or(Ok(()), |why| Err(Fatal(why.to_owned())))
}

/// Sends a request to the admin socket of a data directory.
pub(crate) async fn ask(data: &Path, request: Request, rest: &str) -> Result<Value, Fatal> {
    socket::ask(data, request, rest.as_bytes()).await.map_err(|error| {
        let dir = data.display();
        Fatal(format!(
            "failed to connect to a member in {dir} ({error}): run this on a server that is not a \
             witness, and check --data-dir"
        ))
    })
}
