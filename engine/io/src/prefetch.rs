//! The processor's instructions that fetch memory into its caches.

use tidelog_types::memory::Prefetch;

const LINE_BYTES: usize = 64;

/// Prefetches on x86-64. On other processors it does nothing.
#[derive(Clone, Copy, Debug)]
pub struct Processor;

impl Processor {
    /// Takes the memory of `count` values from the cache of another core, ahead of a write. The address need not be valid.
    ///
    /// An atomic operation waits for all writes before it, so the processor cannot hide their misses by itself.
    #[inline]
    pub fn claim<T>(first: *const T, count: usize) {
        for at in (0..count * size_of::<T>()).step_by(LINE_BYTES) {
            claim_line(first.cast::<i8>().wrapping_add(at));
        }
    }
}

impl Prefetch for Processor {
    #[inline]
    fn part<T: ?Sized>(part: &T) {
        let first = core::ptr::from_ref(part).cast::<i8>();
        (0..size_of_val(part)).step_by(LINE_BYTES).for_each(|at| line(first.wrapping_add(at)));
        line(first.wrapping_add(size_of_val(part).saturating_sub(1)));
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn line(at: *const i8) {
    use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has SSE. The instruction is a hint: it accesses no memory for the program and
    // does not fault, whoever owns the address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(at) }
}

#[cfg(not(target_arch = "x86_64"))]
fn line(_: *const i8) {}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
fn claim_line(at: *const i8) {
    // SAFETY: the instruction is a hint, as in `line`. A processor without it takes it for a `nop`.
    unsafe { core::arch::asm!("prefetchw [{}]", in(reg) at, options(nostack, readonly, preserves_flags)) }
}

#[cfg(any(not(target_arch = "x86_64"), miri))]
fn claim_line(_: *const i8) {}
