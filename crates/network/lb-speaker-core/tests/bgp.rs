//! A BGP session against a scripted router. `knarr-lb-speaker` tests against a real one.

use knarr_lb_speaker_core::Time;
use knarr_lb_speaker_core::bgp::{Ended, Problem, Routes, Session, Speaker};
use knarr_network_api_core::ip_pool::{BgpPath, IpPool};
use proptest::prelude::*;

pub const KEEPALIVE: &str = "0013 04";

pub fn speaker() -> Speaker {
    Speaker {
        asn: 4_200_000_001,
        peer_asn: 64512,
        router_id: [192, 0, 2, 1].into(),
        hold_seconds: 9,
        next_hops: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
        restart_seconds: None,
    }
}

/// Builds a BGP message from the hex bytes that follow the marker.
pub fn message(hex: &str) -> Vec<u8> {
    let digits: String = hex.split_whitespace().collect();
    let pair = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    [vec![0xFF; 16], (0..digits.len()).step_by(2).map(pair).collect()].concat()
}

/// The messages in a session's output, as hex without their markers.
pub fn sent_messages(session: &mut Session) -> Vec<String> {
    let output = session.take_output();
    let mut rest = &output[..];
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let length = usize::from(u16::from_be_bytes([rest[16], rest[17]]));
        messages.push(rest[16..length].iter().map(|byte| format!("{byte:02x}")).collect());
        rest = &rest[length..];
    }
    messages
}

fn hex(text: &str) -> String {
    text.split_whitespace().collect()
}

/// The router's OPEN: AS 64512, hold time 90, IPv4 and IPv6, four octets.
fn open() -> Vec<u8> {
    message("0031 01 04 fc00 005a c0000209 14 02 12 0104 0001 0001 0104 0002 0001 4104 0000fc00")
}

pub fn established() -> Session {
    let mut session = Session::new(speaker(), Time::ZERO);
    session.receive(&open(), Time::ZERO).unwrap();
    session.receive(&message(KEEPALIVE), Time::ZERO).unwrap();
    assert!(session.is_established());
    session.take_output();
    session
}

pub fn routes(prefixes: &[&str]) -> Routes {
    let path = BgpPath { communities: vec![65000 << 16 | 7], ..BgpPath::default() };
    prefixes.iter().map(|prefix| (prefix.parse().unwrap(), path.clone())).collect()
}

#[test]
fn routes_are_announced_and_withdrawn() {
    let mut session = Session::new(speaker(), Time::ZERO);
    let own_open = "0033 01 04 5ba0 0009 c0000201 16 02 14 0104 0001 0001 0104 0002 0001 0200 \
                    4104 fa56ea01";
    assert_eq!(sent_messages(&mut session), [hex(own_open)]);

    session.set_routes(&routes(&["198.51.100.10/32", "2001:db8:1::10/128"]));
    assert_eq!(sent_messages(&mut session), [""; 0], "nothing before the other side has agreed");
    session.receive(&open(), Time::ZERO).unwrap();
    assert_eq!(sent_messages(&mut session), [hex(KEEPALIVE)]);

    session.receive(&message(KEEPALIVE), Time::ZERO).unwrap();
    let v4 = "003b 02 0000 001f 50010001 00 50020006 0201 fa56ea01 50030004 c0000201 \
              d0080004 fde80007 20 c633640a";
    let v6 = "0058 02 0000 0041 50010001 00 50020006 0201 fa56ea01 d0080004 fde80007 \
              900e0026 0002 01 10 20010db8000000000000000000000001 00 \
              80 20010db8000100000000000000000010";
    assert_eq!(sent_messages(&mut session), [hex(v4), hex(v6)]);

    session.set_routes(&Routes::new());
    let gone_v4 = "001c 02 0005 20 c633640a 0000";
    let gone_v6 = "002f 02 0000 0018 900f0014 0002 01 80 20010db8000100000000000000000010";
    assert_eq!(sent_messages(&mut session), [hex(gone_v4), hex(gone_v6)]);
}

#[test]
fn last_resort_has_a_longer_as_path_or_a_lower_local_pref() {
    let mut internal = Session::new(Speaker { asn: 64512, ..speaker() }, Time::ZERO);
    internal.receive(&[open(), message(KEEPALIVE)].concat(), Time::ZERO).unwrap();

    for (mut session, usual, last_resort) in [
        (established(), "50020006 0201 fa56ea01", "5002000a 0202 fa56ea01 fa56ea01"),
        (internal, "50050004 00000064", "50050004 00000063"),
    ] {
        session.set_routes(&routes(&["198.51.100.10/32"]));
        session.take_output();
        for (is_last_resort, attribute) in [(true, last_resort), (false, usual)] {
            session.set_last_resort(is_last_resort);
            let sent = sent_messages(&mut session);
            assert!(sent.len() == 1 && sent[0].contains(&hex(attribute)), "{sent:?}");
        }
    }
}

