//! Runs the `bootstrap` and `group-chat` examples as processes.
#![cfg(unix)]

mod processes;
mod terminal;
