//! Run with `cargo fuzz run -s none inner_messages`. Without `cargo fuzz`, this binary executes
//! the body on the files that are passed as arguments.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| smalti_fuzz::inner_messages::run(data));

#[cfg(not(fuzzing))]
fn main() -> std::process::ExitCode {
    smalti_fuzz::run_files(smalti_fuzz::inner_messages::run)
}
