//! `smalti dashboard`, which serves a web page with the live status of a network.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use smalti::internal::http::{self, Answer, Bytes, StatusCode, Target};
use smalti::select;
use smalti_base::sync::IgnorePoison;
use tokio::net::TcpListener;

use crate::args::DashboardArguments;
use crate::observer::{Observer, Report, observe};
use crate::{Failure, print};

/// The self-contained HTML page.
const PAGE: &str = include_str!("page.html");

/// The interval at which peers are inspected.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until Ctrl-C.
pub(crate) async fn run(arguments: DashboardArguments) -> Result<(), Failure> {
    let address = arguments.http;
    let failed = |reason| Failure::Http { address, reason };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let shown = observe(arguments.observer, None, async |observer| {
        let report = observer.observe().await;
        let state = Arc::new(Mutex::new(report.to_json().into()));
        print(&format!("http://{address}\n"))?;
        let shown = state.clone();
        let hosts = arguments.allowed_host;
        select! {
            () = http::serve(listener, move |target| answer(target, &hosts, &shown)) => Ok(()),
            () = refresh_state(observer, report, &state) => Ok(()),
        }
    });
    match shown.await {
        // An interrupt is the normal way to stop this command.
        Err(Failure::Interrupted) => Ok(()),
        result => result,
    }
}

/// Refreshes `state` periodically until the future is dropped.
async fn refresh_state(observer: &mut Observer, mut report: Report, state: &Mutex<Bytes>) {
    loop {
        observer.sleep(INTERVAL).await;
        let earlier = std::mem::replace(&mut report, observer.observe().await);
        report.retain_failed(earlier);
        *state.lock().ignore_poison() = report.to_json().into();
    }
}

/// Returns whether the dashboard accepts a request whose `Host` header is `host`.
///
/// This check prevents DNS rebinding, in which a malicious web page points its own host name at the
/// dashboard and then reads the state. IP addresses and `localhost` are always allowed, because an
/// attacker cannot rebind them.
fn is_allowed(host: &str, allowed: &[String]) -> bool {
    let mut names = allowed.iter().map(String::as_str).chain(["localhost"]);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || names.any(|name| name.eq_ignore_ascii_case(host))
}

/// Parses a value of `--allowed-host`. Rejects a URL or a name with a port, which would never match
/// a request.
pub(crate) fn parse_host(text: &str) -> Result<String, String> {
    let is_valid = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    if text.is_empty() || !text.chars().all(is_valid) {
        return Err("expected a host name without a scheme or a port".to_owned());
    }
    Ok(text.to_owned())
}

fn answer(target: Target<'_>, allowed_hosts: &[String], state: &Mutex<Bytes>) -> Answer {
    if !target.host.is_some_and(|it| is_allowed(it, allowed_hosts)) {
        let reason = "host not allowed; use an IP address or localhost, or pass --allowed-host";
        return Answer::plain(StatusCode::FORBIDDEN, reason);
    }
    let (kind, text) = match target.path {
        "/" => ("text/html; charset=utf-8", PAGE.into()),
        "/state" => {
            let state = state.lock().ignore_poison();
            ("application/json", state.clone())
        }
        _ => {
            return Answer::plain(
                StatusCode::NOT_FOUND,
                "not found; the endpoints are / and /state",
            );
        }
    };
    Answer {
        status: StatusCode::OK,
        kind,
        text,
    }
}
