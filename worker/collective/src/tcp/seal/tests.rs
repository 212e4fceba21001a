//! Tests of the challenge-response: recorded bytes, replays, reflections and mutated messages.

use proptest::prelude::*;

use super::*;
use crate::tcp::handshake::{Handshake, PROTOCOL};
use crate::testing::{mutate, mutations};

const CREDENTIALS: Credentials = Credentials {
    token: Token(*b"sixteen letters."),
    is_encrypted: true,
};
const BODIES: [[u8; BODY_BYTES]; 3] = [CHALLENGE, [1; BODY_BYTES], [2; BODY_BYTES]];

fn session(nonce: u8) -> Session {
    Session::with_nonce(PROTOCOL, CREDENTIALS, [nonce; NONCE_BYTES])
}

/// Exchanges the first `num_messages` messages between `ends`, an acceptor and a dialer.
fn exchange(ends: &mut [Session; 2], num_messages: usize) -> Vec<[u8; HANDSHAKE_BYTES]> {
    let send = |index: usize| {
        let message = ends[index % 2].sign(BODIES[index]);
        let body = ends[1 - index % 2].verify(&message);
        assert_eq!(body, Ok(Some(BODIES[index])));
        message
    };
    (0..num_messages).map(send).collect()
}

fn ciphers(mut ends: [Session; 2]) -> [Cipher; 2] {
    exchange(&mut ends, 3);
    let [acceptor, dialer] = ends;
    [acceptor.finish(Side::Acceptor), dialer.finish(Side::Dialer)]
        .map(|cipher| cipher.expect("the credentials ask for encryption"))
}

#[test]
fn version_2_handshake_and_records_match_the_recorded_fixture() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/handshake-v2.bin");
    let mut written = exchange(&mut [session(1), session(2)], 3).concat();
    for mut cipher in ciphers([session(1), session(2)]) {
        cipher.sealer.seal([&b"payload"[..]], &mut written);
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, &written).expect("write the fixture");
    }
    assert_eq!(std::fs::read(path).expect("read the fixture"), written);
}

#[test]
fn valid_prefix_is_pending_and_invalid_input_is_rejected_early() {
    let bytes = session(1).sign(CHALLENGE);
    for len in 0..HANDSHAKE_BYTES {
        assert_eq!(session(2).verify(&bytes[..len]), Ok(None), "{len} bytes");
    }
    for (offset, len, reject_reason) in [
        (0, 1, RejectReason::Magic),
        (8, 12, RejectReason::Version),
        (15, 16, RejectReason::Length),
        (16, HANDSHAKE_BYTES, RejectReason::Token),
        (48, HANDSHAKE_BYTES, RejectReason::Token),
        (111, HANDSHAKE_BYTES, RejectReason::Token),
    ] {
        let mut bytes = bytes;
        bytes[offset] ^= 1;
        assert_eq!(session(2).verify(&bytes[..len]), Err(reject_reason));
    }
}

#[test]
fn token_protocol_and_encryption_must_match() {
    let other_protocol = Protocol {
        context: "another protocol",
        ..PROTOCOL
    };
    for (protocol, token, is_encrypted) in [
        (PROTOCOL, Token([0; 16]), true),
        (PROTOCOL, CREDENTIALS.token, false),
        (other_protocol, CREDENTIALS.token, true),
    ] {
        let credentials = Credentials {
            token,
            is_encrypted,
        };
        let mut other = Session::new(protocol, credentials).expect("a nonce");
        let challenge = session(1).sign(CHALLENGE);
        assert_eq!(other.verify(&challenge), Err(RejectReason::Token));
    }
}

#[test]
fn recorded_and_reflected_messages_are_rejected() {
    let fresh = || Session::new(PROTOCOL, CREDENTIALS).expect("a nonce");
    let recorded = exchange(&mut [fresh(), fresh()], 3);
    let mut acceptor = fresh();
    let challenge = acceptor.sign(CHALLENGE);
    let mut dialer = fresh();
    assert_eq!(dialer.verify(&recorded[0]), Ok(Some(CHALLENGE)));
    let hello = dialer.sign(BODIES[1]);
    for message in recorded.iter().chain([&challenge, &hello]) {
        assert_eq!(acceptor.verify(message), Err(RejectReason::Token));
        assert_eq!(dialer.verify(message), Err(RejectReason::Token));
    }
}

#[test]
fn each_connection_and_direction_has_its_own_key() {
    let [mut acceptor, dialer] = ciphers([session(1), session(2)]);
    let mut record = Vec::new();
    acceptor.sealer.seal([&b"x"[..]], &mut record);
    let opens = |mut cipher: Cipher| cipher.opener.read(&mut &record[..], &mut [0]).is_ok();
    assert!(opens(dialer));
    assert!(!opens(acceptor));
    for ends in [[session(1), session(3)], [session(3), session(2)]] {
        assert_eq!(ciphers(ends).map(opens), [false; 2]);
    }
}

proptest! {
    #[test]
    fn mutated_message_is_never_accepted(index in 0..3usize, mutations in mutations()) {
        let mut ends = [session(1), session(2)];
        exchange(&mut ends, index);
        let message = ends[index % 2].sign(BODIES[index]);
        let mutated = mutate(&message, &mutations);
        let is_accepted = matches!(ends[1 - index % 2].verify(&mutated), Ok(Some(_)));
        prop_assert_eq!(is_accepted, mutated.starts_with(&message));
    }

    #[test]
    fn any_body_is_rejected_or_round_trips(
        start in [0..5u8, 0..3u8, 0..3u8, 0..2u8],
        mut body in any::<[u8; BODY_BYTES]>(),
    ) {
        body[..4].copy_from_slice(&start);
        if let Ok(handshake) = Handshake::decode(&body) {
            prop_assert_eq!(handshake.encode(), body);
        }
    }
}
