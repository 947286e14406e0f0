//! The WebSocket channel protocol of `exec` and `attach` (`v5.channel.k8s.io` and its
//! predecessors): the first byte of a message is the channel number, and the rest is data.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::SplitStream;
use knarr_json_core::{Value, json};
use knarr_sandbox::StreamOptions;
use knarr_wsstream::{Encoding, Socket};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

pub(crate) const STDIN: u8 = 0;
pub(crate) const STDOUT: u8 = 1;
pub(crate) const STDERR: u8 = 2;
/// The final `Status`.
pub(crate) const ERROR: u8 = 3;
/// The terminal's size.
pub(crate) const RESIZE: u8 = 4;
/// Closes the channel that the next byte names (version 5).
pub(crate) const CLOSE: u8 = 255;

/// The subprotocols served; a client that names none gets the last.
pub(crate) const PROTOCOLS: [(&str, Protocol); 6] = [
    ("v5.channel.k8s.io", Protocol { version: Version::V5, encoding: Encoding::Binary }),
    ("v4.channel.k8s.io", Protocol { version: Version::V4, encoding: Encoding::Binary }),
    ("v4.base64.channel.k8s.io", Protocol { version: Version::V4, encoding: Encoding::Base64 }),
    ("channel.k8s.io", Protocol { version: Version::V1, encoding: Encoding::Binary }),
    ("base64.channel.k8s.io", Protocol { version: Version::V1, encoding: Encoding::Base64 }),
    ("", Protocol { version: Version::V1, encoding: Encoding::Binary }),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Protocol {
    pub(crate) version: Version,
    pub(crate) encoding: Encoding,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// A failure is sent as text, and a success not at all.
    V1,
    /// Streams end with the connection.
    V4,
    /// Standard input can be closed alone.
    V5,
}

/// A client's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// Data for standard input.
    Bytes(Bytes),
    /// The end of standard input.
    End,
    /// A terminal resize: columns and rows.
    Size(u16, u16),
    /// An ignored message.
    Nothing,
}

/// How a client has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// With a close frame, so its input is complete.
    Closed,
    /// Without one: it was killed, or has lost its connection.
    Disconnected,
}

/// The client's next data message.
pub(crate) async fn next_data(source: &mut SplitStream<Socket>) -> Result<Bytes, Departure> {
    while let Some(Ok(message)) = source.next().await {
        match message {
            Message::Binary(data) => return Ok(data),
            Message::Text(text) => return Ok(text.into()),
            Message::Close(_) => return Err(Departure::Closed),
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {}
        }
    }
    Err(Departure::Disconnected)
}

pub(crate) fn input(Protocol { version, encoding }: Protocol, message: &Bytes) -> Input {
    decode(encoding, message).map_or(Input::Nothing, |plain| binary(version, &plain))
}

/// A client's message in binary form: the channel number, then the data.
pub(crate) fn decode(encoding: Encoding, message: &Bytes) -> Option<Bytes> {
    match (encoding, message.split_first()) {
        (Encoding::Base64, Some((digit, text))) => {
            Some(framed(digit.wrapping_sub(b'0'), &BASE64_STANDARD.decode(text).ok()?))
        }
        _ => Some(message.clone()),
    }
}

fn binary(version: Version, message: &Bytes) -> Input {
    match (message.first(), message.get(1)) {
        (Some(&STDIN), Some(_)) => Input::Bytes(message.slice(1..)),
        (Some(&CLOSE), Some(&STDIN)) if version == Version::V5 => Input::End,
        (Some(&RESIZE), _) => size(&message[1..]),
        _ => Input::Nothing,
    }
}

fn size(text: &[u8]) -> Input {
    let size: Value = serde_json::from_slice(text).unwrap_or_default();
    let number = |key: &str| size[key].as_u64().and_then(|number| u16::try_from(number).ok());
    match (number("Width"), number("Height")) {
        (Some(columns @ 1..), Some(rows @ 1..)) => Input::Size(columns, rows),
        _ => Input::Nothing,
    }
}

/// The channel of the empty message that tells a client that its session is established: the lowest
/// one that the server writes to.
pub(crate) fn first_channel(streams: StreamOptions) -> u8 {
    if streams.stdout {
        STDOUT
    } else if streams.stderr {
        STDERR
    } else {
        ERROR
    }
}

/// A message on a channel.
pub(crate) fn message(encoding: Encoding, channel: u8, data: &[u8]) -> Message {
    match encoding {
        Encoding::Binary => Message::Binary(framed(channel, data)),
        Encoding::Base64 => {
            let digit = char::from(b'0'.wrapping_add(channel));
            let text = format!("{digit}{}", BASE64_STANDARD.encode(data));
            Message::Text(Utf8Bytes::from(text))
        }
    }
}

