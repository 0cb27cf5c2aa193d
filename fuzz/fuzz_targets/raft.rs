//! Run with `fuzz/run raft` or `cargo fuzz run -s none raft`.
//! Without libFuzzer, this binary executes the body on the files that are passed as arguments.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| smalti_fuzz::raft::run(data));

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_mutator!(|buffer: &mut [u8], len: usize, len_max: usize, seed: u32| {
    smalti_fuzz::raft::TARGET.mutate(buffer, len, len_max, seed)
});

#[cfg(not(fuzzing))]
fn main() -> std::process::ExitCode {
    smalti_fuzz::run_files(smalti_fuzz::raft::run)
}
