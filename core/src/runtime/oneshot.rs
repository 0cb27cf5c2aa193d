//! The channel for the reply to one operation. See [`coop`](super::coop) for the reason why
//! tokio's receiver is not used directly.

use tokio::sync::oneshot;
pub(crate) use tokio::sync::oneshot::Sender;

use super::coop::Budgeted;

pub(crate) type ReplyReceiver<T> = Budgeted<oneshot::Receiver<T>>;

pub(crate) fn channel<T>() -> (Sender<T>, ReplyReceiver<T>) {
    #[expect(clippy::disallowed_methods, reason = "this function wraps the channel")]
    let (sender, receiver) = oneshot::channel();
    (sender, Budgeted::new(receiver))
}
