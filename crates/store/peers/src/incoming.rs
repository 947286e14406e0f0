//! Incoming connections from other members.
//!
//! Invariant: a member without a leader admits callers that it does not know, so one that joined
//! later is never locked out.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use knarr_os::sync::lock;
use knarr_store::Store;
use knarr_store::group::WitnessInbox;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::greeting::{Greeting, Reply, write_text};
use crate::outgoing::lines;
use crate::recent_errors::RecentErrors;
use crate::{
    AcceptedCaller, Address, Caller, LocalMember, MemberId, Newcomer, Outsider, Peers, Refusal,
};

/// The timeout for a caller's greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The maximum frame size, which must fit a command.
const MAX_FRAME: u32 = 256 << 20;
const MAX_PREALLOCATION: usize = 1 << 20;

/// The receiver of frames from other members.
pub trait Inbox: Clone + Send + Sync + 'static {
    /// Delivers a frame; may apply backpressure to the sender.
    fn deliver(&self, from: MemberId, frame: Bytes) -> impl Future<Output = ()> + Send;
}

impl Inbox for Store {
    async fn deliver(&self, from: MemberId, frame: Bytes) {
        Self::deliver(self, from, frame).await;
    }
}

impl Inbox for WitnessInbox {
    async fn deliver(&self, from: MemberId, frame: Bytes) {
        Self::deliver(self, from, frame);
    }
}

