//! [`Cycle`] reads a partition twice: once to find the newest record of each key, and once to carry the survivors.
//!
//! If the log already has some entries of the cycle, both passes begin after them. That is enough, because a record is
//! only ever superseded by a later one.
//!
//! Nothing predicts how well the survivors compress. If they would not fit uncompressed, both passes first run without
//! appending anything, to measure them.

use super::codecs::compress;
use super::leader::{Entries, Failure, Leader};
use super::sorter::Budget;
use super::survivors::{Expiry, KeyScan, Survivors};
use bytes::Bytes;
use tidelog_protocol::Description;
use tidelog_protocol::carried::{SetBuilder, StoredRecord, visit_entry};
use tidelog_types::{
    Compaction, CompactionState, Index, Offset, OffsetAndEpoch, Offsets, RecordHeader, ReplicatedMs,
};

const PAGE_BYTES: usize = 1 << 20;
/// About the bytes that a record takes in a carried entry, apart from its key, value and headers.
const RECORD_FRAMING_BYTES: usize = 10;

/// The result of the first pass.
struct Scanned {
    /// The offset after the entries that were read.
    end: Offset,
    /// The stored size of those entries.
    bytes: u64,
    has_compressed_records: bool,
}

/// One leader's work on a cycle.
pub(super) struct Cycle<'a> {
    pub(super) leader: &'a Leader<'a>,
    /// The partition when that work began.
    pub(super) description: &'a Description,
}

