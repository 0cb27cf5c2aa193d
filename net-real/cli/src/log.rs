//! `smalti log`, whose commands either print data or change a log like `smalti group`.

use std::ops::Range;

use clap::{Args, Subcommand};

use crate::args::{ObserverArguments, OperatorArguments};
use crate::data::log::{LogArguments, MessageSelection};
use crate::group::{Action, ConsumerGroupAction, RetentionChange, parse_offsets};
use crate::{Failure, data, group};

#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Print the messages of a log as JSON lines
    ///
    /// The command does not join the log, and has no effect on its consumer groups. LOG can also be
    /// a group with a custom state machine, whose events are printed.
    ///
    /// Example: smalti log read orders --last 10 --follow
    Read {
        #[command(flatten)]
        arguments: LogArguments,

        #[command(flatten)]
        selection: MessageSelection,
    },
    /// Show or change the retention limits of a log
    ///
    /// Without a limit, the command prints the current limits. Limits that are not given keep their
    /// values. The command also works if the disks are full.
    ///
    /// Example: smalti log retention log:orders --max-bytes 10GiB --max-age 7d
    Retention {
        #[command(flatten)]
        arguments: OperatorArguments,

        #[command(flatten)]
        change: RetentionChange,
    },
    /// Print the dead letters of a log as JSON lines
    ///
    /// Example: smalti log dead-letters orders
    DeadLetters {
        #[command(flatten)]
        arguments: LogArguments,

        /// Print only the dead letters of this consumer group
        consumer_group: Option<String>,
    },
    /// Deliver dead letters to the workers again
    ///
    /// Each message starts again with its first attempt.
    ///
    /// Example: smalti log requeue log:orders billing all
    Requeue(DeadLetterSelection),
    /// Delete dead letters
    ///
    /// Example: smalti log drop log:orders billing 17
    Drop(DeadLetterSelection),
    /// Turn a pending message into a dead letter
    ///
    /// `smalti inspect` shows the offset of a message that keeps failing. If a worker holds the
    /// message, it becomes a dead letter when that delivery ends without an acknowledgement.
    ///
    /// Example: smalti log reject log:orders billing 17
    Reject {
        #[command(flatten)]
        of: ConsumerGroupSelection,

        /// The offset of the message
        offset: u64,
    },
    /// Move a consumer group to an offset
    ///
    /// The consumer group forgets its progress, and delivers all messages from the offset on. Its
    /// workers stay joined, and its dead letters remain.
    ///
    /// Example: smalti log move log:orders billing 290
    Move {
        #[command(flatten)]
        of: ConsumerGroupSelection,

        /// The offset of the next message to deliver
        offset: u64,
    },
    /// Print the key for which the most messages wait
    ///
    /// The command prints nothing if no message waits for its key in the consumer group.
    ///
    /// Example: smalti log blocking-key orders billing
    BlockingKey {
        #[command(flatten)]
        arguments: LogArguments,

        /// The name of the consumer group
        consumer_group: String,
    },
    /// Delete the messages that wait for a key
    ///
    /// The consumer group skips the messages that wait behind the current message of the key. The
    /// log and other consumer groups are not affected.
    ///
    /// Example: smalti log discard log:orders billing 'customer 17'
    Discard {
        #[command(flatten)]
        of: ConsumerGroupSelection,

        /// The key, as `smalti log blocking-key` and `smalti log dead-letters` print it
        key: String,
    },
    /// Remove the limit on the deliveries of a consumer group
    ///
    /// Failed attempts are unlimited again, and only ten lost deliveries make a dead letter. A
    /// worker that joins with `with_max_deliveries` sets the limit again.
    ///
    /// Example: smalti log unset-max-deliveries log:orders billing
    UnsetMaxDeliveries(ConsumerGroupSelection),
    /// Delete a consumer group with its dead letters
    ///
    /// Example: smalti log delete-consumer-group log:orders billing
    DeleteConsumerGroup(ConsumerGroupSelection),
}

#[derive(Debug, Args)]
pub(crate) struct ConsumerGroupSelection {
    #[command(flatten)]
    arguments: OperatorArguments,

    /// The name of the consumer group
    consumer_group: String,
}

impl ConsumerGroupSelection {
    fn with(self, action: ConsumerGroupAction) -> (OperatorArguments, Action) {
        (
            self.arguments,
            Action::ConsumerGroup(self.consumer_group, action),
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct DeadLetterSelection {
    #[command(flatten)]
    of: ConsumerGroupSelection,

    /// `all`, an offset, or a range such as 17..20, which excludes its end
    #[arg(value_parser = parse_offsets)]
    offsets: Range<u64>,
}

impl LogCommand {
    pub(crate) const fn observer(&self) -> &ObserverArguments {
        match self {
            Self::Read { arguments, .. }
            | Self::DeadLetters { arguments, .. }
            | Self::BlockingKey { arguments, .. } => &arguments.observer,
            Self::Retention { arguments, .. } => &arguments.observer,
            Self::Requeue(it) | Self::Drop(it) => &it.of.arguments.observer,
            Self::Reject { of, .. }
            | Self::Move { of, .. }
            | Self::Discard { of, .. }
            | Self::UnsetMaxDeliveries(of)
            | Self::DeleteConsumerGroup(of) => &of.arguments.observer,
        }
    }

    /// Runs the command, and returns whether it completed.
    pub(crate) async fn run(self) -> Result<bool, Failure> {
        let (arguments, action) = match self {
            Self::Read {
                arguments,
                selection,
            } => return data::log::read(arguments, selection).await,
            Self::DeadLetters {
                arguments,
                consumer_group,
            } => {
                return data::log::dead_letters(arguments, consumer_group).await;
            }
            Self::BlockingKey {
                arguments,
                consumer_group,
            } => return data::log::blocking_key(arguments, consumer_group).await,
            Self::Retention { arguments, change } => (arguments, Action::Retention(change)),
            Self::Requeue(it) => it.of.with(ConsumerGroupAction::Requeue(it.offsets)),
            Self::Drop(it) => it.of.with(ConsumerGroupAction::Drop(it.offsets)),
            Self::Reject { of, offset } => of.with(ConsumerGroupAction::Reject(offset)),
            Self::Move { of, offset } => of.with(ConsumerGroupAction::Move(offset)),
            Self::Discard { of, key } => of.with(ConsumerGroupAction::Discard(key)),
            Self::UnsetMaxDeliveries(of) => of.with(ConsumerGroupAction::UnsetMaxDeliveries),
            Self::DeleteConsumerGroup(of) => of.with(ConsumerGroupAction::Delete),
        };
        group::run(arguments, action).await
    }
}
