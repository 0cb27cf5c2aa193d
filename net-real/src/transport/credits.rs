//! The exchange of flow-control credits for the streams of one connection.
//!
//! Quinn cannot change the window of a stream after the handshake. Its window is therefore set to
//! the maximum, and each sender limits its writes to the
//! [credits](smalti_core::runtime::flow_control) that the receiver sends on a unidirectional
//! stream. A peer that ignores the credits is still limited by the receive window of the
//! connection, which quinn enforces.
//!
//! The credit stream also carries the reports of an end that is blocked by the [`StreamLimit`].
//!
//! The credit stream and its tasks are created on first use, so a connection that carries only a
//! few short streams does not pay for them.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut};
use futures_util::future;
use quinn::VarInt;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_core::runtime::flow_control::{
    Credit, ReceiveWindow, RoundTrip, SendWindow, WindowBudget,
};
use smalti_core::runtime::{BlockedReports, StreamLimit, limits};
use tokio::sync::Notify;

use super::endpoint::QuicEndpoint;

/// The size of a credit on the wire: the stream id, the bytes read and the window, as little-endian
/// 64-bit integers.
const RECORD_LEN: usize = 24;

/// The id of a record which reports that its sender cannot open a stream. Its second field is the
/// number of streams that the sender has opened. No stream has this id, so older peers ignore it.
const BLOCKED_ID: u64 = u64::MAX;

/// The number of bytes by which credits may exceed the send window and the streams' overdrafts.
const CREDIT_RESERVE: u64 = 512 << 10;

/// The flow-control state of a connection.
pub(super) struct Credits {
    connection: quinn::Connection,
    runtime: Arc<dyn quinn::Runtime>,
    created_at: std::time::Instant,
    /// The part of the send window that streams without a reservation share, in bytes.
    shared_send_window: u64,
    send_budget: WindowBudget,
    receive_budget: WindowBudget,
    state: Mutex<CreditState>,
    has_outgoing: Notify,
    writer: Once,
    reader: Once,
}

#[derive(Default)]
struct CreditState {
    /// The latest unsent credit of each stream that this end reads.
    outgoing: BTreeMap<u64, Credit>,
    /// The long streams that this end writes.
    incoming: BTreeMap<u64, Mailbox>,
    /// The part of the receive window that covers the initial windows of the streams, in bytes.
    initial_windows: u64,
    /// The part of the receive window that covers larger windows, in bytes. Neither part shrinks,
    /// because QUIC cannot revoke credit.
    grown_windows: u64,
    /// `None` until the peer is admitted.
    stream_limit: Option<StreamLimit>,
    blocked: BlockedReports,
}

/// The latest credit that the writer of a stream has not applied yet.
#[derive(Default)]
struct Mailbox {
    credit: Option<Credit>,
    writer: Option<Waker>,
}