/// RFC 4271, 4.3 and 5.1.5: a prefix has only its significant octets, and LOCAL_PREF is for iBGP
/// only.
#[test]
fn ibgp_updates_carry_local_pref() {
    let mut session = Session::new(Speaker { asn: 64512, ..speaker() }, Time::ZERO);
    session.receive(&[open(), message(KEEPALIVE)].concat(), Time::ZERO).unwrap();
    session.take_output();
    let pool: IpPool =
        serde_json::from_str(r#"{"spec": {"bgp": {"localPreference": 300}}}"#).unwrap();
    session.set_routes(&[("10.42.16.0/20".parse().unwrap(), pool.path)].into());
    let update = "0034 02 0000 0019 50010001 00 50020000 50030004 c0000201 50050004 0000012c \
                  14 0a2a10";
    assert_eq!(sent_messages(&mut session), [hex(update)]);
}

#[test]
fn keepalives_are_sent_and_the_hold_timer_expires() {
    let mut session = established();
    let second = Time::from_secs(1);
    assert_eq!(session.deadline(), Some(second * 3));
    session.handle_timeout(second * 3).unwrap();
    assert_eq!(sent_messages(&mut session), [hex(KEEPALIVE)]);
    session.receive(&message(KEEPALIVE), second * 4).unwrap();
    session.handle_timeout(second * 12).unwrap();
    let ended = session.handle_timeout(second * 13).unwrap_err();
    assert_eq!(ended, Ended::ByUs(Problem(4, 0)));
}

/// The router's OPEN, with the graceful restart capability.
pub fn open_that_keeps_routes() -> Vec<u8> {
    message(
        "0035 01 04 fc00 005a c0000209 18 02 16 0104 0001 0001 0104 0002 0001 4104 0000fc00 \
         4002 0078",
    )
}

#[test]
fn graceful_restart_keeps_routes_only_if_both_sides_support_it() {
    let graceful = Speaker { restart_seconds: Some(120), ..speaker() };
    let mut session = Session::new(graceful.clone(), Time::ZERO);
    let open_message = sent_messages(&mut session).remove(0);
    assert!(open_message.ends_with(&hex("40 0a 8078 0001 01 80 0002 01 80")), "{open_message}");

    session.receive(&open_that_keeps_routes(), Time::ZERO).unwrap();
    session.receive(&message(KEEPALIVE), Time::ZERO).unwrap();
    assert_eq!(
        sent_messages(&mut session),
        [hex(KEEPALIVE)],
        "not all is told before anything is known"
    );

    session.set_routes(&routes(&["198.51.100.10/32"]));
    let ends = ["0017 02 0000 0000", "001e 02 0000 0007 900f0003 0002 01"].map(hex);
    assert_eq!(sent_messages(&mut session)[1..], ends);

    session.set_routes(&Routes::new());
    assert_eq!(sent_messages(&mut session).len(), 1, "that is said once");
    session.leave();
    assert_eq!(sent_messages(&mut session), [""; 0]);

    // A NOTIFICATION is sent if either side lacks graceful restart.
    let farewell = [hex("0015 03 06 02")];
    for (graceful, open) in [(graceful, open()), (speaker(), open_that_keeps_routes())] {
        let mut session = Session::new(graceful, Time::ZERO);
        session.receive(&open, Time::ZERO).unwrap();
        session.receive(&message(KEEPALIVE), Time::ZERO).unwrap();
        session.set_routes(&Routes::new());
        session.take_output();
        session.leave();
        assert_eq!(sent_messages(&mut session), farewell);
    }
}

/// RFC 4760, 8: a family is exchanged only if both sides have announced it.
#[test]
fn end_of_rib_is_sent_only_for_the_families_of_the_router() {
    let cases: [(_, &[&str]); 3] = [
        ("0001 0001", &["0017 02 0000 0000"]),
        ("0002 0001", &["001e 02 0000 0007 900f0003 0002 01"]),
        // EVPN.
        ("0019 0046", &[]),
    ];

    for (family, markers) in cases {
        let open = format!("0029 01 04 fc00 005a c0000209 0c 02 0a 0104 {family} 4002 0078");
        let graceful = Speaker { restart_seconds: Some(120), ..speaker() };
        let mut session = Session::new(graceful, Time::ZERO);
        session.receive(&[message(&open), message(KEEPALIVE)].concat(), Time::ZERO).unwrap();
        session.take_output();

        session.set_routes(&Routes::new());
        assert_eq!(sent_messages(&mut session), Vec::from_iter(markers.iter().map(|it| hex(it))));
    }
}

#[test]
fn unexpected_peer_asn_is_rejected() {
    let mut session = Session::new(Speaker { peer_asn: 1, ..speaker() }, Time::ZERO);
    session.take_output();
    let ended = session.receive(&open(), Time::ZERO).unwrap_err();
    assert_eq!(ended, Ended::ByUs(Problem(2, 2)));
    assert_eq!(sent_messages(&mut session), [hex("0015 03 02 02")]);
}

proptest! {
    #[test]
    fn arbitrary_bgp_messages_do_not_panic(
        kind in 0_u8..7,
        body in proptest::collection::vec(any::<u8>(), 0..100),
        new in any::<bool>(),
    ) {
        let mut session = if new { Session::new(speaker(), Time::ZERO) } else { established() };
        let length = u16::try_from(19 + body.len()).unwrap().to_be_bytes();
        let bytes = [&[0xFF; 16][..], &length, &[kind], &body].concat();
        let _ = session.receive(&bytes, Time::ZERO);
    }

    #[test]
    fn corrupt_open_message_does_not_panic(at in 16_usize..49, byte in any::<u8>()) {
        let mut bytes = open();
        bytes[at] = byte;
        let _ = Session::new(speaker(), Time::ZERO).receive(&bytes, Time::ZERO);
    }

    #[test]
    fn messages_split_across_reads_are_reassembled(cut in 1_usize..49) {
        let mut session = Session::new(speaker(), Time::ZERO);
        let bytes = open();
        session.receive(&bytes[..cut], Time::ZERO).unwrap();
        session.receive(&bytes[cut..], Time::ZERO).unwrap();
        session.receive(&message(KEEPALIVE), Time::ZERO).unwrap();
        prop_assert!(session.is_established());
    }
}
