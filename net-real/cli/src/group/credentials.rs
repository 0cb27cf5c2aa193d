//! The options with which a command proves its access to a group and verifies the members.

use std::path::PathBuf;

use clap::Args;
use smalti::collections::CollectionConfig;
use smalti::groups::{GroupCredentials, GroupKey, WriteKey};
use smalti::tickets::{Jwt, KeySet, Ticket, Token};
use smalti::{GroupId, PeerId, SecretKey, UniqueId};
use smalti_core::internal::{OperationRefused, raw};

use super::selector::GroupKind;
use crate::observer::Observer;
use crate::ticket::read_verifying_keys;
use crate::{Failure, secret};

/// The heading of these options in the help. `next_help_heading` would also apply to the arguments
/// that follow them.
const HEADING: &str = "Credentials";

#[derive(Debug, Args)]
pub(crate) struct CredentialArguments {
    /// Set the group key, or the secret of the collection
    ///
    /// Pass the string that the application passes to `GroupKey::from_secret`, or the key as 64
    /// hexadecimal digits. Omit the option if the application uses `GroupKey::named`. Other users
    /// of this machine can read the command line, so prefer the environment variable or a file.
    #[arg(
        long,
        env = "SMALTI_GROUP_SECRET",
        hide_env_values = true,
        value_name = "SECRET"
    )]
    #[arg(help_heading = HEADING)]
    group_secret: Option<String>,

    /// Read the group secret from a file
    #[arg(long, env = "SMALTI_GROUP_SECRET_FILE", value_name = "FILE")]
    #[arg(value_parser = secret::read_file, conflicts_with = "group_secret")]
    #[arg(help_heading = HEADING)]
    group_secret_file: Option<String>,

    /// Set the collection's name or store id [default: as reported]
    ///
    /// The key of a collection is derived from its name, as is the key of a group that uses
    /// `GroupKey::named`. This option is required only if the nodes report a different name, for
    /// example because the application uses a raw id, and the command searches for the group or
    /// selects it by its id.
    #[arg(long, env = "SMALTI_COLLECTION", value_name = "NAME")]
    #[arg(help_heading = HEADING)]
    collection: Option<String>,

    /// Trust members without verifying their tickets
    ///
    /// Use this option if --ticket-key cannot verify the group's tickets. With this option, a node
    /// that has the group's keys but no ticket can receive the command and any backup that it
    /// contains.
    #[arg(long, env = "SMALTI_NO_TICKET_CHECK", conflicts_with = "ticket_key")]
    #[arg(help_heading = HEADING)]
    no_ticket_check: bool,

    #[command(flatten)]
    tickets: TicketOptions,
}

#[derive(Debug, Args)]
pub(crate) struct WriteKeyArguments {
    /// Set the write key of the group or collection
    ///
    /// Pass the string that the application passes to `WriteKey::from_secret`, or the key as 64
    /// hexadecimal digits.
    #[arg(
        long,
        env = "SMALTI_WRITE_KEY",
        hide_env_values = true,
        value_name = "SECRET"
    )]
    #[arg(help_heading = HEADING)]
    write_key: Option<String>,

    /// Read the write key from a file
    #[arg(long, env = "SMALTI_WRITE_KEY_FILE", value_name = "FILE")]
    #[arg(value_parser = secret::read_file, conflicts_with = "write_key")]
    #[arg(help_heading = HEADING)]
    write_key_file: Option<String>,
}

/// The identity of the command, its tickets, and the validation of other nodes' tickets.
#[derive(Debug, Args)]
pub(crate) struct TicketOptions {
    /// Authenticate with this operator key [default: a new key]
    ///
    /// The key is 64 hexadecimal digits, or any other string, which is hashed to a key.
    ///
    /// Other users of this machine can read the command line, so prefer --operator-key-file.
    #[arg(long, env = "SMALTI_OPERATOR_KEY", hide_env_values = true)]
    #[arg(value_name = "KEY")]
    #[arg(help_heading = HEADING)]
    operator_key: Option<String>,

    /// Read the operator key from a file
    #[arg(
        long,
        env = "SMALTI_OPERATOR_KEY_FILE",
        conflicts_with = "operator_key"
    )]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    #[arg(help_heading = HEADING)]
    operator_key_file: Option<String>,

    /// Present this JWT to the members; may be repeated
    ///
    /// Issue the token for the id of --operator-key.
    #[arg(
        long,
        env = "SMALTI_TICKET",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    #[arg(help_heading = HEADING)]
    ticket: Vec<String>,

    /// Read a JWT from a file; may be repeated
    #[arg(long, env = "SMALTI_TICKET_FILE", value_name = "FILE")]
    #[arg(value_parser = secret::read_file)]
    #[arg(help_heading = HEADING)]
    ticket_file: Vec<String>,

    /// Verify the members' JWTs with these public keys (PEM or JWKS)
    #[arg(long, env = "SMALTI_TICKET_KEY", value_name = "FILE")]
    #[arg(help_heading = HEADING)]
    ticket_key: Option<PathBuf>,

    /// Require this issuer in the members' JWTs
    #[arg(
        long,
        env = "SMALTI_TICKET_ISSUER",
        value_name = "NAME",
        requires = "ticket_key"
    )]
    #[arg(help_heading = HEADING)]
    ticket_issuer: Option<String>,

    /// Require this audience in the members' JWTs
    #[arg(
        long,
        env = "SMALTI_TICKET_AUDIENCE",
        value_name = "NAME",
        requires = "ticket_key"
    )]
    #[arg(help_heading = HEADING)]
    ticket_audience: Option<String>,
}

