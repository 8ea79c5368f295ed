//! Makes randomness and time deterministic on the threads that run a simulation.
//!
//! Hash maps, tokio's scheduler and thread-local generators get their seeds from `getrandom`. `Instant` and
//! `SystemTime` get the time from `clock_gettime`. This module defines both functions, which replaces the C
//! library's versions in the whole program. On a simulation thread, they return bytes derived from the seed,
//! and virtual time. On any other thread, they call the kernel.

// Replacing a function of the C library needs unsafe code.
#![allow(unsafe_code)]

use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime as kernel_time};

/// The wall-clock time at which every run starts: 2026-01-01, in seconds since 1970.
const WALL_BEGIN: u64 = 1_767_225_600;

const NANOS: u64 = 1_000_000_000;

thread_local! {
    /// The state of this thread's random generator, or `None` if the thread runs no simulation.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
    /// Virtual time in nanoseconds: since the machine's start, and since [`WALL_BEGIN`].
    static TIME: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Makes this thread a simulation thread, whose random bytes derive from `seed`.
pub fn begin(seed: u64) {
    RANDOM.set(Some(seed));
    TIME.set((NANOS, 0));
}

/// Sets this thread's clocks, in nanoseconds. `boot_nanos` is the running machine's own clock, and
/// `wall_nanos` is true time.
pub fn set_time(boot_nanos: u64, wall_nanos: u64) {
    TIME.set((boot_nanos, wall_nanos));
}

/// One step of splitmix64.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Replaces the C library's `getrandom`.
///
/// # Safety
/// `buffer` must point to `length` writable bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller owns these bytes for the time of the call.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    if let Ok(Some(mut state)) = RANDOM.try_with(Cell::get) {
        for chunk in bytes.chunks_mut(8) {
            let random = next(&mut state).to_le_bytes();
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
        RANDOM.set(Some(state));
        return isize::try_from(length).unwrap_or(isize::MAX);
    }
    match rustix::rand::getrandom(bytes, rustix::rand::GetRandomFlags::from_bits_retain(flags)) {
        Ok(filled) => isize::try_from(filled).unwrap_or(isize::MAX),
        Err(_) => -1,
    }
}

/// The C library's `struct timespec` on 64-bit machines.
#[repr(C)]
pub struct Timespec {
    seconds: i64,
    nanos: i64,
}

/// Replaces the C library's `clock_gettime`.
///
/// # Safety
/// `time` must point to a writable `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: i32, time: *mut Timespec) -> i32 {
    let wall = matches!(clock, 0 | 5);
    let simulated = matches!(RANDOM.try_with(Cell::get), Ok(Some(_)));
    let (seconds, nanos) = match clock {
        0 | 1 | 4..=7 if simulated => {
            let (boot, real) = TIME.try_with(Cell::get).unwrap_or_default();
            let shown = if wall { real.saturating_add(WALL_BEGIN * NANOS) } else { boot };
            (shown / NANOS, shown % NANOS)
        }
        known => {
            let kernel = kernel_time(match known {
                0 => ClockId::Realtime,
                2 => ClockId::ProcessCPUTime,
                3 => ClockId::ThreadCPUTime,
                5 => ClockId::RealtimeCoarse,
                6 => ClockId::MonotonicCoarse,
                7 => ClockId::Boottime,
                _ => ClockId::Monotonic,
            });
            (u64::try_from(kernel.tv_sec).unwrap_or(0), u64::try_from(kernel.tv_nsec).unwrap_or(0))
        }
    };
    let shown = Timespec {
        seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
        nanos: i64::try_from(nanos).unwrap_or(0),
    };
    // SAFETY: the caller owns what `time` points to for the time of the call.
    unsafe { time.write(shown) };
    0
}
