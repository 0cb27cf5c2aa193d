//! Runs every loop of the book under `swarm_faults`. A loop must not end, and must make progress
//! after the faults. The build script copies the loops from the book.

mod faults;

/// Includes the block of the book that has this page and function.
macro_rules! example {
    ($name:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $name, ".rs"));
    };
}

/// Counts the output of an example as progress.
macro_rules! println {
    ($($arguments:tt)*) => {{
        drop(format!($($arguments)*));
        crate::faults::progress();
    }};
}

mod loops;

#[test]
fn every_loop_of_the_book_is_run() {
    for name in env!("BOOK_LOOPS").split(' ') {
        let is_run = include_str!("loops.rs").contains(&format!("example!(\"{name}\")"));
        assert!(is_run, "add a test for {name} to loops.rs");
    }
}
