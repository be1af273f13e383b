//! An allocator that counts its calls and the bytes in use, for tests and benchmarks.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// The counts are per thread, so that tests running in parallel do not affect each other.
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static ALLOCATION_COUNT: Cell<usize> = const { Cell::new(0) };
}

/// Records one call of the allocator. Only a call that allocates counts in `ALLOCATION_COUNT`.
fn record_call(allocated_bytes: usize, freed_bytes: usize) {
    ALLOCATION_COUNT.set(ALLOCATION_COUNT.get().wrapping_add(usize::from(allocated_bytes > 0)));
    LIVE_BYTES
        .set(LIVE_BYTES.get().wrapping_add_unsigned(allocated_bytes).wrapping_sub_unsigned(freed_bytes));
}

/// The system allocator with counters. A test installs it as the global allocator and reads [`allocated`].
#[derive(Debug)]
pub struct CountingAllocator;

/// The bytes that this thread has allocated minus those that it has freed, or 0 if [`CountingAllocator`] is not
/// installed.
pub fn allocated() -> isize {
    LIVE_BYTES.get()
}

/// The number of allocations and reallocations on this thread so far, or 0 if [`CountingAllocator`] is not installed.
pub fn allocations() -> usize {
    ALLOCATION_COUNT.get()
}

// SAFETY: every call is forwarded unchanged to the system allocator, whose result is returned.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_call(layout.size(), 0);
        // SAFETY: the caller upholds the contract of `GlobalAlloc` for the same arguments.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        record_call(0, layout.size());
        // SAFETY: as above; `ptr` came from `System` through `alloc` or `realloc`.
        unsafe { System.dealloc(ptr, layout) }
    }
    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        record_call(bytes, layout.size());
        // SAFETY: as above.
        unsafe { System.realloc(ptr, layout, bytes) }
    }
}
