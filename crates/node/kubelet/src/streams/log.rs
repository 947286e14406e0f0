//! Streams a container's log as WebSocket messages, for clients that cannot read an unbounded HTTP
//! response.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::SinkExt;
use http_body_util::BodyExt;
use http_body_util::Full;
use knarr_http::LingeringBody;
use knarr_wsstream::{Encoding, Socket, close_session, is_wanted, upgrade};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use crate::serve::Answer;

/// The subprotocols served; a client that names none gets the last.
const PROTOCOLS: [(&str, Encoding); 3] = [
    ("binary.k8s.io", Encoding::Binary),
    ("base64.binary.k8s.io", Encoding::Base64),
    ("", Encoding::Binary),
];

/// Sends a successful response's body over a WebSocket, if the request asks for one.
pub(crate) fn over_socket(request: &mut http::Request<LingeringBody>, log: Answer) -> Answer {
    if !is_wanted(request.headers()) || !log.status().is_success() {
        return log;
    }
    let answer = upgrade(request, &PROTOCOLS, |encoding, socket| send(log, encoding, socket));
    answer.map(|text| Full::new(text).boxed_unsync())
}

async fn send(log: Answer, encoding: Encoding, mut socket: Socket) {
    let message = |data: Bytes| match encoding {
        Encoding::Binary => Message::Binary(data),
        Encoding::Base64 => Message::Text(Utf8Bytes::from(BASE64_STANDARD.encode(data))),
    };

    // Clients wait for a first message.
    let mut next = Some(Bytes::new());
    let mut log = log.into_body();
    while let Some(data) = next {
        if socket.send(message(data)).await.is_err() {
            return;
        }
        next = match log.frame().await {
            Some(Ok(frame)) => frame.into_data().ok(),
            _ => None,
        };
    }

    close_session(socket).await;
}
