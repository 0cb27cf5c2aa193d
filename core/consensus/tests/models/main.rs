//! Protocols, reduced to states and steps. A search looks at every state that a small cluster can
//! reach, and at every order of the steps.
//!
//! A model says whether the rules are right, not whether the code follows them: scripts and
//! campaigns do that. Each model also has variants that lack a rule. The search must find out what
//! goes wrong then, or it would find nothing at all.
//!
//! The tests take small bounds. This command takes larger ones, and prints how many states there
//! are:
//!
//! ```console
//! $ SMALTI_LARGE_MODELS=1 cargo test --release -p smalti-consensus --test models -- --nocapture
//! ```

mod conflicts;
mod lifecycle;
mod merging;
mod search;
