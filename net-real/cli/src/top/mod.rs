//! `smalti top`: shows again and again how a network stands.

mod view;

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use ratatui::crossterm::event::{self, Event, KeyEventKind};
use smalti::select;
use tokio::sync::mpsc;

use self::view::{Next, View};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::observer::{Observer, Report, observe};

/// How often peers are asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the user leaves. Gives whether all was well then.
pub(crate) async fn run(arguments: ObserverArguments) -> Result<bool, Failure> {
    let network = arguments.common.network.clone();
    let shown = observe(arguments, None, async |observer| {
        let (reports, shown) = mpsc::channel(1);
        select! {
            is_well = show(network, shown) => is_well.map_err(Failure::Terminal),
            never = look(observer, &reports) => match never {},
        }
    });
    shown.await
}

/// Looks at the network again and again.
async fn look(observer: &mut Observer, reports: &mpsc::Sender<Report>) -> Infallible {
    loop {
        let report = observer.observe().await;
        // The task that shows them ends this, too.
        let _ = reports.send(report).await;
        observer.sleep(INTERVAL).await;
    }
}

/// Gives the terminal back when it is dropped, whatever has ended its use.
struct Restore;

impl Drop for Restore {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

/// Has the terminal until the user leaves.
async fn show(network: String, mut reports: mpsc::Receiver<Report>) -> io::Result<bool> {
    let (sender, mut events) = mpsc::channel(16);
    let mut terminal = ratatui::try_init()?;
    let _restore = Restore;
    // It reads until the process ends: no read of a terminal can be given up.
    std::thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
    let mut view = View::new(network);
    loop {
        terminal.draw(|frame| view.draw(frame))?;
        let event = select! {
            event = events.recv() => event.unwrap_or_else(|| Err(io::ErrorKind::BrokenPipe.into())),
            report = reports.recv() => {
                // None comes any more only where all ends.
                report.into_iter().for_each(|it| view.show(it));
                continue;
            },
        };
        // Another event is such as another size: it is drawn anew.
        if let Event::Key(key) = event?
            && key.kind != KeyEventKind::Release
            && view.press(key) == Next::Leave
        {
            return Ok(view.is_well());
        }
    }
}
