//! A relay that adds latency, to simulate a distant server.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

/// Proxies connections to another local port until the test ends, delaying each byte by `delay`.
pub fn relay(port: u16, to: u16, delay: Duration) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // Without a server, the client's connection is closed.
            let Ok(far) = TcpStream::connect(("127.0.0.1", to)) else { continue };
            let ends = [&near, &far].map(|end| end.try_clone().unwrap());
            let [near_too, far_too] = ends;
            thread::spawn(move || pass_on(near, far, delay));
            thread::spawn(move || pass_on(far_too, near_too, delay));
        }
    });
}

fn pass_on(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    to.set_nodelay(true).unwrap();
    let (send, pieces) = channel::<(Instant, Vec<u8>)>();

    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if send.send((Instant::now() + delay, buffer[..len].to_vec())).is_err() {
                return;
            }
        }
    });

    for (due, bytes) in pieces {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both).ok();
}
