//! Defines `getrandom` and `clock_gettime` in the executable, where they take precedence over the
//! definitions of the C library. This is the only `unsafe` code of the workspace.

#![expect(
    unsafe_code,
    reason = "the C library can be replaced only through its own interface"
)]

use std::ffi::{c_char, c_int, c_long, c_uint, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

use super::{RANDOM, random_bytes, readings};

/// The handle with which `dlsym` finds the next definition of a symbol.
const RTLD_NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);
const SYS_CLOCK_GETTIME: c_long = 228;
const SYS_GETRANDOM: c_long = 318;
/// `CLOCK_REALTIME` and its coarse variant.
const WALL_CLOCKS: [c_int; 2] = [0, 5];
/// `CLOCK_MONOTONIC`, its raw and coarse variants, and `CLOCK_BOOTTIME`.
const MONOTONIC_CLOCKS: [c_int; 4] = [1, 4, 6, 7];

/// A `timespec`, which consists of seconds and nanoseconds.
type Timespec = [i64; 2];
type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn syscall(number: c_long, ...) -> c_long;
}

/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    if RANDOM.get().is_none() {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { syscall(SYS_GETRANDOM, buffer, len, flags) } as isize;
    }
    for (index, byte) in (0..len).zip(std::iter::from_fn(random_bytes).flatten()) {
        // SAFETY: `index` is below `len`.
        unsafe { buffer.add(index).write(byte) };
    }
    len.cast_signed()
}

/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let simulated = match readings() {
        Some(readings) if WALL_CLOCKS.contains(&clock) => readings.wall,
        Some(readings) if MONOTONIC_CLOCKS.contains(&clock) => readings.monotonic,
        // SAFETY: the function and the system call have the same contract as this function.
        _ => unsafe {
            return match real_clock_gettime() {
                Some(real) => real(clock, time),
                None => syscall(SYS_CLOCK_GETTIME, clock, time) as c_int,
            };
        },
    };
    let seconds = simulated.as_secs().cast_signed();
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe { time.write([seconds, simulated.subsec_nanos().into()]) };
    0
}

/// Returns the function of the C library, which avoids the cost of a system call. A statically
/// linked executable has none.
fn real_clock_gettime() -> Option<ClockGettime> {
    static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    let mut real = REAL.load(Ordering::Relaxed);
    if real.is_null() {
        // SAFETY: the name is terminated by a zero byte.
        real = unsafe { dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()) };
        REAL.store(real, Ordering::Relaxed);
    }
    // SAFETY: the pointer is null, or the address of a function with this signature.
    unsafe { std::mem::transmute::<*mut c_void, Option<ClockGettime>>(real) }
}
