//! The admin socket in the data directory, used by `knarr sites` and `knarr restore --in-place`.
//!
//! Only the owner can connect, who can already read and write the state there. A request is one
//! line, followed by its payload; the response is JSON.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use knarr_apiserver::Page;
use knarr_backup::in_place;
use knarr_json_core::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tracing::warn;

use crate::status::{LocalStore, collect, promote, remove};

/// Maximum length of a request line.
const LONGEST: u64 = 64;

/// The handler of the API server's `/sites` endpoint.
pub fn page(local_store: LocalStore) -> Page {
    Box::new(move || {
        let local_store = local_store.clone();
        Box::pin(async move { answer_status(Request::Sites, &local_store).await })
    })
}

/// Answers the status and promotion requests.
pub async fn answer_status(request: Request, local_store: &LocalStore) -> Value {
    let LocalStore { server, store, .. } = local_store;
    match request {
        _ if store.group().is_none() => json!({
            "refused": "this store is not in a group: restart it with --site to create one",
        }),
        Request::PreviewPromotion => promote::outlook(server, store).await,
        Request::Promote => promote::promote(server, store).await,
        _ => collect(local_store).await.tree(),
    }
}

/// A request on the admin socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Report the group's status.
    Sites,
    /// Report what a promotion of this member would lose.
    PreviewPromotion,
    /// Promote this member to the only one of a new epoch.
    Promote,
    /// Remove the member whose ID follows, in hex.
    Remove,
    /// Demote the voter whose ID follows, in hex, to a follower.
    Demote,
    /// Roll back to the state that follows.
    Revert,
    /// Decode a namespace's objects in the state that follows.
    Objects,
}

impl Request {
    const ALL: [(&str, Self); 7] = [
        ("sites", Self::Sites),
        ("outlook", Self::PreviewPromotion),
        ("promote", Self::Promote),
        ("remove", Self::Remove),
        ("demote", Self::Demote),
        ("go-back", Self::Revert),
        ("objects", Self::Objects),
    ];

    fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, request)| *request == self).expect("all are there").0
    }
}

/// Sends a request to the process that runs on a data directory.
///
/// Fails if there is none, or it exits before it responds.
pub async fn ask(data: &Path, request: Request, rest: &[u8]) -> io::Result<Value> {
    let mut stream = connect(data).await?;
    stream.write_all(format!("{}\n", request.word()).as_bytes()).await?;
    stream.write_all(rest).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    serde_json::from_slice(&answer).map_err(io::Error::other)
}

/// Connects to the member of a data directory, or else to one of its child servers.
async fn connect(data: &Path) -> io::Result<UnixStream> {
    let mut first = UnixStream::connect(knarr_os::paths::member_socket(data)).await;
    for other in knarr_os::paths::servers(data) {
        if first.is_ok() {
            break;
        }
        first = UnixStream::connect(knarr_os::paths::member_socket(&other)).await.or(first);
    }
    first
}

/// Serves the admin socket until dropped.
pub async fn serve(local_store: LocalStore, data: PathBuf) {
    let path = knarr_os::paths::member_socket(&data);
    let listener = match listen(&path) {
        Ok(listener) => listener,
        Err(error) => {
            let path = path.display();
            return warn!(%error, %path, "failed to listen on the admin socket of `knarr sites`");
        }
    };

    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // A shortage of file descriptors passes.
                warn!(%error, "failed to accept a connection on the admin socket; will retry");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                continue;
            }
        };

        let local_store = local_store.clone();
        tokio::spawn(async move {
            // The client may have disconnected.
            let _ = serve_connection(&local_store, stream).await;
        });
    }
}

async fn serve_connection(local_store: &LocalStore, stream: UnixStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    (&mut stream).take(LONGEST).read_line(&mut line).await?;

    let known = Request::ALL.iter().find(|(known, _)| *known == line.trim_end());
    let response = match known {
        None => json!({"refused": "the running server does not support this request"}),
        Some((_, Request::Revert)) => {
            let mut state = Vec::new();
            stream.read_to_end(&mut state).await?;
            in_place::answer(
                &local_store.server,
                &local_store.store,
                local_store.target.as_ref(),
                state,
            )
            .await
        }
        Some((_, Request::Objects)) => {
            let mut request = Vec::new();
            stream.read_to_end(&mut request).await?;
            let target = local_store.target.clone();
            let decode = move || knarr_backup::objects::answer(target.as_ref(), &request);
            tokio::task::spawn_blocking(decode).await?
        }
        Some((_, request @ (Request::Remove | Request::Demote))) => {
            let mut id = String::new();
            (&mut stream).take(LONGEST).read_to_string(&mut id).await?;
            match request {
                Request::Demote => remove::demote(&local_store.server, &id).await,
                _ => remove::remove(&local_store.server, &id).await,
            }
        }
        Some((_, request)) => answer_status(*request, local_store).await,
    };

    stream.write_all(response.to_string().as_bytes()).await
}

/// Replaces any existing socket. It is stale, as a data directory has only one owner.
fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
