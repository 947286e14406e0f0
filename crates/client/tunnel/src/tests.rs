//! Both ends of a tunnel, on an in-memory connection.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinHandle;

use crate::server::MAX_PER_NODE;
use crate::{KEEPALIVE, Keepalive, Kubelet, STREAM_WINDOW, Stream, Tunnels};

const IMPATIENT: Keepalive =
    Keepalive { interval: Duration::from_millis(5), timeout: Duration::from_millis(5) };

/// A kubelet, and the connections that it accepts.
fn kubelet() -> (Arc<Kubelet>, UnboundedReceiver<Stream>) {
    let (send, accepted) = mpsc::unbounded_channel();
    let accept = Box::new(move |stream| drop(send.send(stream)));
    (Arc::new(Kubelet { client_tls: Box::new(|| Err("unused".into())), accept }), accepted)
}

/// Opens a tunnel of node `a`. The task ends when the server has removed it.
async fn open(tunnels: &Arc<Tunnels>, host: &str) -> (UnboundedReceiver<Stream>, JoinHandle<()>) {
    let (near, far) = duplex(1 << 16);
    let (kubelet, accepted) = kubelet();
    tokio::spawn(kubelet.serve(Box::new(far), KEEPALIVE));
    let tunnels = tunnels.clone();
    let host = host.to_owned();
    let served = tokio::spawn(async move { tunnels.serve("a", host, Box::new(near)).await });
    tokio::task::yield_now().await;
    (accepted, served)
}

/// Both ends of a connection to node `a`.
async fn connect(tunnels: &Tunnels, accepted: &mut UnboundedReceiver<Stream>) -> (Stream, Stream) {
    (tunnels.connect("a", pending()).await.unwrap(), accepted.recv().await.unwrap())
}

async fn is_direct(tunnels: &Tunnels, node: &str) -> bool {
    let result = tunnels.connect(node, async { Err(io::Error::other("direct")) }).await;
    result.is_err_and(|error| error.to_string() == "direct")
}

#[tokio::test]
async fn stalled_connection_blocks_no_other_and_loses_no_data() {
    let tunnels = Arc::default();
    let (mut accepted, _) = open(&tunnels, "x").await;
    let (mut stalled, mut writer) = connect(&tunnels, &mut accepted).await;
    let data: Vec<u8> = (0..8 * STREAM_WINDOW).map(|at| (at % 251) as u8).collect();
    let sent = data.clone();
    let writing = tokio::spawn(async move {
        for chunk in sent.chunks(1 << 14) {
            writer.write_all(chunk).await.unwrap();
        }
    });

    for _ in 0..50 {
        let (mut near, mut far) = connect(&tunnels, &mut accepted).await;
        far.write_u8(7).await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7);
        drop(near);
        assert_eq!(far.read(&mut [0]).await.unwrap(), 0);
    }

    assert!(!writing.is_finished(), "the window is not enforced");
    let mut read = Vec::new();
    stalled.read_to_end(&mut read).await.unwrap();
    assert!(read == data);
}

#[tokio::test]
async fn tunnel_serves_only_its_node_until_it_is_removed() {
    let tunnels = Arc::default();
    let (_accepted, served) = open(&tunnels, "x").await;
    assert!(!is_direct(&tunnels, "a").await && is_direct(&tunnels, "b").await);
    tunnels.remove("a");
    served.await.unwrap();
    assert!(is_direct(&tunnels, "a").await);
}

#[tokio::test]
async fn pending_direct_connection_gives_way_to_a_new_tunnel() {
    let tunnels = Arc::<Tunnels>::default();
    let (connected, _) = tokio::join!(biased; tunnels.connect("a", pending()), open(&tunnels, "x"));
    assert!(connected.is_ok());
}

#[tokio::test]
async fn replaced_tunnel_keeps_its_connections() {
    let tunnels = Arc::default();
    let (mut old, served) = open(&tunnels, "x").await;
    let (mut near, mut far) = connect(&tunnels, &mut old).await;
    let (mut new, _) = open(&tunnels, "x").await;
    served.await.unwrap();
    connect(&tunnels, &mut new).await;
    near.write_u8(7).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 7);
    drop((near, far));
    assert!(old.recv().await.is_none(), "the old tunnel closes after its last connection");
}

#[tokio::test]
async fn oldest_tunnel_of_a_node_is_dropped_at_the_limit() {
    let tunnels = Arc::default();
    let mut opened = Vec::new();
    for host in 0..=MAX_PER_NODE {
        opened.push(open(&tunnels, &host.to_string()).await);
    }
    opened.remove(0).1.await.unwrap();
    assert!(opened.iter().all(|(_, served)| !served.is_finished()));
}

#[tokio::test]
async fn each_end_detects_a_silent_peer() {
    let (near, _silent) = duplex(1 << 16);
    let tunnels = Tunnels::default();
    tunnels.serve_with("a", "x".into(), Box::new(near), IMPATIENT).await;
    assert!(is_direct(&tunnels, "a").await);

    // Also if the server never begins HTTP/2.
    for sent in [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b""] {
        let (mut silent, far) = duplex(1 << 16);
        silent.write_all(sent).await.unwrap();
        assert!(kubelet().0.serve(Box::new(far), IMPATIENT).await.is_err());
    }
}
