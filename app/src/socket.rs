//! A socket in the data directory, where what runs there answers other commands: `knarr sites` and
//! `knarr restore --in-place`. Only its user can open it: who may read and write the state there
//! may ask this, too.
//!
//! A question is a line, and what belongs to it follows; the answer is JSON.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knarr_etcd::EtcdServer;
use knarr_peers::{MemberId, Peers, Versions};
use knarr_store::Store;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tracing::warn;

use crate::in_place::{self, Plane};
use crate::{paths, sites};

/// More than any question has.
const LONGEST: u64 = 64;

/// What can be asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// How the members of a group stand.
    Sites,
    /// What a promotion of this member would lose.
    Outlook,
    /// To have this member go on without the others.
    Promote,
    /// To remove the member whose id follows, in hex.
    Remove,
    /// To go back to the state that follows.
    GoBack,
}

impl Question {
    const ALL: [(&str, Self); 5] = [
        ("sites", Self::Sites),
        ("outlook", Self::Outlook),
        ("promote", Self::Promote),
        ("remove", Self::Remove),
        ("go-back", Self::GoBack),
    ];

    fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, question)| *question == self).expect("all are there").0
    }
}

/// Asks what runs on a data directory.
///
/// # Errors
/// Nothing does, or it went before it had answered.
pub(crate) async fn ask(data: &Path, question: Question, rest: &[u8]) -> io::Result<Value> {
    let mut stream = connect(data).await?;
    stream.write_all(format!("{}\n", question.word()).as_bytes()).await?;
    stream.write_all(rest).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    serde_json::from_slice(&answer).map_err(io::Error::other)
}

/// Connects with the member of a data directory, or with one of the further servers there.
async fn connect(data: &Path) -> io::Result<UnixStream> {
    let mut first = UnixStream::connect(paths::member_socket(data)).await;
    for other in paths::servers(data) {
        if first.is_ok() {
            break;
        }
        first = UnixStream::connect(paths::member_socket(&other)).await.or(first);
    }
    first
}

/// What answers.
#[derive(Clone, Debug)]
pub(crate) struct Answering {
    pub(crate) server: Arc<EtcdServer>,
    pub(crate) store: Store,
    /// The versions of a group that its members know, as far as they are connected.
    pub(crate) versions: watch::Receiver<BTreeMap<MemberId, Versions>>,
    /// The connections to the other members, if there is a group.
    pub(crate) peers: Option<Arc<Peers>>,
    /// The control plane, if there is one beside the store.
    pub(crate) plane: Option<Plane>,
}

/// Answers who asks, until it is dropped.
pub(crate) async fn serve(answering: Answering, data: PathBuf) {
    let path = paths::member_socket(&data);
    let listener = match listen(&path) {
        Ok(listener) => listener,
        Err(error) => {
            return warn!(%error, path = %path.display(), "other commands have no answer");
        }
    };
    while let Ok((stream, _)) = listener.accept().await {
        let answering = answering.clone();
        tokio::spawn(async move {
            // Who asked may have gone.
            let _ = answer(&answering, stream).await;
        });
    }
}

async fn answer(answering: &Answering, stream: UnixStream) -> io::Result<()> {
    let (mut stream, mut word) = (BufReader::new(stream), String::new());
    (&mut stream).take(LONGEST).read_line(&mut word).await?;
    let known = Question::ALL.iter().find(|(known, _)| *known == word.trim_end());
    let tree = match known {
        None => json!({"refused": "this knarr does not know what it was asked"}),
        Some((_, Question::GoBack)) => {
            let mut state = Vec::new();
            stream.read_to_end(&mut state).await?;
            in_place::answer(answering, state).await
        }
        Some((_, Question::Remove)) => {
            let mut id = String::new();
            (&mut stream).take(LONGEST).read_to_string(&mut id).await?;
            sites::remove::answer(&answering.server, &id).await
        }
        Some((_, question)) => sites::answer(*question, answering).await,
    };
    stream.write_all(tree.to_string().as_bytes()).await
}

/// Replaces what a process left that is gone: the data directory has one owner.
fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
