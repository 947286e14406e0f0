//! The handshake of a peer connection.
//!
//! The caller sends 8 bytes that identify the protocol; the cluster ID, its own member ID and the
//! callee's, each 8 bytes, little endian; the oldest and newest cluster versions that it supports,
//! 4 bytes each; and its URLs, one per line, length-prefixed. The reply is one byte; a refusal is
//! followed by its length-prefixed reason.
//!
//! The URLs are for members that do not know the caller, which may have joined after the last entry
//! in their logs.
//!
//! A member that does not yet know its identity sends zero for all three IDs. The reply is followed
//! by its cluster ID and member ID, a byte that says whether it has participated before, the
//! responder's ID, and the other members: a count, then each one's ID and URLs.
//!
//! A caller that sends its own ID but no callee is, or asks to become, a member as it then
//! describes itself; it sends its cluster ID, or zero if it has none yet. It gets the same reply,
//! followed by the last revision before the latest promotion, the promotions' positions encoded as
//! a membership, and a byte that says whether the responder has a leader. Alternatively it is told
//! that the cluster has continued without it ([`Refusal::Superseded`]).

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::{
    Admitted, Caller, LocalMember, Member, MemberId, Membership, Newcomer, Refusal, Role, Versions,
};

const PROTOCOL: &[u8; 8] = b"knarrgp2";

/// The callee's reply to a greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Welcome,
    /// The caller has reached another group, or another member.
    WrongNumber,
    /// The callee does not know the caller as a member.
    Stranger,
    /// The caller cannot take part in the group; a reason follows.
    Refused,
    /// A newer epoch began without the caller, which may rejoin under a new id.
    Superseded,
}

/// The response to a new member that asks for its identity.
#[derive(Debug)]
pub(crate) struct Introduced {
    pub(crate) local: LocalMember,
    /// The new member has taken part in the group before.
    pub(crate) has_begun: bool,
    pub(crate) answers: MemberId,
    pub(crate) others: Vec<(MemberId, String)>,
}

/// The maximum size of a member's URLs or another text, in bytes.
const MAX_FIELD: u32 = 16 << 10;

/// The first message of a connection, which names the caller and the callee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) from: LocalMember,
    pub(crate) to: MemberId,
    pub(crate) caller: Caller,
}

impl Greeting {
    /// Sends the greeting and waits for the reply.
    pub(crate) async fn call(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        self.write_to(stream).await?;
        stream.flush().await?;
        read_reply(stream).await
    }

    async fn write_to(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut bytes = PROTOCOL.to_vec();
        for number in [self.from.cluster, self.from.member, self.to] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        let Versions { oldest, newest } = self.caller.versions;
        bytes.extend_from_slice([oldest.to_le_bytes(), newest.to_le_bytes()].as_flattened());
        stream.write_all(&bytes).await?;
        write_text(&self.caller.urls.join("\n"), stream).await
    }

