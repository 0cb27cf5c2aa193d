//! `smalti ticket`, which generates signing keys, issues tokens and shows their claims.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use smalti::PeerId;
use smalti::tickets::{Algorithm, JwtTicketBuilder, SigningKey, Token, VerifyingKey};
use smalti_base::text::{escape, quote};

use crate::args::LoggingFlags;
use crate::{Failure, print};

/// The maximum size of a key file, or of a token on standard input, in bytes. A path such as
/// `/dev/urandom` has no end.
const INPUT_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct TicketArguments {
    #[command(flatten)]
    pub(crate) logging: LoggingFlags,

    #[command(subcommand)]
    command: TicketCommand,
}

#[derive(Debug, Subcommand)]
enum TicketCommand {
    /// Generate a signing key, or print its public key
    ///
    /// The private key signs tokens, so store it in a file that other users cannot read.
    ///
    /// Example: (umask 077; smalti ticket key > issuer.pem)
    Key {
        /// Set the signature algorithm
        #[arg(long, env = "SMALTI_ALGORITHM", default_value = "ed-dsa")]
        algorithm: KeyKind,

        /// Print the public key of this private key
        #[arg(long, env = "SMALTI_OF", value_name = "FILE")]
        of: Option<PathBuf>,
    },
    /// Issue a token that only one node can use
    ///
    /// Example: smalti ticket issue --key issuer.pem --node "$ID" --audience shop
    Issue(Box<IssueArguments>),
    /// Print the claims of a token and verify its signature
    ///
    /// Example: smalti ticket show --key issuer.pub < token
    Show {
        /// The token [default: standard input]
        #[arg(value_name = "TOKEN")]
        token: Option<String>,

        /// Verify the signature with these public keys (PEM or JWKS)
        #[arg(long, env = "SMALTI_KEY", value_name = "FILE")]
        key: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyKind {
    EdDsa,
    Es256,
}

#[derive(Debug, Args)]
struct IssueArguments {
    /// Sign with this private key
    #[arg(long, env = "SMALTI_KEY", value_name = "FILE")]
    key: PathBuf,

    /// Bind the token to the node with this id
    #[arg(long, env = "SMALTI_NODE", value_name = "PEER")]
    node: PeerId,

    /// Set the key id (kid), for validators that have several keys
    #[arg(long, env = "SMALTI_KEY_ID", value_name = "NAME")]
    key_id: Option<String>,

    /// Set the issuer (iss)
    #[arg(long, env = "SMALTI_ISSUER", value_name = "NAME")]
    issuer: Option<String>,

    /// Set the subject (sub) [default: the node]
    #[arg(long, env = "SMALTI_SUBJECT", value_name = "NAME")]
    subject: Option<String>,

    /// Set the audience (aud); repeat the option, or separate names with commas
    #[arg(
        long,
        env = "SMALTI_AUDIENCE",
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = smalti::env::list_item
    )]
    audience: Vec<String>,

    /// Set the lifetime: a number with s, m, h or d
    #[arg(long, env = "SMALTI_EXPIRES_IN", value_name = "TIME", default_value = "1h", value_parser = parse_time)]
    expires_in: Duration,
}

pub(crate) fn parse_time(text: &str) -> Result<Duration, String> {
    let wrong = || "expected a positive integer followed by s, m, h or d, such as 12h".to_owned();
    let (number, unit) = text
        .split_at_checked(text.len().saturating_sub(1))
        .ok_or_else(wrong)?;
    let seconds = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3_600,
        "d" => 86_400,
        _ => return Err(wrong()),
    };
    let number = number.parse().ok().filter(|number| *number > 0);
    let time = number.and_then(|number: u64| number.checked_mul(seconds));
    time.map(Duration::from_secs).ok_or_else(wrong)
}

/// Runs a ticket command. Returns `false` if a token has expired or fails the requested signature
/// check.
pub(crate) fn run(arguments: TicketArguments) -> Result<bool, Failure> {
    match arguments.command {
        TicketCommand::Key { algorithm, of } => {
            let text = match of {
                Some(path) => read_signing_key("--of", &path)?.verifying_key().to_pem(),
                None => SigningKey::generate(algorithm.into()).to_pem(),
            };
            print(&text.unwrap_or_default())?;
            Ok(true)
        }
        TicketCommand::Issue(arguments) => {
            issue(*arguments)?;
            Ok(true)
        }
        TicketCommand::Show { token, key } => show(token, key.as_deref()),
    }
}

impl From<KeyKind> for Algorithm {
    fn from(kind: KeyKind) -> Self {
        match kind {
            KeyKind::EdDsa => Self::EdDsa,
            KeyKind::Es256 => Self::Es256,
        }
    }
}

