//! Parses arbitrary bytes as a token, as a key file, and as a message of the ticket exchange.
//!
//! Parsing must terminate, never panic, and be deterministic. A token is accepted only if the key
//! has signed it. A key that loads can be exported and loaded again.

use smalti::discovery::{PeerAddr, PeerEntry};
use smalti::primitives::WallTime;
use smalti::tickets::{
    Holder, Jwt, JwtTicketBuilder, SigningKey, TicketValidator, Token, VerifyingKey,
};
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
    load_keys(input);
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

fn load_keys(input: &[u8]) {
    // The messages have no part of the input, so their length does not depend on it.
    let check = |error: smalti::Error| assert!(error.to_string().len() < 256, "{error}");
    let public = VerifyingKey::parse_all(input).map_err(check);
    let mut keys = public.unwrap_or_default();
    if let Ok(key) = SigningKey::from_pem(&String::from_utf8_lossy(input)).map_err(check) {
        let pem = key.to_pem().expect("a loaded key is not an HMAC key");
        let again = SigningKey::from_pem(&pem).expect("an exported key loads");
        let token = Token::parse(&JwtTicketBuilder::new(again).build(&node()).data);
        assert!(token.is_ok_and(|token| token.is_signed_by(&key.verifying_key())));
        keys.push(key.verifying_key());
    }
    for key in keys {
        let pem = key.to_pem().expect("a loaded key is a public key");
        let again = VerifyingKey::from_pem(&pem).expect("an exported key loads");
        assert_eq!(again.to_pem(), Some(pem));
    }
}

/// Returns a file of each format, from the tests of the key loaders.
fn key_files() -> impl Iterator<Item = Seed> {
    let files = include_str!("../../net-real/src/tickets/formats/openssl.json");
    let files: serde_json::Value = serde_json::from_str(files).expect("the file is JSON");
    let names = "certificate_ed25519 certificate_v1_p256 jwks p384 pkcs1 pkcs1_public \
                 pkcs8_ed25519 sec1_p256";
    names.split(' ').map(move |name| {
        let file = &files[name];
        let text = file
            .as_str()
            .map_or_else(|| file.to_string(), str::to_owned);
        (name.to_owned(), text.into_bytes())
    })
}

/// Returns the initial corpus.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let secret = SigningKey::hs256(&[7; 32]).expect("the secret is long enough");
    let other = JwtTicketBuilder::new(secret.with_id("a"));
    let other = other.audience("x").issued_at(WallTime::from_micros(0));
    let shown = TicketMessage::Response(vec![valid_token().into(), vec![1, 2].into()]);
    let message = |message| wire::encode(&message).expect("a message can be encoded");
    let mut seeds = vec![
        ("good".to_owned(), valid_token()),
        ("secret".to_owned(), other.build(&node()).data.to_vec()),
        (
            "ask".to_owned(),
            message(TicketMessage::Request(Jwt::CLASS)),
        ),
        ("show".to_owned(), message(shown)),
    ];
    seeds.extend(key_files());
    seeds
}