    /// Asks for the id of the member with the caller's URLs. The response also has the callee's id,
    /// and the other members with their URLs.
    pub(crate) async fn request_identity(
        caller: Caller,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<Introduced> {
        let from = LocalMember { cluster: 0, member: 0 };
        Self { from, to: 0, caller }.write_to(stream).await?;
        stream.flush().await?;
        Introduced::read_from(stream).await
    }

    /// Whether the caller asks for its identity.
    pub(crate) fn is_identity_request(&self) -> bool {
        self.from == LocalMember { cluster: 0, member: 0 } && self.to == 0
    }

    /// Whether the caller requests to join.
    pub(crate) fn is_join_request(&self) -> bool {
        self.from.member != 0 && self.to == 0
    }

    pub(crate) async fn read_from(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut protocol = [0; 8];
        stream.read_exact(&mut protocol).await?;
        if protocol != *PROTOCOL {
            let theirs = protocol.escape_ascii();
            let ours = PROTOCOL.escape_ascii();
            return Err(io::Error::other(format!(
                "peer protocol mismatch: got {theirs}, expected {ours}"
            )));
        }

        let cluster = stream.read_u64_le().await?;
        let member = stream.read_u64_le().await?;
        let to = stream.read_u64_le().await?;
        let oldest = stream.read_u32_le().await?;
        let newest = stream.read_u32_le().await?;
        let urls = read_text(stream).await?.lines().map(str::to_owned).collect();

        let caller = Caller { versions: Versions { oldest, newest }, urls };
        Ok(Self { from: LocalMember { cluster, member }, to, caller })
    }
}

impl Introduced {
    async fn read_from(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<Self> {
        read_reply(stream).await?;
        let cluster = stream.read_u64_le().await?;
        let member = stream.read_u64_le().await?;
        let has_begun = stream.read_u8().await? != 0;
        let answers = stream.read_u64_le().await?;
        let mut others = Vec::new();
        for _ in 0..stream.read_u32_le().await? {
            others.push((stream.read_u64_le().await?, read_text(stream).await?));
        }
        Ok(Self { local: LocalMember { cluster, member }, has_begun, answers, others })
    }
}

impl Admitted {
    pub(crate) async fn write_to(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        stream.write_u64_le(self.promoted_after).await?;
        let epochs = Membership { epochs: self.epochs, ..Membership::default() };
        write_bytes(&epochs.encode(), stream).await?;
        stream.write_u8(self.is_led.into()).await
    }

    async fn read_from(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let promoted_after = stream.read_u64_le().await?;
        let membership = Membership::decode(&read_bytes(stream).await?);
        let epochs =
            membership.map_err(|_| io::Error::other("invalid epochs in the handshake"))?.epochs;
        let is_led = stream.read_u8().await? != 0;
        Ok(Self { promoted_after, epochs, is_led })
    }
}

impl Newcomer {
    /// Sends the join request, and reads the list of members.
    pub(crate) async fn write_to(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<(Introduced, Admitted)> {
        Greeting { from: self.identity, to: 0, caller: self.caller.clone() }
            .write_to(stream)
            .await?;
        stream.write_u8(self.member.role as u8).await?;
        stream.write_u8(self.member.priority).await?;
        for text in [&self.name, &self.site] {
            write_text(text, stream).await?;
        }
        stream.flush().await?;
        Ok((Introduced::read_from(stream).await?, Admitted::read_from(stream).await?))
    }

    /// Reads the rest of a join request after its greeting.
    pub(crate) async fn read_from(
        Greeting { from: identity, caller, .. }: Greeting,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Self> {
        let role = match stream.read_u8().await? {
            1 => Role::Witness,
            2 => Role::Learner,
            // A data voter must join as a learner and catch up first.
            _ => return Err(io::Error::other("invalid role for a joining member")),
        };

        let member = Member { role, priority: stream.read_u8().await? };
        let name = read_text(stream).await?;
        let site = read_text(stream).await?;
        Ok(Self { identity, caller, member, name, site })
    }
}

async fn read_reply(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    match stream.read_u8().await? {
        0 => Ok(()),
        1 => Err(io::Error::other("the peer belongs to another cluster, or has another member ID")),
        2 => Err(io::Error::other("this member is not in the peer's member list")),
        3 => Err(io::Error::other(read_text(stream).await?)),
        4 => Err(io::Error::other(Refusal::Superseded)),
        _ => Err(io::Error::other("the peer uses another protocol version")),
    }
}

pub(crate) async fn write_text(
    text: &str,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    write_bytes(text.as_bytes(), stream).await
}

async fn write_bytes(bytes: &[u8], stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_u32_le(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(bytes).await
}

/// Reads a text, such as a member's URLs on separate lines.
async fn read_text(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    String::from_utf8(read_bytes(stream).await?).map_err(io::Error::other)
}

async fn read_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let len = stream.read_u32_le().await?;
    if len > MAX_FIELD {
        return Err(io::Error::other(format!("a field of {len} bytes is too long")));
    }
    let mut bytes = vec![0; len as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

impl Reply {
    pub(crate) async fn write_to(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        stream.write_u8(self as u8).await?;
        stream.flush().await
    }
}
