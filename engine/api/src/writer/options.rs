//! The options of a writer.

use core::time::Duration;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The maximum number of entries that a writer may have in flight. To respond to retries, the partition remembers the
/// offsets of that many entries in the writer's session.
pub(super) const ENTRIES_IN_FLIGHT_MAX: usize = 1024;

/// Whether a writer shares its partition or acquires it exclusively.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriterMode {
    Shared,
    /// `token` is the fencing token to acquire the partition with, or `None` to let the leader choose it.
    Exclusive {
        token: Option<u64>,
    },
}

/// The options of a [`Writer`](crate::Writer): see [`Partition::writer_with`](crate::Partition::writer_with).
///
/// # Examples
/// ```
/// use std::time::Duration;
/// let epoch = 7; // from the database's own manifest
/// let options = tidelog_api::writes::WriterOptions::exclusive_with_token(epoch).timeout(Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct WriterOptions {
    pub(super) mode: WriterMode,
    pub(super) timeout: Duration,
    pub(super) entries_in_flight: usize,
    /// The limit that replaces `entries_in_flight` for full entries on a long network path.
    pub(super) long_path_entries: usize,
    pub(super) buffer_bytes: usize,
    pub(super) entry_bytes: usize,
}

impl WriterOptions {
    /// A writer that shares the partition. The records of other writers may be interleaved with its own.
    pub const fn shared() -> WriterOptions {
        WriterOptions {
            mode: WriterMode::Shared,
            timeout: Duration::from_secs(30),
            entries_in_flight: 8,
            long_path_entries: 64,
            buffer_bytes: 16 << 20,
            entry_bytes: 256 << 10,
        }
    }

    /// A writer that acquires the partition and fences earlier writers, with a fencing token that the leader chooses.
    pub const fn exclusive() -> WriterOptions {
        WriterOptions { mode: WriterMode::Exclusive { token: None }, ..WriterOptions::shared() }
    }

    /// A writer that acquires the partition with this fencing token. The acquisition is rejected unless every earlier
    /// token is lower.
    pub const fn exclusive_with_token(token: u64) -> WriterOptions {
        WriterOptions { mode: WriterMode::Exclusive { token: Some(token) }, ..WriterOptions::shared() }
    }

    pub(super) fn is_shared(&self) -> bool {
        self.mode == WriterMode::Shared
    }

    /// Sets the time without progress after which the writer gives up. The default is 30 s.
    pub const fn timeout(self, timeout: Duration) -> WriterOptions {
        WriterOptions { timeout, ..self }
    }

    /// Sets the maximum number of entries in flight, from 1 to 1,024. Records are queued and packed only while this
    /// limit is reached. The default is 8, and up to 64 if the leader is so far away that 8 full entries do not fill
    /// the network path.
    ///
    /// The writer keeps fewer entries in flight if the path would need more than about a second for them, or if the
    /// state machine returns large results, so that about 128 KiB of results are outstanding.
    pub fn entries_in_flight(self, entries: usize) -> WriterOptions {
        let entries = entries.clamp(1, ENTRIES_IN_FLIGHT_MAX);
        WriterOptions { entries_in_flight: entries, long_path_entries: entries, ..self }
    }

    /// Sets the number of unacknowledged record bytes at which a send waits. The default is 16 MiB.
    pub const fn buffer_bytes(self, buffer_bytes: usize) -> WriterOptions {
        WriterOptions { buffer_bytes, ..self }
    }

    /// Sets the size up to which sends are packed into one entry, at most 2 MiB. The default is 256 KiB; 0 disables
    /// packing. Entries are smaller if a state machine is slow or returns large results.
    pub fn entry_bytes(self, bytes: usize) -> WriterOptions {
        WriterOptions { entry_bytes: bytes.min(PAYLOAD_BYTES_MAX), ..self }
    }
}
