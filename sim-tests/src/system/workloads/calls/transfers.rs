//! Calls with large requests, large replies and streamed replies, some from callers that pause.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::functions::{CallError, Caller, Handler};
use smalti_sim::{Phase, phase, reached, sleep, timeout};

use super::Requests;
use crate::system::SECOND;
use crate::system::attempts::{Actor, OperationKind};
use crate::system::run::{Failure, SystemRun};

const FETCH: &str = "fetch";
const SCAN: &str = "scan";

/// The size in bytes above which a call no longer uses the shared stream.
const SHARED_LEN_MAX: usize = 16 << 10;
/// The sizes of requests and replies in bytes, on both sides of that limit.
const LENGTHS: [usize; 4] = [0, 15_000, 17_000, 60_000];
/// A size that exceeds the window of a stream, so that a caller's pause stops the transfer.
const HUGE_LEN: usize = 1_200_000;
const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(25);

const SMALL_CALL: OperationKind = OperationKind::call("call below the limit", TIMEOUT).occasional();
const LARGE_CALL: OperationKind = OperationKind::call("large call", TIMEOUT);
const STREAMED_CALL: OperationKind = OperationKind::call("streamed call", TIMEOUT);

#[derive(Clone, Serialize, Deserialize)]
struct Transfer {
    id: u64,
    reply_len: usize,
    replies: u64,
    padding: Bytes,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Part {
    id: u64,
    index: u64,
    bytes: Bytes,
}

impl Transfer {
    fn kind(&self, is_streamed: bool) -> OperationKind {
        if is_streamed {
            STREAMED_CALL
        } else if self.reply_len.max(self.padding.len()) > SHARED_LEN_MAX {
            LARGE_CALL
        } else {
            SMALL_CALL
        }
    }

    fn part(&self, index: u64) -> Part {
        Part {
            id: self.id,
            index,
            bytes: vec![(self.id + index) as u8; self.reply_len].into(),
        }
    }
}

type TransferCaller = Caller<Transfer, Part, String>;

pub(super) struct Transfers {
    run: SystemRun,
    requests: Requests,
}

impl Transfers {
    pub(super) const fn new(run: SystemRun, requests: Requests) -> Self {
        Self { run, requests }
    }

    pub(super) fn handle(&self, network: &Network) -> Result<[Handler; 2], smalti_core::Error> {
        let builder = |name| network.functions().handler::<Transfer, Part, String>(name);
        let requests = self.requests.clone();
        let fetch = builder(FETCH).serve(move |transfer, _| {
            requests.start(transfer.id);
            std::future::ready(Ok(transfer.part(0)))
        })?;
        let requests = self.requests.clone();
        let scan = builder(SCAN).serve_many(move |transfer, _| {
            requests.start(transfer.id);
            stream::iter((0..transfer.replies).map(move |index| Ok(transfer.part(index))))
        })?;
        Ok([fetch, scan])
    }

    pub(super) async fn call(&self, network: &Network, actor: Actor<'_>) -> Failure {
        let run = &self.run;
        let callers = [FETCH, SCAN].map(|name| {
            let caller = network.functions().caller(name);
            caller.with_timeout(TIMEOUT).build()
        });
        while phase() < Phase::Check {
            let overdue = [LARGE_CALL, STREAMED_CALL].into_iter();
            let overdue = overdue.filter(|kind| actor.is_overdue(*kind));
            let kinds = (0..=run.roll(4)).map(|_| None).chain(overdue.map(Some));
            join_all(kinds.map(|kind| self.call_once(&callers, actor, kind))).await;
            sleep(run.duration(2 * SECOND, 10 * SECOND)).await;
        }
        std::future::pending().await
    }

    fn random_len(&self) -> usize {
        match self.run.roll(16) {
            0 => HUGE_LEN,
            number => LENGTHS[number as usize % LENGTHS.len()],
        }
    }

    /// Makes a call of the given `kind`, or of a random one.
    async fn call_once(
        &self,
        [fetch, scan]: &[TransferCaller; 2],
        actor: Actor<'_>,
        kind: Option<OperationKind>,
    ) {
        let run = &self.run;
        let is_streamed = kind.map_or_else(|| run.roll(3) == 0, |kind| kind == STREAMED_CALL);
        let padding_min = if kind == Some(LARGE_CALL) {
            SHARED_LEN_MAX + 1
        } else {
            0
        };
        let replies = if is_streamed { 1 + run.roll(8) } else { 1 };
        let transfer = Transfer {
            id: run.unique(),
            reply_len: self.random_len() / replies as usize,
            replies,
            padding: vec![0; self.random_len().max(padding_min)].into(),
        };
        let is_huge = transfer.padding.len() + transfer.reply_len > HUGE_LEN / 2;
        let pauses = run.roll(if is_huge { 2 } else { 8 }) == 0;
        self.requests.open(transfer.id, actor.replica.name(), 1);
        let attempt = actor.begin(transfer.kind(is_streamed));
        let started_at = run.elapsed();
        let mut call = pin!(async {
            if !is_streamed {
                assert!(fetch.call(transfer.clone()).await? == transfer.part(0));
                return Ok(());
            }
            let mut replies = scan.stream(transfer.clone()).await?;
            let mut count = 0;
            while let Some(part) = replies.recv().await {
                assert!(part? == transfer.part(count), "a streamed reply is wrong");
                count += 1;
            }
            assert_eq!(count, transfer.replies, "streamed replies are missing");
            Ok(())
        });
        let early = timeout(run.duration(SECOND / 1_000, SECOND / 10), call.as_mut()).await;
        let result: Result<(), CallError<String>> = match early {
            Some(result) => result,
            None => {
                sleep(run.duration(SECOND, PAUSE_MAX) * u32::from(pauses)).await;
                call.await
            }
        };
        self.requests.end(transfer.id, result.as_ref().err());
        // The handlers are never full, so they refuse no call.
        attempt.end(std::slice::from_ref(&result), |_| false);
        if result.is_ok() && run.elapsed() > started_at + 15 * SECOND {
            reached("a slow transfer succeeded");
        }
    }
}
