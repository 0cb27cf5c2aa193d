//! Gives damaged secrets to every loader of the library and the CLI, and searches all output.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fmt::{Debug, Display};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use serde_json::json;
use smalti::discovery::BootstrapPeer;
use smalti::env::FromEnv as _;
use smalti::groups::{GroupKey, WriteKey};
use smalti::network::Config;
use smalti::primitives::WallTime;
use smalti::tickets::{JwtTicketBuilder, SigningKey, Token, VerifyingKey};
use smalti::{NetworkBuilder, PeerId, SecretKey};

use crate::command::{LISTEN, Node, Scratch, smalti};
use crate::secrets::GENERATED_ID;

/// The length of the shortest leak. Output may contain ten digits of a generated network id.
const LEAK_LEN_MIN: usize = 11;

/// The maximum length of an error, which is far below that of the longest input.
const ERROR_LEN_MAX: usize = 2_000;

/// A secret that nothing distinguishes from a name, and that only secret settings can protect.
const PASSPHRASE: &str = "correcthorsebattery 73905512846017";

/// The options that take a secret. Each also has a variable, and a form that takes a file.
const SECRET_OPTIONS: [&str; 6] = [
    "network-secret",
    "accepted-secret",
    "operator-key",
    "group-secret",
    "write-key",
    "ticket",
];

struct Secrets {
    pem: String,
    public_pem: String,
    token: String,
    /// The parts of all secrets that must not appear.
    confidential: [String; 4],
}

impl Secrets {
    fn new() -> Self {
        let key = SigningKey::ed_dsa(SecretKey::from("issuer"));
        let pem = key.to_pem().unwrap();
        let public_pem = key.verifying_key().to_pem().unwrap();
        let issuer = JwtTicketBuilder::new(key).issued_at(WallTime::from_micros(0));
        let token = issuer.build(&SecretKey::from("node").peer_id()).data;
        let token = String::from_utf8(token.to_vec()).unwrap();
        // The first 16 bytes of the key are the same for all Ed25519 keys.
        let seed = &pem.lines().nth(1).unwrap()[22..];
        let signature = token.rsplit('.').next().unwrap();
        let confidential = [seed, signature, GENERATED_ID, PASSPHRASE].map(str::to_owned);
        Self {
            pem,
            public_pem,
            token,
            confidential,
        }
    }

    /// Returns the generated secrets, both intact and damaged.
    fn damaged(&self) -> Vec<String> {
        let seed = &self.confidential[0];
        let jwk = json!({ "d": seed, "kty": "OKP", "crv": "Ed25519" }).to_string();
        let mut all = vec![json!({ "keys": seed }).to_string()];
        for label in ["PUBLIC KEY", "CERTIFICATE", "EC PRIVATE KEY", "OTHER"] {
            all.push(self.pem.replace("PRIVATE KEY", label));
        }
        for secret in [GENERATED_ID, &self.pem, &self.token, &jwk] {
            all.extend(damage(secret));
        }
        all
    }

    #[track_caller]
    fn assert_absent(&self, output: &str) {
        // `Debug` prints bytes as decimal numbers.
        let numbers = output.split(|it: char| !it.is_ascii_digit());
        let bytes = Vec::from_iter(numbers.filter_map(|it| it.parse::<u8>().ok()));
        let searched = format!("{output} {}", String::from_utf8_lossy(&bytes));
        for secret in &self.confidential {
            for end in LEAK_LEN_MIN..=secret.len() {
                let part = &secret[end - LEAK_LEN_MIN..end];
                assert!(!searched.contains(part), "{part} is in: {output}");
            }
        }
    }

    #[track_caller]
    fn check_error<T>(&self, result: Result<T, impl Debug + Display>) {
        if let Err(error) = result {
            assert!(error.to_string().len() <= ERROR_LEN_MAX, "{error}");
            self.assert_absent(&format!("{error} {error:?}"));
        }
    }

    /// Checks the error, or the value that holds the secret.
    #[track_caller]
    fn check(&self, result: Result<impl Debug, impl Debug + Display>) {
        self.check_error(result.inspect(|value| self.assert_absent(&format!("{value:?}"))));
    }

