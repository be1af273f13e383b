//! The tags by which snapshot operations recognise their I/O completions.

use tidelog_io::{Io, IoTag, Op};

/// Allocates the I/O tags of snapshot operations.
#[derive(Debug, Default)]
pub(super) struct IoTags(u64);

impl IoTags {
    pub(super) fn submit(&mut self, io: &mut dyn Io, op: Op) -> u64 {
        self.0 += 1;
        io.submit(IoTag::engine(self.0), op);
        self.0
    }
}
