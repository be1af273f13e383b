//! [`Round`] reads a partition twice: once to find the newest record of each key, and once to carry the survivors.

use super::leader::{Entries, Failure, Leader};
use super::survivors::Survivors;
use tidelog_protocol::carried::{SetBuilder, visit_entry};
use tidelog_types::{Offset, Offsets, ReplicatedMs};

const PAGE_BYTES: usize = 1 << 20;

pub(super) struct Round<'a> {
    pub(super) leader: Leader<'a>,
    pub(super) survivors: Survivors,
}

impl Round<'_> {
    async fn read(&mut self, from: Offset) -> Result<Entries, Failure> {
        let page = self.leader.read(from.into(), PAGE_BYTES).await?;
        if page.offsets.end <= from {
            return Err(format!("the log has no record at offset {from}").into());
        }
        Ok(page)
    }

    /// Notes the keys of the batches that lie within `dirty`, as far as there is memory for them. Returns the offset
    /// after the last of these batches.
    pub(super) async fn scan(&mut self, dirty: Offsets) -> Result<Offset, Failure> {
        let mut end = dirty.start;
        while end < dirty.end {
            let page = self.read(end).await?;
            for (header, payload) in &page.entries {
                if header.covered_offsets().end > dirty.end || self.survivors.is_full() {
                    return Ok(end);
                }
                let mut can_be_carried = true;
                visit_entry(header, payload, |record| {
                    can_be_carried &= record.can_be_carried();
                    self.survivors.note(&record);
                })?;
                if !can_be_carried && end == dirty.start {
                    let offset = header.offset;
                    return Err(
                        format!("a record in the batch at offset {offset} exceeds 2 MiB with gzip").into()
                    );
                } else if !can_be_carried {
                    return Ok(end);
                }
                end = header.covered_offsets().end;
            }
            if page.entries.is_empty() {
                break; // a trim has removed all records
            }
        }
        Ok(end)
    }

    /// Appends the carried entries of the round with this `number`, which cover `offsets`.
    pub(super) async fn carry(&mut self, number: u64, offsets: Offsets) -> Result<(), Failure> {
        let mut builder = SetBuilder::new(number, offsets.start);
        let (mut from, mut last_appended_at) = (offsets.start, ReplicatedMs(0));
        while from < offsets.end {
            let page = self.read(from).await?;
            let unread = page.offsets.start..offsets.end;
            for (header, payload) in &page.entries {
                if header.covered_offsets().start >= offsets.end {
                    break;
                }
                let mut result = Ok(());
                visit_entry(header, payload, |record| {
                    if result.is_ok()
                        && unread.contains(&record.offset)
                        && let Some(survivor) = self.survivors.select(record)
                    {
                        result = builder.push(&survivor);
                    }
                })?;
                result?;
                last_appended_at = header.carried().map_or(header.timestamp, |carried| carried.newest);
                self.leader.append(builder.take_entries()).await?;
            }
            from = page.offsets.end;
        }
        builder.finish(offsets.end, last_appended_at)?;
        self.leader.append(builder.take_entries()).await
    }
}