    /// Runs `command`, checks its output, and returns its standard error.
    #[track_caller]
    fn run(&self, command: &mut Command) -> String {
        let output = command.output().unwrap();
        let [printed, error] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(matches!(output.status.code(), Some(0..=2)), "{error}");
        self.assert_absent(&format!("{printed} {error}"));
        let is_bounded = error.lines().all(|line| line.len() <= ERROR_LEN_MAX);
        assert!(is_bounded, "{error}");
        error.into_owned()
    }
}

fn damage(secret: &str) -> [String; 10] {
    let (start, end) = secret.split_at(secret.len() * 2 / 3);
    [
        secret.to_owned(),
        start.to_owned(),
        format!("{start}!{end}"),
        format!("\"{secret}\""),
        format!("\u{feff}{secret}\r\n"),
        format!("{secret}\n{secret}"),
        format!("{secret}{}", " x,".repeat(2_000)),
        secret.replace('\n', r"\n"),
        secret.replace('\n', " "),
        secret.replacen("-----\n", "----", 1),
    ]
}

fn variable(option: &str) -> String {
    format!("SMALTI_{}", option.to_uppercase().replace('-', "_"))
}

#[test]
fn no_output_contains_a_secret_or_an_unbounded_input() {
    let scratch = Scratch::new("leaks");
    fs::create_dir(&scratch.0).unwrap();
    let secrets = Secrets::new();

    let log = scratch.0.join("log");
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE);
    let subscriber = subscriber.with_writer(Arc::new(File::create(&log).unwrap()));
    tracing::subscriber::with_default(subscriber.finish(), || {
        load_keys(&secrets);
        load_settings(&secrets, &scratch.0.join("secret"));
    });
    let logged = fs::read_to_string(&log).unwrap();
    assert!(logged.contains("unusable key"), "{logged}");
    secrets.assert_absent(&logged);

    pass_options(&secrets);
    pass_files(&secrets, &scratch.0.join("secret"));
    join_with_wrong_secrets(&secrets, &log);
}

