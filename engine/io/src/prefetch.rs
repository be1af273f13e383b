//! A hint to load memory into the CPU's caches.

const CACHE_LINE_BYTES: usize = 64;

/// Starts to load the bytes of `value` into the CPU's caches, but not the memory that it points to. This does not wait,
/// so the cache misses overlap with each other and with the caller's work. It does nothing except on x86-64.
#[inline]
pub fn prefetch<T>(value: &T) {
    let first = core::ptr::from_ref(value).cast::<i8>();
    // The value need not begin at the start of a cache line, so it may reach into one more.
    for offset in (0..size_of::<T>() + CACHE_LINE_BYTES - 1).step_by(CACHE_LINE_BYTES) {
        prefetch_line(first.wrapping_add(offset));
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn prefetch_line(address: *const i8) {
    use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 CPU has SSE. The instruction is only a hint: it performs no memory access that the program
    // can observe and does not fault, whoever owns the address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address) }
}

#[cfg(not(target_arch = "x86_64"))]
fn prefetch_line(_: *const i8) {}
