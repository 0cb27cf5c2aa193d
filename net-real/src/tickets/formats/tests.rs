use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::*;
use crate::tickets::SigningKey;

fn fixture(name: &str) -> Value {
    let all: Value = serde_json::from_str(include_str!("openssl.json")).expect("it is JSON");
    all[name].clone()
}

/// Returns the concatenation of the files that OpenSSL has written.
fn file(names: &str) -> String {
    let one = |name| fixture(name).as_str().expect("it exists").to_owned();
    names.split(' ').map(one).collect()
}

/// Returns the keys of `text` as `openssl pkey -pubout` writes them.
fn loaded(text: &str) -> Result<String, Error> {
    let keys = VerifyingKey::parse_all(text)?;
    Ok(keys.iter().filter_map(VerifyingKey::to_pem).collect())
}

/// Returns `text` as editors, shells and other formats store it.
fn variants(text: &str) -> [String; 9] {
    [
        text.to_owned(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
        text.replace('\n', "\r"),
        text.replace('\n', r"\n"),
        text.replace('\n', r"\r\n").replace('/', r"\/"),
        text.replace('\n', r"\\n"),
        text.replace('\n', " "),
        text.replace('\n', ""),
        format!("\n\t{}", text.replace('\n', " \n\t")),
    ]
}

#[test]
fn private_keys_load_in_every_format() {
    for (private, public) in [
        ("pkcs8_ed25519", "ed25519"),
        ("pkcs8_p256", "p256"),
        ("pkcs8_rsa", "rsa"),
        ("sec1_p256", "p256"),
        ("sec1_p384", "p384"),
        ("pkcs1", "rsa"),
        ("certificate_ed25519 pkcs8_ed25519", "ed25519"),
    ] {
        let text = file(private);
        let key = SigningKey::from_pem(&text).unwrap();
        let verifier = VerifyingKey::from_pem(&file(public)).unwrap();
        assert!(verifier.has_signed(key.algorithm().name(), b"a", &key.sign(b"a")));
        let others = [key.to_pem().unwrap(), format!("{text:?}")];
        for text in variants(&text).into_iter().chain(others) {
            let key = SigningKey::from_pem(&text).unwrap();
            assert_eq!(key.verifying_key().to_pem(), Some(file(public)), "{text}");
        }
    }
}

#[test]
fn an_ed25519_key_may_include_its_public_key() {
    let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    let key = SigningKey::from_pem(&pem::encode("PRIVATE KEY", pkcs8.as_ref())).unwrap();
    let expected = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap();
    assert_eq!(key.sign(b"a"), expected.sign(b"a").as_ref());
}

#[test]
fn a_damaged_rsa_key_is_rejected_before_it_signs() {
    let key = PrivateKeyDer::from_pem_slice(file("pkcs1").as_bytes()).unwrap();
    let mut der = key.secret_der().to_vec();
    // The last three numbers have about 128 bytes each. This byte is in the second one.
    let position = der.len() - 200;
    der[position] ^= 1;
    let error = SigningKey::from_pem(&pem::encode("RSA PRIVATE KEY", &der)).unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[test]
fn a_file_yields_all_usable_public_keys() {
    for (names, expected) in [
        ("ed25519 p256 p384 rsa", "ed25519 p256 p384 rsa"),
        ("pkcs1_public", "rsa"),
        ("certificate_ed25519", "ed25519"),
        ("certificate_v1_p256", "p256"),
        ("certificate_ca certificate_ed25519", "p384 ed25519"),
        ("certificate_v1_p256 certificate_ca", "p256"),
        ("certificate_ca certificate_v1_p256", "p256"),
        ("ed25519 certificate_ed25519", "ed25519"),
        ("p521 compressed rsa", "rsa"),
        ("sec1_p256 encrypted_pkcs8 ed25519", "ed25519"),
    ] {
        for text in variants(&file(names)) {
            assert_eq!(loaded(&text), Ok(file(expected)), "{text}");
        }
    }
    for text in variants(&format!("{:#}", fixture("jwks"))) {
        assert_eq!(loaded(&text), Ok(file("rsa p256 p384 ed25519")), "{text}");
    }
}

#[test]
fn authorities_and_encryption_keys_are_not_trusted() {
    for names in [
        "certificate_leaf_p256 certificate_intermediate",
        // The chain lacks its intermediate certificate.
        "certificate_leaf_p256 certificate_ca",
        // The subject has the name of its authority.
        "certificate_ca certificate_namesake_p256",
        "p256 certificate_ca",
    ] {
        assert_eq!(loaded(&file(names)), Ok(file("p256")), "{names}");
    }
    assert_eq!(loaded(&file("certificate_encryption rsa")), Ok(file("rsa")));
    for names in [
        "certificate_intermediate",
        "certificate_encryption",
        "certificate_encryption certificate_ca",
    ] {
        let error = loaded(&file(names)).unwrap_err().to_string();
        assert!(error.contains("key usage"), "{names}: {error}");
    }
}

#[test]
fn a_key_in_a_comment_is_not_trusted() {
    for mark in ["# ", ";", "// "] {
        for separator in [format!("\n{mark}").as_str(), r"\n", "\n"] {
            let revoked = file("p256").replace('\n', separator);
            let text = format!("{mark}{revoked}\n{}", file("ed25519"));
            assert_eq!(loaded(&text), Ok(file("ed25519")), "{text}");
        }
    }
}

#[test]
fn a_key_set_retains_ids_and_omits_unusable_keys() {
    let keys = &fixture("jwks")["keys"];
    let key = VerifyingKey::from_pem(&keys[1].to_string()).unwrap();
    assert!(key.matches_id(Some("p256")) && !key.matches_id(Some("rsa")));
    for (member, value, reason) in [
        ("use", json!("enc"), "intended for signatures"),
        ("use", json!("x509-svid"), "intended for signatures"),
        ("key_ops", json!(["encrypt"]), "intended for signatures"),
        ("key_ops", json!("encrypt"), "intended for signatures"),
        ("alg", json!("PS256"), "`alg` must be"),
        ("alg", json!("HS256"), "`alg` must be"),
        ("kty", json!("oct"), "`kty` and `crv`"),
        ("d", json!("AQAB"), "private key"),
        ("n", json!("AQAB"), "17 bits"),
        ("e", json!("?"), "`e` is missing or is not base64url"),
        ("kid", json!(7), "`kid` is not a string"),
    ] {
        let mut unusable = keys[0].clone();
        unusable[member] = value;
        let error = loaded(&unusable.to_string()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        let set = json!({ "keys": [unusable, null, keys[3]] });
        assert_eq!(loaded(&set.to_string()), Ok(file("ed25519")));
    }
}

#[test]
fn numbers_of_a_key_set_may_deviate_from_the_standard() {
    let mut rsa = fixture("jwks")["keys"][0].clone();
    let modulus = URL_SAFE_NO_PAD.decode(rsa["n"].as_str().unwrap()).unwrap();
    let standard = base64::engine::general_purpose::STANDARD;
    rsa["n"] = standard.encode([&[0], &modulus[..]].concat()).into();
    assert_eq!(loaded(&rsa.to_string()), Ok(file("rsa")));

    let short = URL_SAFE_NO_PAD.encode([7; 31]);
    let key = json!({ "kty": "EC", "crv": "P-256", "x": short, "y": short });
    let point = [&[4, 0][..], &[7; 31], &[0], &[7; 31]].concat();
    let expected = VerifyingKey::es256(&point).unwrap().to_pem();
    assert_eq!(loaded(&key.to_string()).ok(), expected);
}

#[test]
fn each_refusal_names_its_cause() {
    let p256 = file("p256");
    let utf16: Vec<u8> = p256.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let public = |file: &[u8]| VerifyingKey::parse_all(file).unwrap_err();
    let private = |names| SigningKey::from_pem(&file(names)).unwrap_err();
    let several = VerifyingKey::from_pem(&file("p256 rsa")).unwrap_err();
    for (error, cause) in [
        (public(&utf16), "UTF-16"),
        (public(&[&[0xff, 0xfe], &utf16[..]].concat()), "UTF-16"),
        (public(b""), "BEGIN PUBLIC KEY"),
        (public(b"ssh-ed25519 AAAA"), "BEGIN PUBLIC KEY"),
        (public(&p256.as_bytes()[..80]), "END line"),
        (public(p256.replacen('M', "?", 1).as_bytes()), "base64"),
        (public(p256.replacen('M', "A", 1).as_bytes()), "damaged"),
        (public(file("p521").as_bytes()), "expected a P-256"),
        (public(file("compressed").as_bytes()), "uncompressed"),
        (public(file("pkcs1").as_bytes()), "is a private key"),
        (
            public(file("encrypted_sec1").as_bytes()),
            "is a private key",
        ),
        (public(br#"{"keys":["#), "not valid JSON"),
        (public(br#"{"keys":[]}"#), "no key"),
        (public(br#"{"issuer":"ops"}"#), "jwks_uri"),
        (several, "2 keys"),
        (private("p256"), "BEGIN PRIVATE KEY"),
        (private("encrypted_pkcs8"), "is encrypted"),
        (private("encrypted_sec1"), "is encrypted"),
        (private("sec1_p521"), "unsupported"),
        (private("pkcs1 sec1_p256"), "2 private keys"),
    ] {
        assert!(error.to_string().contains(cause), "{error} lacks {cause}");
    }
}
