//! Fuzzes a BGP session with a router's messages.

use knarr_fuzz::{Element, Framing, with_memory_limit};
use knarr_lb_speaker_core::Time;
use knarr_lb_speaker_core::bgp::Session;

use crate::bgp::{
    KEEPALIVE, established, message, open_that_keeps_routes, routes, sent_messages, speaker,
};

const HEADER: usize = 19;
const ROUTE_REFRESH: &str = "0017 05 0001 0001";

fn take_message(bytes: &mut &[u8]) -> Option<Element> {
    let [.., high, low, kind] = *bytes.first_chunk::<HEADER>()?;
    let length = usize::from(u16::from_be_bytes([high, low])).max(HEADER);
    Some((vec![kind], bytes.split_off(..length)?[HEADER..].into()))
}

fn encode_message(kind: &[u8], body: &[u8]) -> Vec<u8> {
    [&[0xff; 16][..], &((HEADER + body.len()) as u16).to_be_bytes(), kind, body].concat()
}

fn check(fresh: &Session, input: &[u8]) -> bool {
    let mut whole = fresh.clone();
    let mut pieces = fresh.clone();
    let result = with_memory_limit(8192 + input.len(), || whole.receive(input, Time::ZERO));
    assert_eq!(input.chunks(7).try_for_each(|piece| pieces.receive(piece, Time::ZERO)), result);
    assert_eq!(whole.deadline(), pieces.deadline());
    // OPEN, KEEPALIVE, the routes of two families at most twice, and a NOTIFICATION.
    assert!(sent_messages(&mut whole).len() <= 7);
    result.is_ok() && whole.is_established()
}

fn fuzz_bgp(seeds: u64) {
    let mut fresh = Session::new(speaker(), Time::ZERO);
    fresh.set_routes(&routes(&["198.51.100.10/32", "2001:db8:1::10/128"]));
    let opening = [open_that_keeps_routes(), message(KEEPALIVE)].concat();
    let rest = [message("001c 02 0005 20 c633640a 0000"), message(ROUTE_REFRESH)].concat();
    let corpus = [[&opening[..], &rest].concat(), opening];
    let framing = Framing { take: take_message, encode: encode_message };
    knarr_fuzz::run(seeds, &corpus, Some(framing), |input| check(&fresh, input));
}

#[test]
fn bgp_session_survives_mutated_messages() {
    fuzz_bgp(30);
}

#[test]
fn route_refreshes_that_arrive_together_are_answered_once() {
    let mut session = established();
    session.set_routes(&routes(&["198.51.100.10/32"]));
    let update = sent_messages(&mut session);
    session.receive(&message(ROUTE_REFRESH).repeat(100), Time::ZERO).unwrap();
    assert_eq!(sent_messages(&mut session), update);
}

mod long {
    #[test]
    fn bgp_session_survives_mutated_messages() {
        super::fuzz_bgp(1500);
    }
}
