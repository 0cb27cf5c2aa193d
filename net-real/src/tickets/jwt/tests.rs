use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::{FutureExt, StreamExt};
use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::time::WallTime;
use smalti_core::discovery::{PeerAddr, PeerEntry};
use smalti_core::tickets::Ticket;

use super::*;
use crate::tickets::formats::der;
use crate::tickets::{Algorithm, JwtTicketBuilder, SigningKey};

const HOUR: Duration = Duration::from_secs(3_600);

fn at(seconds: u64) -> WallTime {
    WallTime::from_micros(seconds * 1_000_000)
}

fn node() -> PeerId {
    SecretKey::from("node").peer_id()
}

fn validate(jwt: &Jwt, ticket: &[u8], peer: PeerId, now: WallTime) -> Result<Expiration, String> {
    let entry = PeerEntry::new(NetworkId::from("net"), PeerAddr::new(peer, []));
    let result = jwt.validate(ticket, &Holder::new(&entry, now));
    result.map_err(|error| error.to_string())
}

fn builder(key: &SigningKey) -> JwtTicketBuilder {
    let builder = JwtTicketBuilder::new(key.clone()).issued_at(at(1_000));
    builder.issuer("ops").audience("shop")
}

fn jwt(key: &SigningKey) -> Jwt {
    let jwt = Jwt::with_key(key.verifying_key());
    jwt.allow_issuer("ops").allow_audience("shop")
}

#[test]
fn token_is_valid_only_for_its_holder_until_it_expires() {
    for algorithm in [Algorithm::Hs256, Algorithm::Es256, Algorithm::EdDsa] {
        let key = SigningKey::generate(algorithm);
        let ticket = builder(&key).build(&node());
        assert_eq!(ticket.expires, Expiration::At(at(4_600)));
        let result = validate(&jwt(&key), &ticket.data, node(), at(1_001));
        assert_eq!(result, Ok(Expiration::At(at(4_600))), "{algorithm:?}");
        let tolerant = jwt(&key).with_leeway(Duration::from_secs(30));
        let result = validate(&tolerant, &ticket.data, node(), at(1_001));
        assert_eq!(result, Ok(Expiration::At(at(4_630))));
        let other = SecretKey::from("other").peer_id();
        let stolen = validate(&jwt(&key), &ticket.data, other, at(1_001));
        assert!(stolen.unwrap_err().contains("another node"));
        let another_key = jwt(&SigningKey::generate(algorithm));
        let forged = validate(&another_key, &ticket.data, node(), at(1_001));
        assert!(forged.unwrap_err().contains("from a trusted key"));
    }
}

