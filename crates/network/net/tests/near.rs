//! Datagram sockets that accept only on-link neighbours.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use knarr_net::NearSocket;

/// An address of the loopback link with a port that is free now.
fn free(ip: &str) -> SocketAddr {
    UdpSocket::bind((ip, 0)).unwrap().local_addr().unwrap()
}

#[tokio::test]
async fn packets_with_a_ttl_below_255_are_dropped() {
    for ip in ["127.0.0.1", "::1"] {
        let address = free(ip);
        let socket = NearSocket::bind(address, "lo").unwrap();
        let near = NearSocket::bind(free(ip), "lo").unwrap();
        let far = UdpSocket::bind((ip, 0));

        // Sent first, with the default TTL.
        far.unwrap().send_to(b"far", address).unwrap();
        near.send(b"near", address).unwrap();
        let mut buffer = [0; 16];
        let waits = tokio::time::timeout(Duration::from_secs(60), socket.receive(&mut buffer));
        let (length, from) = waits.await.unwrap().unwrap();
        assert_eq!((&buffer[..length], from), (&b"near"[..], address.ip()));
        assert_eq!(socket.try_receive(&mut buffer), None);

        near.send(b"again", address).unwrap();
        assert_eq!(socket.try_receive(&mut buffer), Some((5, address.ip())));
    }
}
