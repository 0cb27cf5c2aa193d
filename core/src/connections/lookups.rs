//! Runs one DNS lookup at a time for each host name, and retains its answer.
//!
//! A lookup can take much longer than a dial waits. For example, glibc waits 5 s for a name server
//! before it tries the next one. A lookup therefore outlasts the callers that wait for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::HostAddr;

use crate::runtime::BoxFuture;
use crate::task::Tasks;
use crate::watch;

/// The time after which a lookup is considered lost, so that another one can start. System
/// resolvers end much earlier, but a custom backend need not have a timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of names at which those without a running lookup are forgotten.
const NAMES_MAX: usize = 1_024;

/// The addresses of a name, or the reason why the lookup has failed.
pub(super) type LookupResult = Result<Vec<SocketAddr>, Arc<str>>;

/// The lookups of a node.
#[derive(Default)]
pub(super) struct NameLookups(Mutex<BTreeMap<HostAddr, LatestLookup>>);

struct LatestLookup {
    /// `None` while the lookup is running.
    result: watch::Receiver<Option<LookupResult>>,
    /// The result of the lookup before this one.
    previous: Option<LookupResult>,
}

impl NameLookups {
    /// Starts a lookup of `host` unless one is running, and returns its result. Dropping the future
    /// does not cancel the lookup.
    pub(super) fn start(&self, tasks: &Tasks, host: &HostAddr) -> BoxFuture<'static, LookupResult> {
        let mut all = self.0.lock().ignore_poison();
        if let Some(running) = all.get(host).filter(|it| it.is_running()) {
            return running.ended();
        }
        let previous = all.remove(host).and_then(|it| it.last_result());
        let mut lookup = Box::pin(query(tasks.clone(), host.clone()));
        // A backend that answers immediately needs neither a task nor a retained answer.
        if let Some(result) = lookup.as_mut().now_or_never() {
            return Box::pin(std::future::ready(result));
        }
        if all.len() >= NAMES_MAX {
            all.retain(|_, lookup| lookup.is_running());
        }
        let (sender, result) = watch::channel(None);
        let latest = LatestLookup { result, previous };
        let ended = latest.ended();
        all.insert(host.clone(), latest);
        drop(all);
        tasks.spawn("resolve host name", async move {
            sender.send_replace(Some(lookup.await));
        });
        ended
    }

    /// Returns the result of the last lookup of `host` that has ended, which may be outdated.
    pub(super) fn last_result(&self, host: &HostAddr) -> Option<LookupResult> {
        self.0.lock().ignore_poison().get(host)?.last_result()
    }
}

impl LatestLookup {
    fn is_running(&self) -> bool {
        self.result.borrow().is_none()
    }

    fn last_result(&self) -> Option<LookupResult> {
        let result = (*self.result.borrow()).clone();
        result.or_else(|| self.previous.clone())
    }

    fn ended(&self) -> BoxFuture<'static, LookupResult> {
        let mut result = self.result.clone();
        Box::pin(async move {
            let ended = result.wait_for(Option::is_some).await;
            let ended = ended.ok().and_then(|result| (*result).clone());
            ended.unwrap_or_else(|| Err("the node is shutting down".into()))
        })
    }
}

async fn query(tasks: Tasks, host: HostAddr) -> LookupResult {
    let resolving = tasks.runtime().resolve(host.clone());
    let reason = match tasks.timeout(LOOKUP_TIMEOUT, "lookup", resolving).await {
        Some(Ok(found)) if !found.is_empty() => return Ok(found),
        Some(Ok(_)) => "no addresses found".to_owned(),
        Some(Err(error)) => error.to_string(),
        None => format!("timed out after {LOOKUP_TIMEOUT:?}"),
    };
    tracing::debug!(%host, reason, "failed to resolve host name");
    Err(reason.into())
}
