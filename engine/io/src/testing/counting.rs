//! An allocator that counts its calls and the bytes in use, for tests and benchmarks.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Each thread has its own count, so tests that run side by side do not disturb each other.
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static CALLS: Cell<usize> = const { Cell::new(0) };
}

fn count(taken: usize, freed: usize) {
    CALLS.set(CALLS.get().wrapping_add(usize::from(taken > 0)));
    LIVE.set(LIVE.get().wrapping_add_unsigned(taken).wrapping_sub_unsigned(freed));
}

/// The system allocator with counters. A test installs it as the global allocator and reads [`allocated`].
#[derive(Debug)]
pub struct CountingAllocator;

/// The bytes that this thread has allocated, less those that it has freed; 0 without [`CountingAllocator`].
pub fn allocated() -> isize {
    LIVE.get()
}

/// The allocations and reallocations of this thread so far; 0 without [`CountingAllocator`].
pub fn allocations() -> usize {
    CALLS.get()
}

// SAFETY: every call is forwarded unchanged to the system allocator, whose result is returned.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the contract of `GlobalAlloc` for the same arguments.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: as above; `at` came from `System` through `alloc` or `realloc`.
        unsafe { System.dealloc(at, layout) }
    }
    unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count(bytes, layout.size());
        // SAFETY: as above.
        unsafe { System.realloc(at, layout, bytes) }
    }
}