impl Cycle<'_> {
    /// Continues the open cycle, or else runs a new one that ends at the last boundary of two entries up to `limit`.
    /// Returns the offsets of the new set, or `None` if `is_worthwhile` rejects that boundary.
    pub(super) async fn run(
        &self,
        expiry: Expiry,
        budget: Budget<'_>,
        (limit, is_worthwhile): (Offset, impl FnOnce(Offset) -> bool),
    ) -> Result<Option<Offsets>, Failure> {
        let Description { bounds, settings_version, compaction: CompactionState { set, open, .. }, .. } =
            *self.description;
        let random = self.leader.node.random();
        let mut scan = KeyScan::new(expiry, self.leader.node.random(), budget);
        let unscanned = open.map_or(Offsets { start: bounds.start, end: limit }, |last| Offsets {
            start: last.offsets.end,
            end: last.cycle.end,
        });
        let scanned @ Scanned { end, .. } = self.scan(&mut scan, unscanned).await?;
        match open {
            // A record that the scan had not seen would count as superseded.
            Some(last) if end < last.cycle.end => {
                return Err(format!("the log has no record at offset {end}").into());
            }
            None if end <= bounds.start || !is_worthwhile(end) => return Ok(None),
            _ => {}
        }
        let new_builder = || match open {
            Some(last) => SetBuilder::after(last, bounds.recovery_epoch, compress),
            None => {
                let offsets = Offsets { start: bounds.start, end };
                SetBuilder::new((random ^ random >> 64) as u64, offsets, bounds.recovery_epoch, compress)
            }
        };
        let pace = async |bytes| self.leader.pace(bytes).await;
        let mut survivors = scan.finish(pace).await?;
        let bytes_max = if open.is_some() { u64::MAX } else { self.set_bytes_max(&scanned) };
        if scanned.has_compressed_records
            && survivors.bytes() > bytes_max.min(self.description.cycle_room_bytes)
        {
            let bytes = self.measure(new_builder(), survivors).await?;
            if bytes > bytes_max {
                let reason = "more than the log's quota or retention by size allows";
                return Err(format!(
                    "the survivors would take {bytes} bytes once they are compressed again, {reason}"
                )
                .into());
            }
            self.leader.release_all();
            let mut scan = KeyScan::new(expiry, self.leader.node.random(), budget);
            if self.scan(&mut scan, Offsets { end, ..unscanned }).await?.end < end {
                return Err("the log was trimmed during the cycle".into());
            }
            survivors = scan.finish(pace).await?;
            self.reserve(bytes).await?;
        } else {
            self.reserve(survivors.bytes()).await?;
        }
        let mut builder = new_builder();
        self.carry(&mut builder, survivors, async |entries| self.leader.append(entries).await).await?;
        let cycle = builder.cycle();
        let compaction = Compaction {
            cycle: cycle.number,
            start: bounds.start,
            end: OffsetAndEpoch::new(cycle.end, bounds.recovery_epoch),
            replaces: set.map_or(Index::ZERO, |set| set.last),
            settings_version,
            oldest_tombstone: cycle.oldest_tombstone,
        };
        self.leader.end_cycle(compaction).await?;
        Ok(Some(Offsets { start: bounds.start, end: cycle.end }))
    }

    /// A producer may have compressed its records better than a cycle does. The new set may be more than a tenth larger
    /// than what it replaces only if it neither locks producers out nor makes the retention remove records.
    fn set_bytes_max(&self, scanned: &Scanned) -> u64 {
        let Description { settings, bytes, .. } = self.description;
        let limit = [settings.quota_bytes, settings.retention_bytes].into_iter().flatten().min();
        let later_bytes = bytes.saturating_sub(scanned.bytes);
        limit
            .map_or(u64::MAX, |limit| limit.get().saturating_sub(later_bytes))
            .max(scanned.bytes + scanned.bytes / 10)
    }

    /// Returns the size of the remaining entries of the cycle, without appending them.
    async fn measure(&self, mut builder: SetBuilder, survivors: Survivors) -> Result<u64, Failure> {
        let mut bytes = 0;
        let count = async |entries: Vec<Bytes>| {
            bytes += entries.iter().map(|entry| entry.len() as u64).sum::<u64>();
            Ok(())
        };
        self.carry(&mut builder, survivors, count).await?;
        Ok(bytes)
    }

    /// Reserves the space for `bytes` of survivors. The engine protects the disks in any case, but a cycle that it has to
    /// stop keeps its space until it can go on.
    async fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        // The scan may have taken long. Its file of keys is gone, but the free space may not show that yet.
        let room_now =
            self.leader.describe().await?.cycle_room_bytes.saturating_add(self.leader.release_all());
        let room_bytes = room_now.min(self.description.cycle_room_bytes);
        let reason = || format!("about {bytes} bytes survive, but the disks have room for only {room_bytes}");
        if self.leader.reserve(bytes, room_bytes) { Ok(()) } else { Err(reason().into()) }
    }

    async fn read(&self, from: Offset) -> Result<Entries, Failure> {
        let page = self.leader.read(from.into(), PAGE_BYTES).await?;
        if page.offsets.end <= from {
            return Err(format!("the log has no record at offset {from}").into());
        }
        Ok(page)
    }

    /// Calls `visit` with the records of an entry that are among `offsets`, until it fails. The decompression counts as
    /// work, so that a batch which expands a thousandfold gets no more time than the same records would uncompressed.
    async fn visit(
        &self,
        (header, payload): &(RecordHeader, Bytes),
        offsets: Offsets,
        mut visit: impl FnMut(StoredRecord<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        let decoded_bytes = visit_entry(header, payload, |record| {
            if result.is_ok() && offsets.start <= record.offset && record.offset < offsets.end {
                result = visit(record);
            }
        })?;
        result?;
        self.leader.pace(decoded_bytes.saturating_sub(payload.len())).await
    }

    /// Notes the records of the entries that end within `offsets`.
    async fn scan(&self, scan: &mut KeyScan<'_>, offsets: Offsets) -> Result<Scanned, Failure> {
        let mut scanned = Scanned { end: offsets.start, bytes: 0, has_compressed_records: false };
        while scanned.end < offsets.end {
            let page = self.read(scanned.end).await?;
            for entry @ (header, _) in &page.entries {
                if header.covered_offsets().end > offsets.end && self.description.compaction.open.is_none() {
                    return Ok(scanned);
                }
                let note = |record: StoredRecord<'_>| {
                    scanned.has_compressed_records |= record.codec > 0;
                    Ok(scan.note(&record, (record.view.content_bytes() + RECORD_FRAMING_BYTES) as u64)?)
                };
                self.visit(entry, Offsets { start: page.offsets.start, end: offsets.end }, note).await?;
                scanned.end = header.covered_offsets().end;
                scanned.bytes += header.record_bytes() as u64;
                if scanned.end >= offsets.end {
                    break;
                }
            }
            if page.entries.is_empty() {
                break; // a trim has removed all records
            }
        }
        Ok(scanned)
    }

    /// Builds the remaining entries of the cycle, and passes them to `emit`.
    async fn carry(
        &self,
        builder: &mut SetBuilder,
        mut survivors: Survivors,
        mut emit: impl AsyncFnMut(Vec<Bytes>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Offsets { start: mut from, end } = builder.remaining();
        let mut last_appended_at = ReplicatedMs(0);
        while from < end {
            let page = self.read(from).await?;
            for entry @ (header, _) in page.entries_below(end) {
                builder.begin_batch();
                let carry = |record: StoredRecord<'_>| match survivors.select(record)? {
                    Some(survivor) => Ok(builder.push(&survivor)?),
                    None => Ok(()),
                };
                self.visit(entry, Offsets { start: page.offsets.start, end }, carry).await?;
                last_appended_at = header.carried().map_or(header.timestamp, |carried| carried.newest);
                emit(builder.take_entries()).await?;
            }
            from = page.offsets.end;
        }
        builder.finish(end, last_appended_at)?;
        emit(builder.take_entries()).await
    }
}
