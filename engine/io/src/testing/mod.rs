//! Helpers for tests and benchmarks that need `unsafe` code, which only this crate may contain.
//!
//! Tidelog itself never calls them, so the linker omits them from production binaries. They are not a stable interface.

mod counting;
mod file_calls;
mod forbid;
mod held_file;

pub use counting::{CountingAllocator, allocated, allocations};
pub use file_calls::{FileCall, watch_file_calls};
pub use forbid::{IO_URING_SETUP, forbid};
pub use held_file::HeldFile;
