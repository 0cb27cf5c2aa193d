//! The terminal UI: renders the room and handles keyboard input.

use std::error::Error;
use std::io;

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Paragraph};
use ratatui::{DefaultTerminal, Frame};
use tokio::sync::mpsc;

use crate::chat::{Chat, User};

/// The width of the user list, in columns.
const USERS_WIDTH: u16 = 20;

pub(crate) struct Screen {
    room: String,
    terminal: DefaultTerminal,
    events: mpsc::Receiver<io::Result<Event>>,
    /// The message that the user is typing.
    input: String,
    /// The error from the last attempt to send a message.
    notice: Option<String>,
}

impl Screen {
    /// Takes control of the terminal. Dropping the `Screen` restores the terminal.
    pub(crate) fn open(room: &str) -> io::Result<Self> {
        let terminal = ratatui::try_init()?;
        let (sender, events) = mpsc::channel(16);
        // Terminal reads cannot be cancelled, so this thread runs until the process exits.
        std::thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
        Ok(Self {
            room: room.to_owned(),
            terminal,
            events,
            input: String::new(),
            notice: None,
        })
    }

    /// Shows the chat until the user leaves.
    pub(crate) async fn run(mut self, chat: &Chat) -> Result<(), Box<dyn Error + Send + Sync>> {
        loop {
            // Subscribe before drawing, so that no change is missed.
            let changed = chat.changed();
            let room = &self.room;
            let input = &self.input;
            let notice = &self.notice;
            self.terminal
                .draw(|frame| draw(frame, chat, room, input, notice.as_deref()))?;
            let event = smalti::select! {
                changed = changed => {
                    changed?;
                    continue;
                },
                event = self.events.recv() => event.ok_or("failed to read keyboard input")??,
            };
            if let Event::Key(key) = event
                && key.kind != KeyEventKind::Release
                && !self.handle_key(key, chat).await
            {
                return Ok(());
            }
        }
    }

    /// Handles a key press. Returns `false` if the user quits.
    async fn handle_key(&mut self, key: KeyEvent, chat: &Chat) -> bool {
        match key.code {
            KeyCode::Esc => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Char(letter) => self.input.push(letter),
            KeyCode::Backspace => drop(self.input.pop()),
            KeyCode::Enter if !self.input.is_empty() => {
                let result = chat.send(self.input.clone()).await;
                self.notice = result.err().map(|error| format!("not sent: {error}"));
                if self.notice.is_none() {
                    self.input.clear();
                }
            }
            _ => {}
        }
        true
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Restoring fails if the terminal has been closed, and there is then nowhere to report it.
        let _ = ratatui::try_restore();
    }
}

fn name(user: &User) -> Span<'_> {
    // ANSI codes 31 to 36 correspond to the indexed colours 1 to 6.
    Span::styled(
        &user.nickname,
        Style::new().fg(Color::Indexed(user.color - 30)).bold(),
    )
}

fn draw(frame: &mut Frame<'_>, chat: &Chat, room: &str, input: &str, notice: Option<&str>) {
    let rows = Layout::vertical([Constraint::Min(3), Constraint::Length(3)]);
    let [above, below] = rows.areas(frame.area());
    let columns = Layout::horizontal([Constraint::Min(20), Constraint::Length(USERS_WIDTH)]);
    let [left, right] = columns.areas(above);

    let messages = chat.last_messages(usize::from(left.height.saturating_sub(2)));
    let lines: Vec<_> = messages
        .iter()
        .map(|message| {
            Line::from(vec![
                name(&message.by),
                ": ".into(),
                (&*message.text).into(),
            ])
        })
        .collect();
    frame.render_widget(
        Paragraph::new(lines).block(Block::bordered().title(room)),
        left,
    );

    let users = chat.users();
    let names: Vec<_> = users.iter().map(|user| Line::from(name(user))).collect();
    let title = format!("{} here", users.len());
    frame.render_widget(
        Paragraph::new(names).block(Block::bordered().title(title)),
        right,
    );

    let title = notice.unwrap_or("Enter to send, Esc to quit");
    frame.render_widget(
        Paragraph::new(input).block(Block::bordered().title(title)),
        below,
    );
    let end = u16::try_from(Line::from(input).width()).unwrap_or(u16::MAX);
    let column = below.x.saturating_add(1).saturating_add(end);
    frame.set_cursor_position((column.min(below.right().saturating_sub(2)), below.y + 1));
}
