//! The evidence that a crash has torn the WAL's last writes.
//!
//! A suspect entry may have been unreadable, or may have been proven durable and rewritten by an earlier recovery. Only
//! the recovery directly after the crash can tell that it looks like an interrupted write, so that recovery records the
//! fact in a `Torn` record. A replica may give up such entries without an operator
//! (`docs/internals/design/corruption.md`).

use crate::index::partitions::PartitionIndexes;
use crate::scan::salvage::{SalvagedContent, SalvagedItem, lost_entries_record};
use tidelog_types::{RecordHeader, RecordKind};

/// Collects the entries that the suspect batches of one recovery have lost.
#[derive(Debug, Default)]
pub(crate) struct TornWrites {
    records: Vec<RecordHeader>,
    /// Whether a read has failed. The unread bytes may be intact, or may prove that the earlier batches were durable.
    has_read_error: bool,
}

impl TornWrites {
    /// Adds the items of a suspect batch. A lost copy of an older entry does not count.
    pub(crate) fn add(&mut self, items: &[SalvagedItem], has_read_error: bool) {
        self.has_read_error |= has_read_error;
        for item in items {
            if let SalvagedContent::Corrupt { first, last, generation, moved: false, .. } = item.content {
                self.records.push(lost_entries_record(
                    RecordKind::Torn,
                    item.partition,
                    first,
                    last,
                    generation,
                ));
            }
        }
    }

    /// Returns the `Torn` records for the entries that are still in their logs after the replay.
    pub(crate) fn into_records(mut self, partitions: &PartitionIndexes) -> Vec<RecordHeader> {
        let is_in_log = |record: &RecordHeader| {
            partitions
                .get(record.partition)
                .is_some_and(|log| log.generation_at(record.index) == Some(record.generation))
        };
        self.records.retain(|record| !self.has_read_error && is_in_log(record));
        self.records
    }
}
