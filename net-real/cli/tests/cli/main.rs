//! Tests that run the `smalti` binary on loopback.
#![cfg(unix)]

mod authorization;
mod command;
mod dashboard;
mod data;
mod flood;
mod leaks;
mod load;
mod logs;
mod machines;
mod peers;
mod pipes;
mod replicas;
mod secrets;
mod settings;
mod streams;
mod text;
mod values;