impl Credits {
    pub(super) fn new(connection: quinn::Connection, endpoint: &QuicEndpoint) -> Arc<Self> {
        Arc::new(Self {
            connection,
            runtime: endpoint.runtime.clone(),
            created_at: endpoint.runtime.now(),
            shared_send_window: endpoint.settings.send_window.into(),
            send_budget: endpoint.window_budget.for_connection(),
            receive_budget: endpoint.window_budget.for_connection(),
            state: Mutex::new(CreditState {
                initial_windows: endpoint.settings.connection_window.into(),
                stream_limit: (!endpoint.is_restricted()).then(StreamLimit::default),
                ..CreditState::default()
            }),
            has_outgoing: Notify::new(),
            writer: Once::new(),
            reader: Once::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, CreditState> {
        self.state.lock().ignore_poison()
    }

    /// Returns the current maximum of written but unacknowledged bytes.
    fn send_window(&self) -> u64 {
        self.shared_send_window + self.send_budget.used()
    }

    fn update_send_window(&self) {
        // The lock prevents an older value from overwriting a newer one.
        let _state = self.lock();
        self.connection.set_send_window(self.send_window());
    }

    fn update_receive_window(&self, state: &CreditState) {
        let window = VarInt::from_u64(state.initial_windows + state.grown_windows);
        self.connection
            .set_receive_window(window.unwrap_or(VarInt::MAX));
    }

    /// Replaces the small limits of a peer that was not admitted.
    pub(super) fn admit(&self) {
        let mut state = self.lock();
        if state.stream_limit.is_none() {
            let limit = state.stream_limit.insert(StreamLimit::default());
            self.connection
                .set_max_concurrent_bi_streams(limit.with_withheld_credit().into());
            self.update_receive_window(&state);
        }
    }

    /// Passes an input to the stream limit, and applies the new limit that it returns.
    fn update_stream_limit(&self, input: impl FnOnce(&mut StreamLimit) -> Option<u32>) {
        let mut state = self.lock();
        if let Some(limit) = state.stream_limit.as_mut().and_then(input) {
            self.connection.set_max_concurrent_bi_streams(limit.into());
        }
    }

    /// Records that this end has accepted the stream `id`, and now holds `held` such streams.
    pub(super) fn on_accepted(self: &Arc<Self>, id: quinn::StreamId, held: usize) {
        let total = id.index() + 1;
        self.update_stream_limit(|limit| limit.on_accepted(total, held));
        if StreamLimit::expects_reports(total) {
            self.start_reader();
        }
    }

    /// Polls the opening of a stream, and reports to the peer if its limit blocks the stream.
    pub(super) fn poll_open(
        self: &Arc<Self>,
        cx: &mut Context<'_>,
        opening: Pin<&mut quinn::OpenBi<'_>>,
    ) -> Poll<Result<(quinn::SendStream, quinn::RecvStream), quinn::ConnectionError>> {
        // Without the lock, a report could miss a stream of another thread and appear outdated.
        let mut state = self.lock();
        let opened = opening.poll(cx);
        if opened.is_ready() {
            state.blocked.on_opened();
        } else if let Some(total) = state.blocked.on_blocked() {
            let record = Credit {
                read: total,
                window: 0,
            };
            state.outgoing.insert(BLOCKED_ID, record);
            drop(state);
            self.wake_writer();
        }
        opened
    }

    /// Raises the receive window to cover `streams` streams that this end has opened.
    pub(super) fn cover_streams(&self, streams: usize) {
        let required = limits::connection_window_for(streams, limits::STREAM_WINDOW);
        let mut state = self.lock();
        if required > state.initial_windows {
            state.initial_windows = required;
            self.update_receive_window(&state);
        }
    }

    /// Returns the initial window of a stream that this end reads.
    pub(super) fn receive_window(&self) -> ReceiveWindow {
        ReceiveWindow::new(self.receive_budget.clone())
    }

    /// Sends the next credit of `window` for the stream `id`.
    pub(super) fn grant(self: &Arc<Self>, id: quinn::StreamId, window: &mut ReceiveWindow) {
        let age = self
            .runtime
            .now()
            .saturating_duration_since(self.created_at);
        let rtt = RoundTrip {
            min: self.connection.min_rtt(),
            smoothed: self.connection.rtt(),
        };
        let credit = window.grant(Instant::ZERO + age, rtt);
        let mut state = self.lock();
        let required = self.receive_budget.receive_window();
        if required > state.grown_windows {
            state.grown_windows = required;
            self.update_receive_window(&state);
        }
        state.outgoing.insert(id.into(), credit);
        drop(state);
        self.wake_writer();
    }

    fn wake_writer(self: &Arc<Self>) {
        self.has_outgoing.notify_one();
        self.writer.call_once(|| {
            let this = self.clone();
            self.runtime.spawn(Box::pin(async move {
                smalti_core::select! {
                    _ = this.connection.closed() => (),
                    _ = this.write_credits() => (),
                }
            }));
        });
    }

    /// Discards the unsent credit of a stream that is no longer read.
    pub(super) fn cancel(&self, id: quinn::StreamId) {
        self.lock().outgoing.remove(&id.into());
    }

    /// Writes credits until the connection is lost or the peer stops the credit stream.
    async fn write_credits(&self) -> Option<()> {
        let mut stream = self.connection.open_uni().await.ok()?;
        stream.set_priority(i32::MAX).ok()?;
        let mut records = Vec::new();
        loop {
            self.has_outgoing.notified().await;
            records.clear();
            for (id, credit) in std::mem::take(&mut self.lock().outgoing) {
                for field in [id, credit.read, credit.window] {
                    records.put_u64_le(field);
                }
            }
            let mut rest = &records[..];
            while !rest.is_empty() {
                let written = poll_fn(|cx| self.poll_write_credits(cx, &mut stream, rest));
                rest = &rest[written.await.ok()?..];
            }
        }
    }

    /// Writes `records` even if the send window is full. Otherwise, the data that this end sends
    /// could stall the streams in the opposite direction.
    fn poll_write_credits(
        &self,
        cx: &mut Context<'_>,
        stream: &mut quinn::SendStream,
        records: &[u8],
    ) -> Poll<Result<usize, quinn::WriteError>> {
        let mut write = || Pin::new(&mut *stream).poll_write(cx, records);
        if let written @ Poll::Ready(_) = write() {
            return written;
        }
        self.with_extra_window(self.shared_send_window + CREDIT_RESERVE, write)
    }

    /// Runs `write` with the room that the overdrafts of all streams share.
    pub(super) fn overdraw<T>(&self, write: impl FnOnce() -> T) -> T {
        self.with_extra_window(self.shared_send_window, write)
    }

    fn with_extra_window<T>(&self, extra: u64, write: impl FnOnce() -> T) -> T {
        let _state = self.lock();
        let window = self.send_window();
        self.connection.set_send_window(window + extra);
        let written = write();
        self.connection.set_send_window(window);
        written
    }

    fn start_reader(self: &Arc<Self>) {
        self.reader.call_once(|| {
            let this = self.clone();
            let task = async move { _ = this.read_credits().await };
            self.runtime.spawn(Box::pin(task));
        });
    }

    /// Reads credits until the connection is lost or the peer ends the credit stream.
    async fn read_credits(&self) -> Option<()> {
        let mut stream = self.connection.accept_uni().await.ok()?;
        let mut record = [0; RECORD_LEN];
        loop {
            stream.read_exact(&mut record).await.ok()?;
            let mut fields = &record[..];
            let [id, read, window] = [(); 3].map(|()| fields.get_u64_le());
            if id == BLOCKED_ID {
                self.update_stream_limit(|limit| limit.on_blocked(read));
                continue;
            }
            // The stream may have ended while the credit was in flight.
            if let Some(mailbox) = self.lock().incoming.get_mut(&id) {
                mailbox.credit = Some(Credit { read, window });
                mailbox.writer.take().into_iter().for_each(Waker::wake);
            }
        }
    }
}

/// The credit of a stream that this end writes.
pub(super) struct SendCredit {
    credits: Arc<Credits>,
    id: u64,
    window: SendWindow,
}

impl SendCredit {
    /// Starts to receive the credits of the stream `id`.
    pub(super) fn new(credits: &Arc<Credits>, id: quinn::StreamId) -> Self {
        let id = id.into();
        credits.lock().incoming.insert(id, Mailbox::default());
        credits.start_reader();
        Self {
            credits: credits.clone(),
            id,
            window: SendWindow::new(credits.send_budget.clone()),
        }
    }

    /// Polls for the number of bytes that may follow the `written` bytes, which is at least one.
    pub(super) fn poll_available(&mut self, cx: &Context<'_>, written: u64) -> Poll<u64> {
        let reserved = self.window.reserved();
        if let Some(mailbox) = self.credits.lock().incoming.get_mut(&self.id) {
            if let Some(credit) = mailbox.credit.take() {
                self.window.apply(credit, written);
            }
            mailbox.writer = (self.window.limit() == written).then(|| cx.waker().clone());
        }
        if self.window.reserved() != reserved {
            self.credits.update_send_window();
        }
        match self.window.limit() - written {
            0 => Poll::Pending,
            available => Poll::Ready(available),
        }
    }

    /// Retains the stream's window reservation until the peer has acknowledged the finished
    /// `stream`. Without the reservation, the unacknowledged data would fill the part of the send
    /// window that the other streams share.
    ///
    /// The caller must notify the result if it resets the stream, because quinn does not report the
    /// acknowledgement of a reset.
    pub(super) fn release_when_acknowledged(
        self,
        stream: &quinn::SendStream,
    ) -> Option<Arc<Notify>> {
        if self.window.reserved() == 0 {
            return None;
        }
        let runtime = self.credits.runtime.clone();
        let acknowledged = stream.stopped();
        let on_reset = Arc::new(Notify::new());
        let reset = on_reset.clone();
        runtime.spawn(Box::pin(async move {
            future::select(pin!(acknowledged), pin!(reset.notified())).await;
            drop(self);
        }));
        Some(on_reset)
    }
}

impl Drop for SendCredit {
    fn drop(&mut self) {
        self.credits.lock().incoming.remove(&self.id);
        if self.window.reserved() > 0 {
            // The reservation must be released before the send window is computed.
            self.window = SendWindow::new(self.credits.send_budget.clone());
            self.credits.update_send_window();
        }
    }
}
