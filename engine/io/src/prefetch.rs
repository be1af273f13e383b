//! CPU cache prefetch instructions.

use tidelog_types::memory::Prefetch;

const CACHE_LINE_BYTES: usize = 64;

/// Issues prefetch instructions on x86-64, and does nothing on other architectures.
#[derive(Clone, Copy, Debug)]
pub struct CpuPrefetcher;

impl CpuPrefetcher {
    /// Prefetches `count` values for writing, which takes exclusive ownership of their cache lines from other cores.
    /// The address need not be valid.
    ///
    /// An atomic operation waits for all earlier writes, so without this the CPU cannot hide their cache misses.
    #[inline]
    pub fn prefetch_for_write<T>(first: *const T, count: usize) {
        for offset in (0..count * size_of::<T>()).step_by(CACHE_LINE_BYTES) {
            prefetch_line_for_write(first.cast::<i8>().wrapping_add(offset));
        }
    }
}

impl Prefetch for CpuPrefetcher {
    #[inline]
    fn prefetch<T: ?Sized>(value: &T) {
        let first = core::ptr::from_ref(value).cast::<i8>();
        (0..size_of_val(value))
            .step_by(CACHE_LINE_BYTES)
            .for_each(|offset| prefetch_line(first.wrapping_add(offset)));
        prefetch_line(first.wrapping_add(size_of_val(value).saturating_sub(1)));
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

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
fn prefetch_line_for_write(at: *const i8) {
    // SAFETY: the instruction is a hint, as in `prefetch_line`. A CPU that does not support it treats it as a `nop`.
    unsafe { core::arch::asm!("prefetchw [{}]", in(reg) at, options(nostack, readonly, preserves_flags)) }
}

#[cfg(any(not(target_arch = "x86_64"), miri))]
fn prefetch_line_for_write(_: *const i8) {}
