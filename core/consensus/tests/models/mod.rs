//! Model checking of the protocols. Each model reduces a protocol to states and steps, and an
//! exhaustive search visits every state that a small cluster can reach, in every interleaving.
//!
//! A model verifies the rules, not the implementation, which scripts and campaigns test. Each model
//! also has variants that omit one rule. The search must find a violation in each variant, which
//! shows that it can detect bugs.
//!
//! By default, the tests use small bounds. This command uses larger bounds and prints the number of
//! states:
//!
//! ```console
//! $ SMALTI_LARGE_MODELS=1 cargo test --release -p smalti-consensus --test integration \
//!     models:: -- --include-ignored --nocapture
//! ```

mod conflicts;
mod lifecycle;
mod merging;
mod search;