#[test]
fn each_rule_reports_a_distinct_rejection_reason() {
    let key = SigningKey::generate(Algorithm::EdDsa);
    type Change = fn(JwtTicketBuilder) -> JwtTicketBuilder;
    type Rule = fn(Jwt) -> Jwt;
    let cases: [(Change, Rule, &str); 9] = [
        (|it| it.issuer("x"), |it| it, "the token's issuer is `x`"),
        (
            |it| it,
            |it| it.require_subject("svc"),
            "the token's subject is",
        ),
        (|it| it.never_expires(), |it| it, "never expires"),
        (
            |it| it.expires_in(HOUR * 2),
            |it| it.with_max_lifetime(HOUR),
            "longer than 3600s",
        ),
        (
            |it| it,
            |it| it.require_claim("role", "trader"),
            "lacks the claim `role`",
        ),
        (
            |it| it.claim("role", "x"),
            |it| it.require_claim("role", "trader"),
            "lacks the claim",
        ),
        (|it| it.issued_at(at(0)), |it| it, ""),
        (|it| it.subject("svc"), |it| it.require_subject("svc"), ""),
        (|it| it.never_expires(), |it| it.allow_non_expiring(), ""),
    ];
    for (change, rule, expected) in cases {
        let ticket = change(builder(&key)).build(&node());
        let result = validate(&rule(jwt(&key)), &ticket.data, node(), at(1_001));
        let reason = result.err().unwrap_or_default();
        assert!(
            reason.contains(expected) && reason.is_empty() == expected.is_empty(),
            "{reason}: {expected}"
        );
    }
    let ticket = builder(&key).build(&node());
    let for_others = Jwt::with_key(key.verifying_key());
    let result = validate(&for_others, &ticket.data, node(), at(1_001));
    assert!(result.unwrap_err().contains(r#"the audience ["shop"]"#));
    let elsewhere = for_others.allow_audience("bank");
    assert!(validate(&elsewhere, &ticket.data, node(), at(1_001)).is_err());
}

/// Returns a token with the given header and claims, signed by `sign`.
fn signed_token(header: &str, claims: &str, sign: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let [header, claims] = [header, claims].map(|json| URL_SAFE_NO_PAD.encode(json));
    let signed = format!("{header}.{claims}");
    let signature = URL_SAFE_NO_PAD.encode(sign(signed.as_bytes()));
    format!("{signed}.{signature}").into_bytes()
}

#[test]
fn key_determines_the_signature_algorithm() {
    let key = SigningKey::generate(Algorithm::Es256);
    let jwt = Jwt::with_key(key.verifying_key()).allow_non_expiring();
    let claims = format!(r#"{{"sub":"{}"}}"#, node());
    let check = |token: &[u8]| validate(&jwt, token, node(), at(1));
    let good = signed_token(r#"{"alg":"ES256"}"#, &claims, |it| key.sign(it));
    assert_eq!(check(&good), Ok(Expiration::Never));
    // Unsigned tokens are rejected, however `none` is spelled.
    for none in ["none", "None", ""] {
        let header = format!(r#"{{"alg":"{none}"}}"#);
        assert!(check(&signed_token(&header, &claims, |_| Vec::new())).is_err());
    }
    // The token uses the public key as an HMAC secret.
    let public = key.verifying_key().to_pem().unwrap();
    let secret = SigningKey::hs256(public.as_bytes()).unwrap();
    assert!(check(&signed_token(r#"{"alg":"HS256"}"#, &claims, |it| secret.sign(it))).is_err());
    // The token requires an unsupported extension.
    let critical = signed_token(
        r#"{"alg":"ES256","crit":["b64"],"b64":false}"#,
        &claims,
        |it| key.sign(it),
    );
    assert!(check(&critical).unwrap_err().contains("`crit`"));
    // Even a custom key never accepts the algorithm `none`.
    let careless = Jwt::with_key(VerifyingKey::custom("none", |_, _| true)).allow_non_expiring();
    let unsigned = signed_token(r#"{"alg":"none"}"#, &claims, |_| Vec::new());
    assert!(validate(&careless, &unsigned, node(), at(1)).is_err());
}

#[test]
fn unbound_tokens_are_accepted_only_if_allowed() {
    let key = SigningKey::generate(Algorithm::EdDsa);
    let jwt = || Jwt::with_key(key.verifying_key()).allow_non_expiring();
    let token = signed_token(r#"{"alg":"EdDSA"}"#, r#"{"sub":"svc"}"#, |it| key.sign(it));
    assert!(validate(&jwt(), &token, node(), at(1)).is_err());
    assert!(validate(&jwt().allow_unbound(), &token, node(), at(1)).is_ok());
    // A token that is bound to another node is still rejected.
    let other = SecretKey::from("other").peer_id();
    for claims in [
        r#"{"sub":"svc","cnf":{"kid":"00"}}"#.to_owned(),
        format!(r#"{{"sub":"{other}"}}"#),
        // So is a token that is bound to any other key (RFC 7800, RFC 8705 and RFC 9449).
        r#"{"sub":"svc","cnf":{"jkt":"AAAA"}}"#.to_owned(),
        r#"{"cnf":{"x5t#S256":"AAAA"}}"#.to_owned(),
        r#"{"cnf":{"jwk":{"kty":"OKP"}}}"#.to_owned(),
        r#"{"cnf":{}}"#.to_owned(),
    ] {
        let bound = signed_token(r#"{"alg":"EdDSA"}"#, &claims, |it| key.sign(it));
        assert!(validate(&jwt().allow_unbound(), &bound, node(), at(1)).is_err());
    }
}

#[test]
fn ed25519_is_another_name_only_for_ed25519_keys() {
    let token =
        |key: &SigningKey| signed_token(r#"{"alg":"Ed25519"}"#, r#"{"exp":9}"#, |it| key.sign(it));
    let [ed25519, p256] = [Algorithm::EdDsa, Algorithm::Es256].map(SigningKey::generate);
    assert!(accepts(&ed25519.verifying_key(), &token(&ed25519)));
    assert!(!accepts(&p256.verifying_key(), &token(&p256)));
    let custom = VerifyingKey::custom("EdDSA", |_, _| true);
    assert!(!accepts(&custom, &token(&ed25519)));
}

#[test]
fn claims_members_and_scopes_can_be_required() {
    type Rule = fn(Jwt) -> Jwt;
    // Each rule has claims that it accepts, and claims that it rejects.
    let cases: [(Rule, &[&str], &[&str]); 6] = [
        (
            |it| it.require_claim("iss", "ops"),
            &[r#"{"iss":"ops"}"#],
            &[r#"{"iss":"ops2"}"#],
        ),
        (
            |it| it.require_claim("roles", "a"),
            &[r#"{"roles":"a"}"#],
            &[r#"{"roles":["a"]}"#, r#"{"roles":"a b"}"#],
        ),
        (
            |it| it.require_member(["x.io/roles"], "a"),
            &[r#"{"x.io/roles":["b","a"]}"#, r#"{"x.io/roles":"a"}"#],
            &[
                r#"{"x.io/roles":["ab","A",["a"]]}"#,
                r#"{"x.io/roles":"a b"}"#,
                r#"{"x.io/roles":{"a":false}}"#,
                r#"{"x":{"io/roles":["a"]}}"#,
            ],
        ),
        (
            |it| it.require_member(["realm", "roles"], "a"),
            &[r#"{"realm":{"roles":["a"]}}"#],
            &[r#"{"roles":["a"]}"#, r#"{"realm":"a"}"#, r#"{"realm":[]}"#],
        ),
        (
            |it| it.require_member(["ids"], 1).require_member(["ids"], 2),
            &[r#"{"ids":[2,1]}"#],
            &[r#"{"ids":[1]}"#, r#"{"ids":[2,"1"]}"#],
        ),
        (
            |it| it.require_scope("write"),
            &[
                r#"{"scope":"read write"}"#,
                r#"{"scope":["write"]}"#,
                r#"{"scp":"write"}"#,
                r#"{"scp":["read","write"]}"#,
            ],
            &[
                r#"{"scope":"overwrite write:own"}"#,
                r#"{"scope":["no write"]}"#,
                r#"{"scope":"read","scp":"write"}"#,
            ],
        ),
    ];
    let key = SigningKey::generate(Algorithm::Hs256);
    for (rule, accepted, rejected) in cases {
        let jwt = rule(Jwt::with_key(key.verifying_key()));
        let jwt = jwt.allow_unbound().allow_non_expiring();
        for claims in [accepted, rejected, &["{}"]].concat() {
            let token = signed_token(r#"{"alg":"HS256"}"#, claims, |it| key.sign(it));
            match validate(&jwt, &token, node(), at(1)) {
                Ok(_) => assert!(accepted.contains(&claims), "{claims}"),
                Err(reason) => assert!(
                    !accepted.contains(&claims) && reason.starts_with("the token lacks"),
                    "{claims}: {reason}"
                ),
            }
        }
    }
}

#[test]
fn key_rotation_has_no_downtime() {
    let [old, new] = ["old", "new"].map(|id| {
        let key = SigningKey::generate(Algorithm::EdDsa);
        key.with_id(id)
    });
    let keys = KeySet::from(old.verifying_key());
    let jwt = Jwt::with_keys(&keys).allow_audience("shop");
    let mut changes = jwt.key_changes().unwrap();
    let mut has_changed = || changes.next().now_or_never() == Some(Some(()));
    let [before, after] = [&old, &new].map(|key| builder(key).build(&node()));
    let check = |ticket: &Ticket| validate(&jwt, &ticket.data, node(), at(1_001)).is_ok();
    assert_eq!((check(&before), check(&after)), (true, false));
    assert!(!has_changed());
    keys.add(new.verifying_key());
    assert_eq!((check(&before), check(&after)), (true, true));
    assert!(has_changed());
    keys.replace([new.verifying_key()]);
    assert_eq!((check(&before), check(&after)), (false, true));
    assert!(has_changed());
}

fn hex(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2);
    let byte =
        |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    digits.map(byte).collect()
}

/// Uses the examples in RFC 7515, appendices A.1 and A.3, and RFC 8037, appendix A.4.
#[test]
fn rfc_test_vectors_are_verified() {
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).unwrap();
    let secret = decode(
        "AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow",
    );
    let [x, y] = [
        "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
        "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
    ]
    .map(decode);
    let point = [vec![4], x, y].concat();
    let ed25519 = hex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a");
    let claims = "eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
    let cases = [
        (
            VerifyingKey::hs256(&secret).unwrap(),
            format!(
                "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.{claims}.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"
            ),
        ),
        (
            VerifyingKey::es256(&point).unwrap(),
            format!(
                "eyJhbGciOiJFUzI1NiJ9.{claims}.DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q"
            ),
        ),
    ];
    for (key, token) in cases {
        let jwt = Jwt::with_key(key).allow_issuer("joe").allow_unbound();
        let result = validate(&jwt, token.as_bytes(), node(), at(1));
        assert_eq!(result, Ok(Expiration::At(at(1_300_819_380))));
    }
    let public = PeerId::from_bytes(ed25519.try_into().unwrap());
    let signature = decode(
        "hgyY0il_MGCjP0JzlnLWG1PPOt7-09PGcvMg3AIbQR6dWbhijcNR4ki4iylGjg5BhVsPt9g7sVvpAr_MuM0KAg",
    );
    let key = VerifyingKey::ed_dsa(public);
    assert!(key.has_signed(
        "EdDSA",
        b"eyJhbGciOiJFZERTQSJ9.RXhhbXBsZSBvZiBFZDI1NTE5IHNpZ25pbmc",
        &signature
    ));
}

#[test]
fn openssl_pem_keys_are_parsed() {
    let ed25519 = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n-----END PRIVATE KEY-----";
    let public = "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----";
    let key = SigningKey::from_pem(ed25519).unwrap();
    let jwt = Jwt::with_key(VerifyingKey::from_pem(public).unwrap()).allow_audience("shop");
    let ticket = builder(&key).build(&node());
    assert!(validate(&jwt, &ticket.data, node(), at(1_001)).is_ok());
    for algorithm in [Algorithm::Es256, Algorithm::Es384, Algorithm::EdDsa] {
        let key = SigningKey::generate(algorithm);
        let read = SigningKey::from_pem(&key.to_pem().unwrap()).unwrap();
        let public = VerifyingKey::from_pem(&key.verifying_key().to_pem().unwrap()).unwrap();
        assert!(public.has_signed(algorithm.name(), b"a", &read.sign(b"a")));
    }
    for wrong in [
        "",
        "-----BEGIN PUBLIC KEY-----\nMCow\n-----END PUBLIC KEY-----",
    ] {
        assert!(VerifyingKey::from_pem(wrong).is_err() && SigningKey::from_pem(wrong).is_err());
    }
    assert!(VerifyingKey::hs256(b"short").is_err());
}

/// Returns a key or a token that was generated with PyJWT.
fn vector(name: &str) -> String {
    let vectors: Value = serde_json::from_str(include_str!("vectors.json")).expect("it is JSON");
    vectors[name].as_str().expect("it exists").to_owned()
}

fn accepts(key: &VerifyingKey, token: &[u8]) -> bool {
    let jwt = Jwt::with_key(key.clone()).allow_unbound();
    validate(&jwt, token, node(), at(1)).is_ok()
}

/// Returns the keys of the test vectors, each with the name of the token that it has signed.
fn vector_keys() -> [(&'static str, VerifyingKey); 7] {
    let secret = vector("secret").into_bytes();
    let pem = |name| VerifyingKey::from_pem(&vector(name));
    let [n, e] = ["rsa2048_n", "rsa2048_e"].map(|name| {
        URL_SAFE_NO_PAD
            .decode(vector(name))
            .expect("it is base64url")
    });
    [
        ("HS256", VerifyingKey::hs256(&secret)),
        ("HS384", VerifyingKey::hs384(&secret)),
        ("HS512", VerifyingKey::hs512(&secret)),
        ("ES384", pem("p384")),
        ("RS256", pem("rsa2048")),
        ("RS256", VerifyingKey::rs256(&n, &e)),
        ("RS256_4096", pem("rsa4096")),
    ]
    .map(|(token, key)| (token, key.expect("the key is valid")))
}

#[test]
fn each_key_accepts_only_its_own_token_from_pyjwt() {
    let keys = vector_keys();
    // No key may accept the tokens `RS384` and `PS256`. They are signed with the 2048-bit RSA key,
    // but that key is only for RS256.
    let tokens = keys.iter().map(|(name, _)| *name).chain(["RS384", "PS256"]);
    for name in tokens {
        let token = vector(name);
        let mut forged = Token::parse(token.as_bytes()).unwrap();
        forged.signed.push('A');
        for (own, key) in &keys {
            assert_eq!(accepts(key, token.as_bytes()), *own == name, "{own} {name}");
            assert!(!forged.is_signed_by(key), "{own} {name}");
        }
    }
}

#[test]
fn a_token_cannot_choose_the_algorithm() {
    let claims = r#"{"exp":2000000000}"#;
    let header = |name: &str| format!(r#"{{"alg":"{name}"}}"#);
    // The attacker uses the public key as an HMAC secret.
    for name in ["p384", "rsa2048"] {
        let key = VerifyingKey::from_pem(&vector(name)).unwrap();
        for hmac in [SigningKey::hs256, SigningKey::hs384, SigningKey::hs512] {
            for secret in [vector(name).as_bytes(), key.der.as_ref().unwrap()] {
                let secret = hmac(secret).unwrap();
                for name in [secret.algorithm().name(), "ES384", "RS256"] {
                    let token = signed_token(&header(name), claims, |it| secret.sign(it));
                    assert!(!accepts(&key, &token), "{name}");
                }
            }
        }
    }
    // The signature is valid, but the header names another algorithm.
    use Algorithm::{EdDsa, Es256, Es384, Hs256, Hs384, Hs512};
    let algorithms = [Hs256, Hs384, Hs512, Es256, Es384, EdDsa];
    for algorithm in algorithms {
        let key = SigningKey::generate(algorithm);
        for name in algorithms.map(Algorithm::name).into_iter().chain(["RS256"]) {
            let token = signed_token(&header(name), claims, |it| key.sign(it));
            let is_accepted = accepts(&key.verifying_key(), &token);
            assert_eq!(is_accepted, name == algorithm.name(), "{key:?} {name}");
        }
    }
}

#[test]
fn public_keys_round_trip_and_truncated_keys_are_rejected() {
    for name in ["p384", "rsa2048", "rsa4096"] {
        let key = VerifyingKey::from_pem(&vector(name)).unwrap();
        assert_eq!(key.to_pem(), Some(vector(name)));
        let der = key.der.unwrap();
        assert!((0..der.len()).all(|len| der::public_key(&der[..len]).is_err()));
    }
}

#[test]
fn weak_keys_are_rejected() {
    let error = VerifyingKey::from_pem(&vector("rsa1024")).unwrap_err();
    assert!(error.to_string().contains("has 1024 bits"), "{error}");
    assert!(VerifyingKey::rs256(&[0xff; 256], &[3]).is_ok());
    for exponent in [&[][..], &[1], &[4], &[2, 0, 0, 0, 1]] {
        assert!(VerifyingKey::rs256(&[0xff; 256], exponent).is_err());
    }
    assert!(VerifyingKey::hs384(&[7; 47]).is_err() && VerifyingKey::hs384(&[7; 48]).is_ok());
    assert!(VerifyingKey::hs512(&[7; 63]).is_err() && VerifyingKey::hs512(&[7; 64]).is_ok());
}

#[test]
fn settings_distinguish_keys_and_rules_without_revealing_a_secret() {
    let jwt = |secret| Jwt::with_key(VerifyingKey::hs256(&[secret; 32]).unwrap());
    assert_eq!(jwt(b'a').settings(), jwt(b'a').settings());
    assert!(!jwt(b'a').settings().contains("aaaa"));
    for other in [
        jwt(b'b'),
        jwt(b'a').allow_audience("shop"),
        jwt(b'a').require_scope("write"),
        jwt(b'a').require_member(["roles"], "trader"),
    ] {
        assert_ne!(jwt(b'a').settings(), other.settings());
    }
}
