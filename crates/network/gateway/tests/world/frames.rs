//! Raw HTTP/2 frames (RFC 9113), for what a client library hides or refuses to send.

use std::io::{Read, Write};
use std::net::TcpStream;

/// The preface and an empty SETTINGS frame.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
pub const HEADERS: u8 = 1;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
/// Fields of HPACK's static table.
pub const ROOT_PATH: u8 = 0x84;
pub const STATUS_200: u8 = 0x88;

pub fn send(client: &mut TcpStream, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
    let header = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
    client.write_all(&[&header, payload].concat()).unwrap();
}

/// Sends `GET http://h` with an encoded `:path`.
pub fn get(client: &mut TcpStream, stream: u8, path: &[u8]) {
    let end_stream_and_headers = 5;
    send(client, HEADERS, end_stream_and_headers, stream, &[b"\x82\x86\x01\x01h", path].concat());
}

/// The payload of the next frame of a kind.
pub fn next(client: &mut TcpStream, kind: u8) -> Vec<u8> {
    loop {
        let mut header = [0; 9];
        client.read_exact(&mut header).unwrap();
        let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        client.read_exact(&mut payload).unwrap();

        if header[3] == kind {
            return payload;
        }
    }
}
