//! Silent upstream servers and greedy clients do not hold up other queries.

use std::sync::Mutex;

use knarr_test_runner::eventually;
use tokio::net::TcpSocket;

use super::*;

/// An upstream server that ignores names with a prefix, and gives others 192.0.2.50.
struct Selective {
    address: SocketAddr,
    ignored_prefix: Arc<Mutex<&'static str>>,
    /// The names of all its queries.
    queried: Arc<Mutex<Vec<String>>>,
}

impl Selective {
    async fn ignoring(prefix: &'static str) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = Self {
            address: socket.local_addr().unwrap(),
            ignored_prefix: Arc::new(Mutex::new(prefix)),
            queried: Arc::default(),
        };

        let ignored_prefix = server.ignored_prefix.clone();
        let queried = server.queried.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let query = Query::parse(&buffer[..length]).unwrap();
                queried.lock().unwrap().push(query.name.clone());
                if query.name.starts_with(*ignored_prefix.lock().unwrap()) {
                    continue;
                }

                let mut reply = Reply::new(&query, Code::NoError, 512);
                reply.answer(None, &Record::Address([192, 0, 2, 50].into()), 300);
                socket.send_to(&reply.finish(), client).await.unwrap();
            }
        });
        server
    }
}

#[tokio::test]
async fn silent_upstream_is_skipped_until_it_responds_again() {
    let first = Selective::ignoring("").await;
    let second = Upstream::new().await;
    let dns = Served::new(vec![first.address, second.address]).await;

    dns.ask("none.example.com").await;
    assert_eq!(dns.addresses("www.example.com").await, ["192.0.2.0"]);
    assert!(!first.queried.lock().unwrap().contains(&"www.example.com".to_owned()));

    *first.ignored_prefix.lock().unwrap() = "slow";
    eventually!("it is used again", dns.addresses("private.example.com").await == ["192.0.2.50"]);
}

#[tokio::test]
async fn slow_name_does_not_take_its_upstream_out_of_use() {
    let first = Selective::ignoring("slow").await;
    let second = Upstream::new().await;
    let dns = Served::new(vec![first.address, second.address]).await;

    dns.ask("slow.example.com").await;

    assert_eq!(dns.addresses("private.example.com").await, ["192.0.2.50"]);
}

#[tokio::test]
async fn flood_for_a_dead_zone_leaves_cached_names_and_other_clients_answered() {
    let upstream = Selective::ignoring("dead").await;
    let dns = Served::new(vec![upstream.address]).await;
    dns.ask("cached.example.com").await;

    // More than all clients together may have pending. The cached name paces the flood.
    let greedy = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    for number in 0..5_000 {
        let query = Query::new(number, &format!("dead-{number}.example.com"), kind::A);
        greedy.send_to(&query.bytes(), dns.address).await.unwrap();
        if number % 20 == 0 {
            let reply = dns.ask_from(&greedy, "cached.example.com").await;
            assert_eq!(addresses_in(&reply).len(), 1);
        }
    }

    assert_eq!(dns.addresses("other.example.com").await, ["192.0.2.50"]);
}

#[tokio::test]
async fn client_cannot_take_all_tcp_connections() {
    let dns = Served::new(Vec::new()).await;
    let is_served = async |client: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(client.parse().unwrap()).unwrap();
        let mut stream = socket.connect(dns.address).await.ok()?;

        let query = Query::new(5, "web.a.svc.cluster.local", kind::A).bytes();
        let length = u16::try_from(query.len()).unwrap().to_be_bytes();
        stream.write_all(&[&length[..], &query].concat()).await.ok()?;
        stream.read_u16().await.ok().map(|_| stream)
    };

    let mut held = Vec::new();
    while let Some(stream) = is_served("127.0.0.2:0").await {
        held.push(stream);
        assert!(held.len() < 400);
    }
    assert!(is_served("127.0.0.3:0").await.is_some());
}