fn load_keys(secrets: &Secrets) {
    for text in secrets.damaged().into_iter().chain(damage(PASSPHRASE)) {
        secrets.check(SigningKey::from_pem(&text));
        secrets.check(SigningKey::hs512(text.as_bytes()));
        secrets.check(VerifyingKey::from_pem(&text));
        secrets.check(VerifyingKey::parse_all(text.clone() + &secrets.public_pem));
        secrets.check(VerifyingKey::parse_all(format!(r#"{{"keys":[{text}]}}"#)));
        secrets.check(Token::parse(text.as_bytes()));
        secrets.check(Token::ticket(&text));
        secrets.check(text.parse::<SecretKey>());
        secrets.check_error(text.parse::<PeerId>());
    }
    // These two accept every text.
    let group = GroupKey::from_secret(GENERATED_ID);
    let write = WriteKey::from_secret(GENERATED_ID);
    let printed = format!("{group} {group:?} {write:?}");
    assert!(!printed.contains('['), "{printed}");
    secrets.assert_absent(&printed);
}

fn load_settings(secrets: &Secrets, file: &Path) {
    let from_variable = |name: &str, value: &str| {
        secrets.check(NetworkBuilder::from_vars([
            ("SMALTI_NETWORK", "x"),
            (name, value),
        ]));
    };
    let from_json = |json: serde_json::Value| serde_json::from_str::<Config>(&json.to_string());
    for text in secrets.damaged().into_iter().chain(damage(PASSPHRASE)) {
        fs::write(file, &text).unwrap();
        from_variable("SMALTI_NETWORK", &text);
        for name in ["network-secret", "accepted-secret", "node-key"].map(variable) {
            from_variable(&name, &text);
            from_variable(&format!("{name}_FILE"), &text);
            from_variable(&format!("{name}_FILE"), file.to_str().unwrap());
        }
        for field in ["network_secret", "accepted_secrets", "node_key"] {
            for value in [json!(text), json!([text]), json!(73_905_512_846_017_u64)] {
                let config = json!({ field: value });
                secrets.check(from_json(json!(config.to_string())));
                secrets.check(from_json(config));
            }
        }
    }
    // A generated secret is also recognized in the wrong setting.
    for text in secrets.damaged() {
        secrets.check_error(text.parse::<BootstrapPeer>());
        for option in ["bootstrap", "tag", "listen", "relay", "bootstrap-wait"] {
            from_variable(&variable(option), &text);
        }
        for field in ["listen", "relay_mode", "bootstrap_wait", "operators", &text] {
            secrets.check_error(from_json(json!({ field: text })));
            secrets.check_error(from_json(json!({ field: [text] })));
        }
    }
}

fn pass_options(secrets: &Secrets) {
    let long = format!("{GENERATED_ID}{}", " x".repeat(2_000));
    let files = SECRET_OPTIONS.map(|it| format!("{it}-file"));
    let options = SECRET_OPTIONS
        .into_iter()
        .chain(files.iter().map(String::as_str));
    // The command lacks its group, so it ends after it has parsed the options.
    let command = || smalti(&["group", "transfer"]);
    for option in options.clone() {
        secrets.run(command().arg(format!("--{option}")).arg(&secrets.pem));
        secrets.run(command().env(variable(option), format!("'{PASSPHRASE}")));
    }
    for option in ["bootstrap", "timeout", "label", "dht", "unknown"] {
        secrets.run(command().arg(format!("--{option}={long}")));
    }
    let unquoted = ["id", "--node-key"]
        .into_iter()
        .chain(PASSPHRASE.split(' '));
    let error = secrets.run(smalti(&[]).args(unquoted));
    assert!(error.contains("unexpected argument"), "{error}");
    let error = secrets.run(&mut smalti(&["id", "--node-kye"]));
    assert!(error.contains("'--node-kye'"), "{error}");
    let error = secrets.run(&mut smalti(&["id", "--node-key-file", PASSPHRASE]));
    assert!(error.contains("--node-key-file"), "{error}");
    secrets.run(&mut smalti(&[GENERATED_ID]));
    secrets.run(&mut smalti(&["ticket", "key", "--algorithm", &long]));
    secrets.run(smalti(&["ticket", "key"]).env("SMALTI_OF", secrets.pem.replace('\n', r"\n")));
    secrets.run(smalti(&["node", "-n", "x", "--name", &long]).args(LISTEN));

    let options = options.chain(["network", "node-key-file", "key", "listen"]);
    let variables = Vec::from_iter(options.map(|it| (variable(it), GENERATED_ID)));
    for help in [
        &["options"][..],
        &["node", "--help"],
        &["ticket", "show", "-h"],
    ] {
        assert_eq!(secrets.run(smalti(help).envs(variables.clone())), "");
    }
}

/// The library has been tried with all kinds of damage, so this tries one of each kind of file.
fn pass_files(secrets: &Secrets, file: &Path) {
    let path = file.to_str().unwrap();
    let utf16 = secrets.pem.encode_utf16().flat_map(u16::to_le_bytes);
    let truncated = secrets.pem.as_bytes()[..80].to_vec();
    let token = format!("{}.\n\n.", secrets.token).into_bytes();
    for contents in [utf16.collect(), truncated, token] {
        fs::write(file, contents).unwrap();
        for arguments in [
            &["id", "--node-key-file", path][..],
            &["ticket", "key", "--of", path],
            &["ticket", "show", &secrets.token, "--key", path],
            &["ticket", "show"],
        ] {
            let error = secrets.run(smalti(arguments).stdin(File::open(file).unwrap()));
            assert!(error.starts_with("error: "), "{arguments:?}: {error}");
        }
    }
}

fn join_with_wrong_secrets(secrets: &Secrets, log: &Path) {
    let mut command = smalti(&["node", "-vvv", "-n", GENERATED_ID]);
    command
        .args(LISTEN)
        .args(["--network-secret", GENERATED_ID]);
    command.args(["--node-key", PASSPHRASE]);
    let node = Node::spawn_with_log(command, File::create(log).unwrap().into());
    let mut command = smalti(&["get", "prices", "-vvv", "-b", &node.line]);
    command.args(LISTEN).args(["--network", &GENERATED_ID[1..]]);
    for option in SECRET_OPTIONS {
        command.env(variable(option), GENERATED_ID);
    }
    let error = secrets.run(command.env("SMALTI_TICKET", &secrets.token));
    assert!(error.contains("cannot join the network"), "{error}");
    drop(node);
    secrets.assert_absent(&fs::read_to_string(log).unwrap());
}
