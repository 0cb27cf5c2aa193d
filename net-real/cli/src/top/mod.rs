//! `smalti top`, which shows the live status of a network in the terminal.

mod view;

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use ratatui::crossterm::event::{self, Event, KeyEventKind};
use smalti::select;
use tokio::sync::mpsc;

use self::view::{KeyOutcome, View};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::observer::{Observer, Report, observe};

/// The interval at which peers are inspected.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the user quits, and returns whether the last report had no problems.
pub(crate) async fn run(arguments: ObserverArguments) -> Result<bool, Failure> {
    let network = arguments.common.network.clone();
    let shown = observe(arguments, None, async |observer| {
        let (reports, shown) = mpsc::channel(1);
        select! {
            is_healthy = show(network, shown) => is_healthy.map_err(Failure::Terminal),
            never = send_reports(observer, &reports) => match never {},
        }
    });
    shown.await
}

/// Inspects the network periodically and sends the reports.
async fn send_reports(observer: &mut Observer, reports: &mpsc::Sender<Report>) -> Infallible {
    loop {
        let report = observer.observe().await;
        // If the receiver is gone, this future is about to be dropped as well.
        let _ = reports.send(report).await;
        observer.sleep(INTERVAL).await;
    }
}

/// Restores the terminal when dropped, on every exit path.
struct TerminalGuard;

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

/// Runs the terminal UI until the user quits.
async fn show(network: String, mut reports: mpsc::Receiver<Report>) -> io::Result<bool> {
    let (sender, mut events) = mpsc::channel(16);
    let mut terminal = ratatui::try_init()?;
    let _restore = TerminalGuard;
    // A terminal read cannot be cancelled, so this thread runs until the process exits.
    std::thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
    let mut view = View::new(network);
    loop {
        terminal.draw(|frame| view.draw(frame))?;
        let event = select! {
            event = events.recv() => event.unwrap_or_else(|| Err(io::ErrorKind::BrokenPipe.into())),
            report = reports.recv() => {
                // The channel closes only when the command is exiting.
                report.into_iter().for_each(|it| view.show(it));
                continue;
            },
        };
        // Other events, such as a resize, only cause a redraw.
        if let Event::Key(key) = event?
            && key.kind != KeyEventKind::Release
            && view.press(key) == KeyOutcome::Quit
        {
            return Ok(view.is_healthy());
        }
    }
}
