//! Parses arbitrary bytes as a token, and as a message of the ticket exchange.
//!
//! Parsing must terminate, never panic, and be deterministic. A token is accepted only if the key
//! has signed it.

use smalti::discovery::{PeerAddr, PeerEntry};
use smalti::primitives::WallTime;
use smalti::tickets::{Holder, Jwt, JwtTicketBuilder, SigningKey, TicketValidator, Token};
use smalti::{NetworkId, PeerId, SecretKey};
use smalti_base::wire;
use smalti_discovery::tickets::TicketMessage;

use crate::Seed;

fn key() -> SigningKey {
    SigningKey::ed_dsa(SecretKey::from("key"))
}

fn node() -> PeerId {
    SecretKey::from("node").peer_id()
}

/// Returns a token that the key has signed.
fn valid_token() -> Vec<u8> {
    let builder = JwtTicketBuilder::new(key())
        .issuer("ops")
        .claim("role", "x");
    let ticket = builder.issued_at(WallTime::from_micros(0)).build(&node());
    ticket.data.to_vec()
}

/// Runs the target on one input.
///
/// # Panics
/// Panics if a property is violated.
pub fn run(input: &[u8]) {
    if let Ok(message) = wire::decode::<TicketMessage>(input) {
        let encoded = wire::encode(&message).expect("a decoded message can be encoded");
        assert_eq!(wire::decode(&encoded), Ok(message));
    }
    let entry = PeerEntry::new(NetworkId::from("net"), PeerAddr::new(node(), []));
    let holder = Holder::new(&entry, WallTime::from_micros(1));
    let jwt = Jwt::with_key(key().verifying_key()).allow_non_expiring();
    let is_accepted = jwt.validate(input, &holder).is_ok();
    let Ok(token) = Token::parse(input) else {
        assert!(!is_accepted, "an unparsable token is accepted");
        return;
    };
    assert!(!is_accepted || token.is_signed_by(&key().verifying_key()));
    // The key has signed only one token. Ed25519 signatures and unpadded base64url are canonical,
    // so that token has one encoding, and any other accepted input is a forgery.
    assert!(
        !is_accepted || input.trim_ascii() == valid_token(),
        "a forged token is accepted"
    );
    assert_eq!(Token::parse(input).as_ref(), Ok(&token));
}

/// Returns the initial corpus.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let secret = SigningKey::hs256(&[7; 32]).expect("the secret is long enough");
    let other = JwtTicketBuilder::new(secret.with_id("a"));
    let other = other.audience("x").issued_at(WallTime::from_micros(0));
    let shown = TicketMessage::Response(vec![valid_token().into(), vec![1, 2].into()]);
    let message = |message| wire::encode(&message).expect("a message can be encoded");
    vec![
        ("good".to_owned(), valid_token()),
        ("secret".to_owned(), other.build(&node()).data.to_vec()),
        (
            "ask".to_owned(),
            message(TicketMessage::Request(Jwt::CLASS)),
        ),
        ("show".to_owned(), message(shown)),
    ]
}
