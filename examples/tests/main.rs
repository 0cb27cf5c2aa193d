//! Tests of the examples, and of Smalti as applications use it.

mod dependencies;
mod mosaik;
mod telemetry;