/// The bytes of a message on a channel.
pub(crate) fn framed(channel: u8, data: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(data.len() + 1);
    message.extend_from_slice(&[channel]);
    message.extend_from_slice(data);
    message.freeze()
}

/// The final message for a `Status`, if this version sends one.
pub(crate) fn last_message(version: Version, status: &Value) -> Option<Vec<u8>> {
    match version {
        Version::V1 if status["status"] == "Success" => None,
        Version::V1 => Some(status["message"].as_str().unwrap_or_default().into()),
        Version::V4 | Version::V5 => {
            Some(serde_json::to_vec(status).expect("a tree has a JSON form"))
        }
    }
}

/// The `Status` of a command by its exit code.
pub(crate) fn exited(code: i32) -> Value {
    if code == 0 {
        return json!({"metadata": {}, "status": "Success"});
    }
    let text = format!(
        "command terminated with non-zero exit code: command terminated with exit code {code}"
    );
    let causes = json!([{"reason": "ExitCode", "message": code.to_string()}]);
    json!({"metadata": {}, "status": "Failure", "message": text, "reason": "NonZeroExitCode",
        "details": {"causes": causes}})
}

/// The `Status` of an internal error.
pub(crate) fn failed(why: &str) -> Value {
    json!({"metadata": {}, "status": "Failure",
        "message": format!("Internal error occurred: {why}"), "reason": "InternalError",
        "details": {"causes": [{"message": why}]}, "code": 500})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websocket_messages_are_demultiplexed_by_channel() {
        let read = |version, bytes: &'static [u8]| binary(version, &Bytes::from_static(bytes));
        let five = |bytes| read(Version::V5, bytes);
        assert_eq!(five(b"\0hi"), Input::Bytes(Bytes::from_static(b"hi")));
        assert_eq!(five(b"\0"), Input::Nothing, "an empty message is not the end");
        assert_eq!(five(b""), Input::Nothing);
        assert_eq!(five(b"\xff\0"), Input::End);
        assert_eq!(five(b"\xff\x01"), Input::Nothing, "only the input is ours to close");
        assert_eq!(read(Version::V4, b"\xff\0"), Input::Nothing, "version 4 cannot");

        assert_eq!(five(b"\x04{\"Width\":80,\"Height\":24}\n"), Input::Size(80, 24));
        assert_eq!(five(b"\x04{\"Width\":0,\"Height\":24}"), Input::Nothing);
        assert_eq!(five(b"\x04{\"Width\":99999,\"Height\":24}"), Input::Nothing);
        assert_eq!(five(b"\x01out"), Input::Nothing, "a client does not write outputs");

        let out = |encoding| message(encoding, STDERR, b"oh");
        assert_eq!(out(Encoding::Binary), Message::Binary(Bytes::from_static(b"\x02oh")));
        assert_eq!(out(Encoding::Base64), Message::Text("2b2g=".into()));

        let text = Protocol { version: Version::V4, encoding: Encoding::Base64 };
        let read = |bytes| input(text, &Bytes::from_static(bytes));
        assert_eq!(read(b"0aGk="), Input::Bytes(Bytes::from_static(b"hi")));
        assert_eq!(read(b"0a"), Input::Nothing, "not base64");
    }

    #[test]
    fn v1_protocol_sends_a_final_message_only_on_failure() {
        assert_eq!(last_message(Version::V1, &exited(0)), None);
        let text =
            "command terminated with non-zero exit code: command terminated with exit code 7";
        assert_eq!(last_message(Version::V1, &exited(7)), Some(text.into()));
        assert!(last_message(Version::V4, &exited(0)).is_some());
    }

    #[test]
    fn exit_code_is_encoded_as_a_status_cause() {
        assert_eq!(exited(0), json!({"metadata": {}, "status": "Success"}));
        let seven = exited(7);
        assert_eq!(seven["reason"], "NonZeroExitCode");
        assert_eq!(seven["details"]["causes"][0], json!({"reason": "ExitCode", "message": "7"}));
    }

    #[test]
    fn first_message_uses_the_lowest_writable_channel() {
        let first = |stdout, stderr| {
            first_channel(StreamOptions { stdout, stderr, ..StreamOptions::default() })
        };
        assert_eq!(first(true, true), STDOUT);
        assert_eq!(first(false, true), STDERR);
        assert_eq!(first(false, false), ERROR);
    }
}
