//! Defines the C library's functions for clocks and randomness in the executable, where they take
//! precedence over the library's definitions. This is the only `unsafe` code of the workspace.

#![expect(
    unsafe_code,
    reason = "the C library can be replaced only through its own interface"
)]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

use libc::{clockid_t, timespec};

use super::{RANDOM, random_bytes, readings};

const WALL_CLOCKS: &[clockid_t] = &[
    libc::CLOCK_REALTIME,
    #[cfg(target_os = "linux")]
    libc::CLOCK_REALTIME_COARSE,
];

const MONOTONIC_CLOCKS: &[clockid_t] = &[
    libc::CLOCK_MONOTONIC,
    libc::CLOCK_MONOTONIC_RAW,
    #[cfg(target_os = "linux")]
    libc::CLOCK_MONOTONIC_COARSE,
    #[cfg(target_os = "linux")]
    libc::CLOCK_BOOTTIME,
    #[cfg(target_os = "macos")]
    libc::CLOCK_UPTIME_RAW,
];

type ClockGettime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

/// Fills `buffer` from the seed. Returns `false` if the caller must use the real generator instead.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
unsafe fn fill_from_seed(buffer: *mut u8, len: usize) -> bool {
    for (index, byte) in (0..len).zip(std::iter::from_fn(random_bytes).flatten()) {
        // SAFETY: `index` is below `len`.
        unsafe { buffer.add(index).write(byte) };
    }
    RANDOM.get().is_some()
}

/// The source of the `getrandom` crate and of the keys of a `HashMap`.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: libc::c_uint) -> isize {
    // SAFETY: both calls have the same contract as this function.
    unsafe {
        if fill_from_seed(buffer, len) {
            return len.cast_signed();
        }
        libc::syscall(libc::SYS_getrandom, buffer, len, flags) as isize
    }
}

/// The source of the `getrandom` crate.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[cfg(target_os = "macos")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getentropy(buffer: *mut u8, len: usize) -> c_int {
    // SAFETY: both calls have the same contract as this function.
    unsafe {
        if !fill_from_seed(buffer, len) {
            libc::arc4random_buf(buffer.cast(), len);
        }
    }
    0
}

/// The source of the keys of a `HashMap`.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[cfg(target_os = "macos")]
#[unsafe(export_name = "CCRandomGenerateBytes")]
unsafe extern "C" fn generate_bytes(buffer: *mut u8, len: usize) -> c_int {
    // SAFETY: the two functions have the same contract.
    unsafe { getentropy(buffer, len) }
}

/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let simulated = match readings() {
        Some(readings) if WALL_CLOCKS.contains(&clock) => readings.wall,
        Some(readings) if MONOTONIC_CLOCKS.contains(&clock) => readings.monotonic,
        // SAFETY: the function and the system call have the same contract as this function.
        _ => unsafe {
            return match real_clock_gettime() {
                Some(real) => real(clock, time),
                #[cfg(target_os = "linux")]
                None => libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int,
                #[cfg(target_os = "macos")]
                None => unreachable!("macOS always links the C library dynamically"),
            };
        },
    };
    let simulated = timespec {
        tv_sec: simulated.as_secs().cast_signed(),
        tv_nsec: simulated.subsec_nanos().into(),
    };
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe { time.write(simulated) };
    0
}

/// Returns the function of the C library, which avoids the cost of a system call. A statically
/// linked executable has none.
fn real_clock_gettime() -> Option<ClockGettime> {
    static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    let mut real = REAL.load(Ordering::Relaxed);
    if real.is_null() {
        // SAFETY: the name is terminated by a zero byte.
        real = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
        REAL.store(real, Ordering::Relaxed);
    }
    // SAFETY: the pointer is null, or the address of a function with this signature.
    unsafe { std::mem::transmute::<*mut c_void, Option<ClockGettime>>(real) }
}
