//! `smalti dashboard`: a page in the browser that shows how a network stands, as it changes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use smalti::http::{self, Answer, StatusCode};
use smalti::select;
use smalti_base::sync::IgnorePoison;
use tokio::net::TcpListener;

use crate::args::DashboardArguments;
use crate::observer::{Observer, observe};
use crate::{Failure, print};

/// The page, with all that it needs.
const PAGE: &str = include_str!("page.html");

/// How often peers are asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until Ctrl-C.
pub(crate) async fn run(arguments: DashboardArguments) -> Result<(), Failure> {
    let address = arguments.http;
    let failed = |reason| Failure::Http { address, reason };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let shown = observe(arguments.observer, None, async |observer| {
        let state = Arc::new(Mutex::new(observer.observe().await.to_json()));
        print(&format!("http://{address}\n"))?;
        let shown = state.clone();
        select! {
            () = http::serve(listener, move |path| answer(path, &shown)) => Ok(()),
            () = look(observer, &state) => Ok(()),
        }
    });
    match shown.await {
        // That is how it is ended.
        Err(Failure::Interrupted) => Ok(()),
        result => result,
    }
}

/// Keeps the state as it is now, for as long as it is polled.
async fn look(observer: &mut Observer, state: &Mutex<String>) {
    loop {
        observer.sleep(INTERVAL).await;
        let report = observer.observe().await.to_json();
        *state.lock().ignore_poison() = report;
    }
}

fn answer(path: &str, state: &Mutex<String>) -> Answer {
    let (kind, text) = match path {
        "/" => ("text/html; charset=utf-8", PAGE.to_owned()),
        "/state" => {
            let state = state.lock().ignore_poison();
            ("application/json", state.clone())
        }
        _ => return Answer::plain(StatusCode::NOT_FOUND, "there are / and /state"),
    };
    Answer {
        status: StatusCode::OK,
        kind,
        text,
    }
}