/// The parsed [`TicketOptions`].
#[derive(Default)]
pub(crate) struct Tickets {
    pub(crate) key: Option<SecretKey>,
    own: Vec<Ticket>,
    pub(crate) validator: Option<Jwt>,
}

impl Tickets {
    pub(crate) fn new(arguments: TicketOptions) -> Result<Self, Failure> {
        let tokens = arguments.ticket.iter().chain(&arguments.ticket_file);
        let tickets = tokens.map(|token| Token::ticket(token));
        let tickets = tickets
            .collect::<Result<_, _>>()
            .map_err(|error| Failure::Impossible(format!("invalid ticket: {error}")))?;
        let mut validator = None;
        if let Some(path) = &arguments.ticket_key {
            let keys = KeySet::new(read_verifying_keys("--ticket-key", path)?);
            let issuers = arguments.ticket_issuer.iter();
            let jwt = issuers.fold(Jwt::with_keys(&keys), Jwt::allow_issuer);
            validator = Some(
                arguments
                    .ticket_audience
                    .iter()
                    .fold(jwt, Jwt::allow_audience),
            );
        }
        let key = arguments.operator_key.or(arguments.operator_key_file);
        Ok(Self {
            key: key.as_deref().map(secret::derive_key),
            own: tickets,
            validator,
        })
    }

    /// Adds the tickets to the observer's node.
    pub(crate) fn present(&self, observer: &Observer) -> Result<(), Failure> {
        for ticket in &self.own {
            let added = observer.network().discovery().add_ticket(ticket.clone());
            let failed = |error| Failure::Impossible(format!("failed to add a ticket: {error}"));
            added.map_err(failed)?;
        }
        Ok(())
    }
}

/// The parsed [`CredentialArguments`].
#[derive(Default)]
pub(crate) struct Credentials {
    secret: Option<GroupKey>,
    write_key: Option<WriteKey>,
    collection: Option<String>,
    pub(crate) tickets: Tickets,
    no_ticket_check: bool,
}

impl Credentials {
    pub(crate) fn new(
        arguments: CredentialArguments,
        write_key: Option<WriteKeyArguments>,
    ) -> Result<Self, Failure> {
        let secret = arguments.group_secret.or(arguments.group_secret_file);
        let write_key = write_key.and_then(|it| it.write_key.or(it.write_key_file));
        Ok(Self {
            secret: secret.as_deref().map(GroupKey::from_secret),
            write_key: write_key.as_deref().map(WriteKey::from_secret),
            collection: arguments.collection,
            tickets: Tickets::new(arguments.tickets)?,
            no_ticket_check: arguments.no_ticket_check,
        })
    }

    /// Returns the operator key.
    pub(crate) fn key(&self) -> Option<SecretKey> {
        self.tickets.key.clone()
    }

    /// Returns whether the user has passed a group secret.
    pub(super) const fn has_secret(&self) -> bool {
        self.secret.is_some()
    }

    /// Returns whether the user has passed a write key.
    pub(crate) const fn has_write_key(&self) -> bool {
        self.write_key.is_some()
    }

    /// Returns whether the user has either enabled or declined the check of the members' tickets.
    pub(crate) const fn covers_tickets(&self) -> bool {
        self.tickets.validator.is_some() || self.no_ticket_check
    }

    /// Returns the id of the group that an application opens with this name and these secrets.
    pub(super) fn group_id(&self, kind: GroupKind, name: &str) -> GroupId {
        let named = || GroupKey::from(UniqueId::from(name));
        let key = match kind {
            GroupKind::Collection(kind) => raw::collection_key(&self.config(), kind, name),
            GroupKind::Log => raw::log_key(&self.config(), name),
            GroupKind::Custom => self.secret.clone().unwrap_or_else(named),
        };
        key.group_id(self.write_key.as_ref().map(WriteKey::verifier).as_ref())
    }

    fn config(&self) -> CollectionConfig {
        let mut config = CollectionConfig::default();
        if let Some(secret) = &self.secret {
            config = config.with_secret(secret.clone());
        }
        if let Some(key) = &self.write_key {
            config = config.with_write_secret(key.clone());
        }
        if let Some(validator) = &self.tickets.validator {
            config = config.require_ticket(validator.clone());
        }
        config
    }

    /// Returns the credentials for `group`, which is a plain group or the collection `name`.
    pub(crate) fn of(&self, group: GroupId, name: &str) -> GroupCredentials {
        let name = self.collection.as_deref().unwrap_or(name);
        let credentials = self.config().credentials(name, group);
        // If the user has passed a secret, never fall back to the key that is derived from the
        // group's name. An impostor can derive that key too.
        let named = Some(GroupKey::from(UniqueId::from(name))).filter(|key| key.name().is_some());
        match self.secret.clone().or(named) {
            Some(key) => credentials.with_key(key),
            None => credentials,
        }
    }
}

/// Describes the failure of a request to `peer`, and names the option that can fix it.
pub(crate) fn explain(peer: PeerId, error: &smalti::Error) -> String {
    let remedy = match error.downcast_ref() {
        Some(OperationRefused::NotAnOperator) => {
            "; pass an operator's key with --operator-key-file"
        }
        Some(OperationRefused::MissingGroupKey) => {
            "; pass the secret of the group or collection with --group-secret-file"
        }
        Some(OperationRefused::MissingWriteKey) => "; pass it with --write-key-file",
        Some(OperationRefused::MissingTicket) => {
            "; pass it with --ticket-file, and the key of its holder with --operator-key-file"
        }
        _ => "",
    };
    format!("peer {}: {error}{remedy}", peer.short())
}