/// Accepts connections from other members until dropped. A secure listener requires certificates.
pub async fn serve(peers: Arc<Peers>, inbox: impl Inbox, listener: TcpListener, is_secure: bool) {
    let mut connections = JoinSet::new();
    let recent_errors = Arc::new(Mutex::new(RecentErrors::default()));

    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let peers = peers.clone();
                let inbox = inbox.clone();
                let recent_errors = recent_errors.clone();

                connections.spawn(async move {
                    let Err(error) = connection(&peers, &inbox, stream, is_secure).await else {
                        return;
                    };
                    let message = error.to_string();
                    if lock(&recent_errors).is_due(address.ip(), message, Instant::now()) {
                        tracing::info!(%address, %error, "peer connection closed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }

        while connections.try_join_next().is_some() {}
    }
}

async fn connection(
    peers: &Peers,
    inbox: &impl Inbox,
    stream: TcpStream,
    is_secure: bool,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if !is_secure {
        return serve_handshake(peers, inbox, stream).await;
    }
    let config = peers.tls.server().ok_or_else(|| io::Error::other("no certificates"))?;
    let accepted = timeout(GREETING_TIMEOUT, TlsAcceptor::from(config).accept(stream)).await;
    serve_handshake(peers, inbox, accepted.map_err(|_| io::ErrorKind::TimedOut)??).await
}

async fn serve_handshake(
    peers: &Peers,
    inbox: &impl Inbox,
    stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let greeting = timeout(GREETING_TIMEOUT, Greeting::read_from(&mut stream)).await;
    let greeting = greeting.map_err(|_| io::ErrorKind::TimedOut)??;
    let version_check = peers.check_versions(greeting.caller.versions);

    if greeting.is_join_request() {
        // Read the whole request first: closing with unread data could lose the reply.
        let newcomer = timeout(GREETING_TIMEOUT, Newcomer::read_from(greeting, &mut stream)).await;
        let newcomer = newcomer.map_err(|_| io::ErrorKind::TimedOut)??;
        return match version_check {
            Ok(()) => admit(peers, newcomer, &mut stream).await,
            Err(error) => refuse(&mut stream, error).await,
        };
    }

    if let Err(error) = version_check {
        return refuse(&mut stream, error).await;
    }
    if greeting.is_identity_request() {
        let introduced =
            timeout(GREETING_TIMEOUT, introduce(peers, &greeting.caller, &mut stream)).await;
        return introduced.map_err(|_| io::ErrorKind::TimedOut)?;
    }

    serve_member(peers, inbox, greeting, stream).await
}

/// Serves a caller that claims to be a member, or refuses it.
async fn serve_member(
    peers: &Peers,
    inbox: &impl Inbox,
    greeting: Greeting,
    mut stream: BufReader<impl AsyncRead + AsyncWrite + Unpin>,
) -> io::Result<()> {
    let Greeting { from, to, caller } = greeting;
    let callee = LocalMember { cluster: from.cluster, member: to };
    let is_for_this_member = callee == peers.identity;
    if is_for_this_member
        && let Some(AcceptedCaller { from, number, ended }) =
            peers.accept_caller(from.member, &caller)
    {
        return tokio::select! {
            biased;
            _ = ended => Err(io::Error::other("the peer was removed or has reconnected")),
            result = welcome(inbox, from, stream) => {
                peers.release_caller(from, number);
                result
            }
        };
    }

    // A known member that dialled the wrong address is not an outsider. That includes this member,
    // which dials itself if it has taken the address of a removed one.
    let is_foreign = from.cluster != peers.identity.cluster;
    let is_known =
        !is_foreign && (from == peers.identity || peers.lock().links.contains_key(&from.member));
    if !is_known {
        peers.record_outsider(Outsider { urls: caller.urls, is_foreign });
    }

    let refusal = if is_for_this_member { Reply::Stranger } else { Reply::WrongNumber };
    refusal.write_to(&mut stream).await?;
    let LocalMember { cluster, member } = from;
    Err(io::Error::other(format!(
        "refused member {member:x} of cluster {cluster:x} connecting to {to:x}: {refusal:?}"
    )))
}

async fn refuse(
    stream: &mut (impl AsyncWrite + Unpin),
    error: impl std::error::Error + Send + Sync + 'static,
) -> io::Result<()> {
    Reply::Refused.write_to(stream).await?;
    write_text(&error.to_string(), stream).await?;
    stream.flush().await?;
    Err(io::Error::other(error))
}

async fn welcome(
    inbox: &impl Inbox,
    from: MemberId,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    Reply::Welcome.write_to(&mut stream).await?;
    receive_frames(inbox, from, stream).await
}

/// Admits a joining member, or sends the reason for refusing it.
async fn admit(
    peers: &Peers,
    newcomer: Newcomer,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    let member = newcomer.identity.member;
    match peers.admit(newcomer).await {
        Ok(admitted) => {
            Reply::Welcome.write_to(stream).await?;
            send_addresses(peers, member, stream).await?;
            admitted.write_to(stream).await?;
        }
        Err(Refusal::Superseded) => Reply::Superseded.write_to(stream).await?,
        Err(Refusal::Because(reason)) => {
            Reply::Refused.write_to(stream).await?;
            write_text(&reason, stream).await?;
        }
    }
    stream.flush().await
}

/// Sends a new member its identity.
async fn introduce(
    peers: &Peers,
    caller: &Caller,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    let urls: Option<Vec<Address>> = caller.urls.iter().map(|url| url.parse().ok()).collect();
    let urls = urls.map(|urls| lines(&urls));
    let members = peers.member_urls();
    let Some((member, _)) =
        members.iter().find(|(_, member_urls)| Some(member_urls) == urls.as_ref())
    else {
        return Reply::Stranger.write_to(stream).await;
    };

    Reply::Welcome.write_to(stream).await?;
    send_addresses(peers, *member, stream).await
}

/// Sends a member its own id and the other members' addresses.
async fn send_addresses(
    peers: &Peers,
    member: MemberId,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let members = peers.member_urls();
    stream.write_u64_le(peers.identity.cluster).await?;
    stream.write_u64_le(member).await?;
    stream.write_u8(peers.has_begun(member).into()).await?;
    stream.write_u64_le(peers.identity.member).await?;

    stream.write_u32_le(members.len() as u32).await?;
    for (id, urls) in &members {
        stream.write_u64_le(*id).await?;
        write_text(urls, stream).await?;
    }
    stream.flush().await
}

async fn receive_frames(
    inbox: &impl Inbox,
    from: MemberId,
    mut stream: impl AsyncRead + Unpin,
) -> io::Result<()> {
    loop {
        let len = stream.read_u32_le().await?;
        if len > MAX_FRAME {
            return Err(io::Error::other(format!("a frame of {len} bytes is too large")));
        }

        // Grow the buffer as bytes arrive, because the length is untrusted.
        let mut frame = Vec::with_capacity((len as usize).min(MAX_PREALLOCATION));
        (&mut stream).take(len.into()).read_to_end(&mut frame).await?;
        if frame.len() < len as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        inbox.deliver(from, Bytes::from(frame)).await;
    }
}
