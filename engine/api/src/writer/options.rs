//! The options of a writer.

use core::time::Duration;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The most entries that a writer may have in flight. A session remembers the offsets of that many.
pub(super) const ENTRIES_LIMIT: usize = 1024;

/// The way in which a writer holds its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriterMode {
    Shared,
    TakeOver { token: Option<u64> },
}

/// The options of a [`Writer`](crate::Writer): see [`Partition::writer_with`](crate::Partition::writer_with).
///
/// # Examples
/// ```
/// use std::time::Duration;
/// let epoch = 7; // from the database's own manifest
/// let options = tidelog_api::writes::WriterOptions::take_over_with(epoch).timeout(Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct WriterOptions {
    pub(super) mode: WriterMode,
    pub(super) timeout: Duration,
    pub(super) entries_in_flight: usize,
    /// The same for a partition with a state machine.
    pub(super) sends_in_flight: usize,
    pub(super) buffer_bytes: usize,
    pub(super) entry_bytes: usize,
}

impl WriterOptions {
    /// A writer that shares the partition. The records of other writers may lie between its own.
    pub const fn shared() -> WriterOptions {
        WriterOptions {
            mode: WriterMode::Shared,
            timeout: Duration::from_secs(30),
            entries_in_flight: 8,
            sends_in_flight: 256,
            buffer_bytes: 16 << 20,
            entry_bytes: 256 << 10,
        }
    }

    /// A writer that takes the partition over, with a token that the leader chooses.
    pub const fn take_over() -> WriterOptions {
        WriterOptions { mode: WriterMode::TakeOver { token: None }, ..WriterOptions::shared() }
    }

    /// A writer that takes the partition over with this token. It is refused unless every earlier token is lower.
    pub const fn take_over_with(token: u64) -> WriterOptions {
        WriterOptions { mode: WriterMode::TakeOver { token: Some(token) }, ..WriterOptions::shared() }
    }

    /// Sets the time without progress after which the writer gives up. The default is 30 s.
    pub const fn timeout(self, timeout: Duration) -> WriterOptions {
        WriterOptions { timeout, ..self }
    }

    /// Sets the number of entries in flight, from 1 to 1,024. Records wait, and are packed, only while that many are.
    /// The default is 8, and 256 with a state machine. Large results lower it, so that about 128 KiB of them are in flight.
    pub fn entries_in_flight(self, entries: usize) -> WriterOptions {
        let entries = entries.clamp(1, ENTRIES_LIMIT);
        WriterOptions { entries_in_flight: entries, sends_in_flight: entries, ..self }
    }

    /// Sets the bytes of unacknowledged records at which a send waits. The default is 16 MiB.
    pub const fn buffer_bytes(self, buffer_bytes: usize) -> WriterOptions {
        WriterOptions { buffer_bytes, ..self }
    }

    /// Sets the size up to which sends are packed into one entry, at most 2 MiB. The default is 256 KiB; 0 packs
    /// nothing.
    pub fn entry_bytes(self, bytes: usize) -> WriterOptions {
        WriterOptions { entry_bytes: bytes.min(PAYLOAD_BYTES_MAX), ..self }
    }
}
