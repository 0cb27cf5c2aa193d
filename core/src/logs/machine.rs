//! Adapts a log to the `StateMachine` trait of groups.

use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, UniqueId};
use smalti_base::mutant;
use smalti_base::schema::{Schema, decode_as};
use smalti_base::wire::Values;
use smalti_collections::log::{
    Appended, Claimed, LogControl, LogRefusal, LogState, ProducerSequence,
};

use crate::collections::LOG_KIND;
use crate::groups::{
    ApplyContext, ConsensusConfig, LeadershipPreference, Serialized, StateMachine,
};

/// A command of a log. The group's command schemas let the type `T` change between versions.
#[derive(Serialize, Deserialize)]
pub(super) enum LogCommand<T> {
    Append(T),
    AppendOnce(ProducerSequence, T),
    Control(String, LogControl),
    /// An append by another version of the application. This variant is never encoded.
    #[serde(skip)]
    Foreign(Box<ForeignAppend>),
}

/// A message in its original encoding.
///
/// Safety: encoding the message again as the local type would erase the fields that this version
/// does not know, and consumers of this member would receive a different message.
pub(super) struct ForeignAppend {
    id: Option<ProducerSequence>,
    message: Vec<u8>,
    command_schema: Arc<Schema>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum LogReply {
    Appended(Appended),
    Claimed(Vec<Claimed>),
    /// The consumer group has skipped this many messages instead of delivering any.
    Missed(u64),
}

/// A function that reads the state.
pub(super) type LogQuery = Box<dyn FnOnce(&LogState) + Send>;

pub(super) struct LogMachine<T> {
    state: LogState,
    config: ConsensusConfig,
    preference: LeadershipPreference,
    /// The digest of the last foreign command schema, and the schema of its messages.
    foreign: Option<(Digest, Schema)>,
    message: PhantomData<fn(T) -> T>,
}

impl<T: Serialize + DeserializeOwned + 'static> LogMachine<T> {
    pub(super) fn new(config: ConsensusConfig, preference: LeadershipPreference) -> Self {
        Self {
            state: LogState::default(),
            config,
            preference,
            foreign: None,
            message: PhantomData,
        }
    }

    fn append_foreign(
        &mut self,
        append: ForeignAppend,
        context: ApplyContext,
    ) -> Result<Appended, LogRefusal> {
        let digest = append.command_schema.digest();
        self.foreign.take_if(|(cached, _)| *cached != digest);
        let (_, schema) = self.foreign.get_or_insert_with(|| {
            let schema = append.command_schema.of_variant("Append");
            (
                digest,
                schema.expect("all versions of a log have this command"),
            )
        });
        let emit = || {
            let emitted = if mutant!(self.config, MessageEncodedAgain)
                && let Ok(message) = decode_as::<T>(&append.message, schema)
            {
                context.emit(&message)
            } else {
                context.emit_encoded(schema, &append.message)
            };
            emitted.map_err(|_| LogRefusal::TooLarge)
        };
        match append.id {
            Some(id) => self.state.append_once(&self.config, id, &emit),
            None => emit().map(Appended::New),
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> StateMachine for LogMachine<T> {
    type Command = LogCommand<T>;
    type Output = Result<LogReply, LogRefusal>;
    type Query = LogQuery;
    type QueryResult = ();
    type Snapshot = Serialized<LogState>;

    fn signature(&self) -> UniqueId {
        UniqueId::from(LOG_KIND)
    }

    fn foreign_command(encoded: &[u8], schema: &Arc<Schema>) -> Option<LogCommand<T>> {
        // The message is the last field, and `()` consumes no bytes.
        let mut values = Values::new(encoded);
        let id = match values.next().ok()? {
            LogCommand::Append(()) => None,
            LogCommand::AppendOnce(id, ()) => Some(id),
            LogCommand::Control(..) | LogCommand::Foreign(_) => return None,
        };
        Some(LogCommand::Foreign(Box::new(ForeignAppend {
            id,
            message: values.rest().to_vec(),
            command_schema: schema.clone(),
        })))
    }

    fn apply(&mut self, command: LogCommand<T>, context: ApplyContext) -> Self::Output {
        let emit = |message: &T| context.emit(message).map_err(|_| LogRefusal::TooLarge);
        Ok(match command {
            LogCommand::Append(message) => LogReply::Appended(Appended::New(emit(&message)?)),
            LogCommand::AppendOnce(id, message) => {
                LogReply::Appended((self.state).append_once(&self.config, id, &|| emit(&message))?)
            }
            LogCommand::Foreign(append) => {
                LogReply::Appended(self.append_foreign(*append, context)?)
            }
            LogCommand::Control(name, control) => {
                let is_claim = matches!(control, LogControl::Claim(..));
                match is_claim.then(|| self.state.skip_missing(&name, context)) {
                    Some(missed @ 1..) => LogReply::Missed(missed),
                    _ => LogReply::Claimed(self.state.control(
                        &self.config,
                        (name, control),
                        context,
                    )?),
                }
            }
        })
    }

    fn on_timer(&mut self, id: u64, context: ApplyContext) {
        self.state.on_timer(id, context);
    }

    fn query(&self, read: LogQuery) {
        read(&self.state);
    }

    fn snapshot(&self) -> Serialized<LogState> {
        Serialized(self.state.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<LogState>) {
        self.state = state;
    }

    fn restore_backup(&mut self, Serialized(backup): Serialized<LogState>) {
        self.state.restore_backup(backup);
    }

    fn leadership_preference(&self) -> LeadershipPreference {
        self.preference
    }
}
