//! Arbitrary bytes as a token, and as the answer of a node that is asked for its tickets.
//!
//! Reading ends and never panics, no token is taken that the key has not signed, and what is read of one says the same when it is read again.

use smalti::discovery::{PeerAddr, PeerEntry};
use smalti::primitives::WallTime;
use smalti::tickets::{Holder, Jwt, JwtTicketBuilder, SigningKey, TicketValidator, Token};
use smalti::{NetworkId, PeerId, SecretKey};
use smalti_base::wire;
use smalti_discovery::tickets::Message;

use crate::Seed;

fn key() -> SigningKey {
    SigningKey::ed_dsa(SecretKey::from("key"))
}

fn node() -> PeerId {
    SecretKey::from("node").peer_id()
}

/// A token that the key has signed.
fn good() -> Vec<u8> {
    let builder = JwtTicketBuilder::new(key())
        .issuer("ops")
        .claim("role", "x");
    let ticket = builder.issued_at(WallTime::from_micros(0)).build(&node());
    ticket.data.to_vec()
}

/// The body of the target.
///
/// # Panics
/// Where a property does not hold.
pub fn run(input: &[u8]) {
    if let Ok(message) = wire::decode::<Message>(input) {
        let encoded = wire::encode(&message).expect("what was read can be written");
        assert_eq!(wire::decode(&encoded), Ok(message));
    }
    let entry = PeerEntry::new(NetworkId::from("net"), PeerAddr::new(node(), []));
    let holder = Holder::new(&entry, WallTime::from_micros(1));
    let jwt = Jwt::with_key(key().verifying_key()).allow_non_expiring();
    let is_taken = jwt.validate(input, &holder).is_ok();
    let Ok(token) = Token::parse(input) else {
        assert!(!is_taken, "what cannot be read is taken");
        return;
    };
    assert!(!is_taken || token.is_signed_by(&key().verifying_key()));
    // Ed25519 signatures and base64url without padding have one form: a token that differs in anything is another one.
    assert!(
        !is_taken || input.trim_ascii() == good(),
        "a forged token is taken"
    );
    assert_eq!(Token::parse(input).as_ref(), Ok(&token));
}

/// The inputs that the corpus starts from.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let secret = SigningKey::hs256(&[7; 32]).expect("it is long enough");
    let other = JwtTicketBuilder::new(secret.with_id("a"));
    let other = other.audience("x").issued_at(WallTime::from_micros(0));
    let shown = Message::Show(vec![good().into(), vec![1, 2].into()]);
    let message = |message| wire::encode(&message).expect("a message can be encoded");
    vec![
        ("good".to_owned(), good()),
        ("secret".to_owned(), other.build(&node()).data.to_vec()),
        ("ask".to_owned(), message(Message::Ask(Jwt::CLASS))),
        ("show".to_owned(), message(shown)),
    ]
}