fn issue(arguments: IssueArguments) -> Result<(), Failure> {
    let mut key = read_signing_key("--key", &arguments.key)?;
    if let Some(id) = arguments.key_id {
        key = key.with_id(id);
    }
    let mut builder = JwtTicketBuilder::new(key).expires_in(arguments.expires_in);
    if let Some(issuer) = arguments.issuer {
        builder = builder.issuer(issuer);
    }
    if let Some(subject) = arguments.subject {
        builder = builder.subject(subject);
    }
    for audience in arguments.audience {
        builder = builder.audience(audience);
    }
    let ticket = builder.build(&arguments.node);
    print(&format!("{}\n", String::from_utf8_lossy(&ticket.data)))
}

fn show(token: Option<String>, key: Option<&Path>) -> Result<bool, Failure> {
    let text = match token {
        Some(token) => token,
        None => read_text(io::stdin())
            .map_err(|error| Failure::Impossible(format!("failed to read the token: {error}")))?,
    };
    let text = text.trim_start_matches('\u{feff}');
    let impossible = |error: smalti::tickets::InvalidTicket| Failure::Impossible(error.to_string());
    let token = Token::parse(text.as_bytes()).map_err(impossible)?;
    print(&describe(&token))?;
    let has_expired = token.has_expired();
    if has_expired {
        print("the token has expired\n")?;
    }
    let Some(path) = key else {
        return Ok(!has_expired);
    };
    let keys = read_verifying_keys("--key", path)?;
    let is_signed = keys.iter().any(|key| token.is_signed_by(key));
    print(if is_signed {
        "signature is valid\n"
    } else {
        "signature is invalid for this key\n"
    })?;
    Ok(is_signed && !has_expired)
}

/// Returns the claims and the signer of an unverified token as printable lines.
fn describe(token: &Token) -> String {
    let claims = serde_json::to_string_pretty(token.claims());
    let claims = claims.unwrap_or_else(|error| error.to_string());
    let named = token
        .key_id()
        .map_or(String::new(), |id| format!(", key `{id}`"));
    let signer = format!("signed by {}{named}", token.algorithm());
    let lines = claims.lines().chain([signer.as_str()]);
    lines.map(|line| escape(line) + "\n").collect()
}

fn read_signing_key(option: &str, path: &Path) -> Result<SigningKey, Failure> {
    read_key(option, path, SigningKey::from_pem)
}

/// Loads all public keys of the file at `path`, which is the value of `option`.
pub(crate) fn read_verifying_keys(option: &str, path: &Path) -> Result<Vec<VerifyingKey>, Failure> {
    read_key(option, path, |text| VerifyingKey::parse_all(text))
}

fn read_key<K>(
    option: &str,
    path: &Path,
    parse: fn(&str) -> Result<K, smalti::Error>,
) -> Result<K, Failure> {
    // The value may be the key itself instead of a path, unless such a file exists.
    let file = File::open(path).map_err(|error| {
        Failure::Impossible(format!("failed to open the file of {option}: {error}"))
    })?;
    let unusable = |error: &dyn std::error::Error| {
        let path = quote(&path.to_string_lossy());
        Failure::Impossible(format!("failed to load {option} {path}: {error}"))
    };
    let text = read_text(file).map_err(|error| unusable(&error))?;
    parse(&text).map_err(|error| unusable(&error))
}

fn read_text(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input
        .take(INPUT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > INPUT_BYTES_MAX {
        let reason = format!("the input exceeds the maximum of {INPUT_BYTES_MAX} bytes");
        return Err(io::Error::other(reason));
    }
    let text = String::from_utf8(bytes)
        .ok()
        .filter(|it| !it.contains('\0'));
    text.ok_or_else(|| io::Error::other("expected UTF-8 text, but found UTF-16 or binary data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contents_of_a_token_are_escaped() {
        let token =
            Token::parse(b"eyJhbGciOiJ4XHUwMDFiIiwia2lkIjoia1xuIn0.eyJhIjoiXHUwMDliIn0.").unwrap();
        assert_eq!(
            describe(&token).lines().collect::<Vec<_>>(),
            [
                "{",
                r#"  "a": "\u{9b}""#,
                "}",
                r"signed by x\u{1b}, key `k\n`"
            ]
        );
    }

    #[test]
    fn times_have_a_unit() {
        assert_eq!(parse_time("90m"), Ok(Duration::from_secs(5_400)));
        for wrong in ["", "h", "0h", "12", "1w", "-1h", "99999999999999999999d"] {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }
}
