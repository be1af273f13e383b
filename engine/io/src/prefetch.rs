//! The processor's instruction that fetches memory into its caches.

use tidelog_types::memory::Prefetch;

const LINE_BYTES: usize = 64;

/// Prefetches on x86-64. On other processors it does nothing.
#[derive(Clone, Copy, Debug)]
pub struct Processor;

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
