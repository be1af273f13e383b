//! [`Cycle`] reads a partition twice: once to find the newest record of each key, and once to carry the survivors.
//!
//! If the dirty records have more keys than the table holds, the cycle divides the log into windows whose keys fit. It
//! then reads the rest of the dirty records once more for each window, and still appends only one set.

use super::leader::{Entries, Failure, Leader};
use super::policy::Backlog;
use super::survivors::Survivors;
use tidelog_protocol::carried::{SetBuilder, visit_entry};
use tidelog_types::{Offset, Offsets, ReplicatedMs};

const PAGE_BYTES: usize = 1 << 20;

pub(super) struct Cycle<'a> {
    pub(super) leader: Leader<'a>,
    pub(super) survivors: Survivors,
    pub(super) backlog: Backlog,
}

impl Cycle<'_> {
    async fn read(&mut self, from: Offset) -> Result<Entries, Failure> {
        let page = self.leader.read(from.into(), PAGE_BYTES).await?;
        if page.offsets.end <= from {
            return Err(format!("the log has no record at offset {from}").into());
        }
        Ok(page)
    }

    /// Notes the keys of the dirty batches below the backlog's limit, and returns the offset at which the cycle ends.
    pub(super) async fn scan(&mut self) -> Result<Offset, Failure> {
        let start = self.backlog.dirty.start;
        let limit = self.backlog.limit;
        let mut end = start;
        while end < limit {
            let page = self.read(end).await?;
            for (header, payload) in &page.entries {
                let is_full = self.survivors.is_full();
                if header.covered_offsets().end > limit || is_full && self.backlog.may_divide_at(end) {
                    return Ok(end);
                }
                let mut can_be_carried = true;
                visit_entry(header, payload, |record| {
                    can_be_carried &= record.can_be_carried();
                    self.survivors.note(&record, !is_full);
                })?;
                if !can_be_carried && end == start {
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

    /// Appends the carried entries of the cycle with this `number`, which cover `offsets`.
    pub(super) async fn carry(&mut self, number: u64, offsets: Offsets) -> Result<(), Failure> {
        let mut builder = SetBuilder::new(number, offsets.start);
        let mut last_appended_at = ReplicatedMs(0);
        let mut rest = offsets;
        let needs_windows = self.survivors.has_missed_keys();
        while !rest.is_empty() {
            let window = if needs_windows { self.scan_window(rest).await? } else { rest };
            last_appended_at = last_appended_at.max(self.carry_window(&mut builder, window).await?);
            rest.start = window.end;
        }
        builder.finish(offsets.end, last_appended_at)?;
        self.leader.append(builder.take_entries()).await
    }

    /// Returns the first window of `offsets`, and fills the table with the newest offsets of that window's keys.
    async fn scan_window(&mut self, offsets: Offsets) -> Result<Offsets, Failure> {
        self.survivors.forget_keys();
        let mut from = offsets.start;
        let mut window_end = None;
        while from < offsets.end {
            let page = self.read(from).await?;
            for (header, payload) in page.entries_below(offsets.end) {
                if self.survivors.is_full() {
                    window_end.get_or_insert(header.covered_offsets().start);
                }
                visit_entry(header, payload, |record| self.survivors.note(&record, window_end.is_none()))?;
            }
            // The old set has each key once, so only a dirty record can be newer than one in the window.
            from = page.offsets.end.max(window_end.map_or(Offset::ZERO, |_| self.backlog.dirty.start));
        }
        Ok(Offsets { end: window_end.unwrap_or(offsets.end), ..offsets })
    }

    /// Carries the survivors of a window. Returns the time at which its last record was appended.
    async fn carry_window(
        &mut self,
        builder: &mut SetBuilder,
        window: Offsets,
    ) -> Result<ReplicatedMs, Failure> {
        let mut from = window.start;
        let mut last_appended_at = ReplicatedMs(0);
        while from < window.end {
            let page = self.read(from).await?;
            let unread = page.offsets.start..window.end;
            for (header, payload) in page.entries_below(window.end) {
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
        Ok(last_appended_at)
    }
}
