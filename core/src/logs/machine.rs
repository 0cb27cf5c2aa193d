//! Adapts a log to the `StateMachine` trait of groups.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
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
    message: PhantomData<fn(T) -> T>,
}

impl<T> LogMachine<T> {
    pub(super) fn new(config: ConsensusConfig, preference: LeadershipPreference) -> Self {
        Self {
            state: LogState::default(),
            config,
            preference,
            message: PhantomData,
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

    fn apply(&mut self, command: LogCommand<T>, context: ApplyContext) -> Self::Output {
        let emit = |message: &T| context.emit(message).map_err(|_| LogRefusal::TooLarge);
        Ok(match command {
            LogCommand::Append(message) => LogReply::Appended(Appended::New(emit(&message)?)),
            LogCommand::AppendOnce(id, message) => {
                LogReply::Appended((self.state).append_once(&self.config, id, &|| emit(&message))?)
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
