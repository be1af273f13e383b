//! Determines which segments make up the WAL: those of the newest epoch in use, and the known-durable part of each
//! earlier epoch.
//!
//! The segment headers of each WAL epoch record where the previous epoch ends. All other segments are leftovers: they
//! belong to an epoch whose recovery did not finish, or lie after the recorded end of their epoch. This module does no
//! I/O; it only turns segment headers into lists.

use crate::format::SegmentHeader;
use tidelog_types::Lsn;

/// The part of the WAL that one epoch wrote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct EpochPart {
    pub(crate) epoch: u64,
    /// Its segments, as indexes into the list of headers. They are contiguous and in LSN order.
    pub(crate) segments: Vec<usize>,
    /// The LSN of its first batch.
    pub(crate) start: Lsn,
    /// The end of its known-durable part, as recorded by the next epoch, or `None` for the newest epoch.
    pub(crate) end: Option<Lsn>,
    /// The end of the previous epoch, according to this epoch's segments.
    pub(crate) prev_epoch_end: Lsn,
    /// The LSN up to which its segment headers say that it was durable, or 0 if no header says so.
    pub(crate) durable: Lsn,
}

/// The epochs of the WAL, and the leftover segments.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct EpochChain {
    /// Oldest first.
    pub(crate) parts: Vec<EpochPart>,
    /// The leftover segments, as indexes into the list of headers.
    pub(crate) leftovers: Vec<usize>,
}

/// The reason why segment headers do not form a WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChainError {
    /// No segment contains this LSN, although one should.
    Missing(Lsn),
    /// The segment at this index in the list of headers contradicts another segment of its epoch.
    Contradiction(usize),
}

/// The position from which the WAL is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScanStart {
    /// From its very first batch, which requires that nothing has been reclaimed.
    Beginning,
    /// From the LSN of a checkpoint, which lies in the first of the given segments.
    Checkpoint(Lsn),
}

/// Builds the chain that ends with `newest_epoch`, or an empty chain if that is 0. `headers` must be sorted by base
/// LSN.
pub(crate) fn build_chain(
    headers: &[SegmentHeader],
    newest_epoch: u64,
    scan_start: ScanStart,
) -> Result<EpochChain, ChainError> {
    let mut parts = Vec::new();
    let mut is_in_chain = vec![false; headers.len()];
    let mut epoch = newest_epoch;
    let mut end = None;
    // Walk backwards from the newest epoch. `end` is the end of `epoch`, as the epoch after it recorded it.
    while epoch > 0 {
        let part = epoch_part(headers, epoch, end)?;
        for &segment_index in &part.segments {
            if let Some(is_in_chain) = is_in_chain.get_mut(segment_index) {
                *is_in_chain = true;
            }
        }
        check_durable_lsns(headers, &part, scan_start)?;
        let prev_epoch_end = part.prev_epoch_end;
        let first_segment = part.segments.first().copied().unwrap_or_default();
        epoch = 0; // ends the walk, unless a previous epoch is found below
        if let (ScanStart::Checkpoint(checkpoint_lsn), 0) = (scan_start, first_segment) {
            // The checkpoint lies in this epoch, so nothing before it is read.
            if part.end.is_some_and(|end| end < checkpoint_lsn) {
                return Err(ChainError::Missing(checkpoint_lsn));
            }
            parts.push(EpochPart { start: checkpoint_lsn, ..part });
            break;
        }
        parts.push(part);
        if prev_epoch_end > Lsn(0) {
            let last_byte = Lsn(prev_epoch_end.0 - 1);
            // Leftovers of failed recoveries never overlap earlier segments, so at most one segment matches.
            let containing_segment = headers.iter().find(|h| h.base <= last_byte && last_byte < h.end());
            epoch = containing_segment.ok_or(ChainError::Missing(last_byte))?.epoch;
            end = Some(prev_epoch_end);
        }
    }
    parts.reverse();
    let leftovers = is_in_chain
        .iter()
        .enumerate()
        .filter(|(_, is_in_chain)| !**is_in_chain)
        .map(|(index, _)| index)
        .collect();
    Ok(EpochChain { parts, leftovers })
}

/// Groups the retained segments of the epochs up to `newest_epoch` into contiguous ranges, oldest first. The segments
/// between two ranges may have been reclaimed. A range has no known end unless it is the last one of an earlier epoch.
pub(crate) fn retained_ranges(headers: &[SegmentHeader], newest_epoch: u64) -> Vec<EpochPart> {
    let mut ranges: Vec<EpochPart> = Vec::new();
    // The loop runs backwards. These are the epoch of the segment visited last, the end of that epoch if it is known,
    // and the end of the epoch before it.
    let mut epoch = None;
    let mut end = None;
    let mut prev_epoch_end = Lsn(u64::MAX);
    let mut next_base = None;
    for (index, header) in headers.iter().enumerate().rev().filter(|(_, header)| header.epoch <= newest_epoch)
    {
        if epoch != Some(header.epoch) {
            if header.base >= prev_epoch_end {
                continue; // a leftover
            }
            end = (prev_epoch_end <= header.end()).then_some(prev_epoch_end);
            (epoch, prev_epoch_end, next_base) = (Some(header.epoch), header.prev_epoch_end, None);
        }
        if next_base.replace(header.base) != Some(header.end()) {
            let epoch = header.epoch;
            let start = header.start();
            let end = end.take();
            ranges.push(EpochPart {
                epoch,
                segments: Vec::new(),
                start,
                end,
                prev_epoch_end,
                durable: Lsn(0),
            });
        }
        if let Some(range) = ranges.last_mut() {
            range.segments.push(index);
            (range.start, range.durable) = (header.start(), range.durable.max(header.durable));
        }
    }
    ranges.reverse();
    ranges.iter_mut().for_each(|range| range.segments.reverse());
    ranges
}

/// Checks that the durable LSN in each segment header lies in an existing segment of the same epoch. This detects lost
/// segments, because a segment that was in use is never removed before later ones unless a checkpoint replaces it.
fn check_durable_lsns(
    headers: &[SegmentHeader],
    part: &EpochPart,
    scan_start: ScanStart,
) -> Result<(), ChainError> {
    let start_lsn = match scan_start {
        ScanStart::Beginning => Lsn(0),
        ScanStart::Checkpoint(checkpoint_lsn) => checkpoint_lsn,
    };
    let epoch_headers = || part.segments.iter().filter_map(|&index| headers.get(index));
    for header in epoch_headers().filter(|h| h.durable > Lsn(0)) {
        let last_byte = Lsn(header.durable.0 - 1);
        if last_byte >= start_lsn && !epoch_headers().any(|h| h.base <= last_byte && last_byte < h.end()) {
            return Err(ChainError::Missing(last_byte));
        }
    }
    Ok(())
}

/// Collects the segments of `epoch` that begin before `end`, and checks that they are consistent and contiguous.
fn epoch_part(headers: &[SegmentHeader], epoch: u64, end: Option<Lsn>) -> Result<EpochPart, ChainError> {
    let mut segments = Vec::new();
    let mut part_from_first_header: Option<EpochPart> = None;
    let mut prev_segment_end = Lsn(0);
    let mut durable = Lsn(0);
    for (index, header) in headers.iter().enumerate() {
        if header.epoch != epoch || end.is_some_and(|end| header.base >= end) {
            continue;
        }
        match &part_from_first_header {
            None => {
                part_from_first_header = Some(EpochPart {
                    epoch,
                    segments: Vec::new(),
                    start: header.start(),
                    end,
                    prev_epoch_end: header.prev_epoch_end,
                    durable: Lsn(0),
                });
            }
            Some(first) if first.prev_epoch_end != header.prev_epoch_end => {
                return Err(ChainError::Contradiction(index));
            }
            Some(_) if header.base > prev_segment_end => return Err(ChainError::Missing(prev_segment_end)),
            Some(_) if header.base < prev_segment_end => return Err(ChainError::Contradiction(index)),
            Some(_) => {}
        }
        prev_segment_end = header.end();
        segments.push(index);
        durable = durable.max(header.durable);
    }
    let part = part_from_first_header.ok_or(ChainError::Missing(end.unwrap_or_default()))?;
    if let Some(end) = end
        && (prev_segment_end < end || end < part.start)
    {
        return Err(ChainError::Missing(Lsn(end.0.saturating_sub(1))));
    }
    Ok(EpochPart { segments, durable, ..part })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(headers: &[SegmentHeader], newest: u64) -> Result<EpochChain, ChainError> {
        super::build_chain(headers, newest, ScanStart::Beginning)
    }

    const MIB: u64 = 1 << 20;

    /// The header of a 1 MiB segment whose base LSN is `base` MiB.
    fn header(base: u64, epoch: u64, prev_epoch_end: u64) -> SegmentHeader {
        SegmentHeader { epoch, prev_epoch_end: Lsn(prev_epoch_end), ..SegmentHeader::nth(base, MIB) }
    }

    /// Each epoch of `chain`, with the indexes of its segments.
    fn parts(chain: &EpochChain) -> Vec<(u64, Vec<usize>)> {
        chain.parts.iter().map(|p| (p.epoch, p.segments.clone())).collect()
    }

    #[test]
    fn truncated_tails_and_failed_recoveries_are_leftovers() {
        let epoch1_end = MIB + 12288;
        let headers = [
            header(0, 1, 0),
            header(1, 1, 0),
            header(2, 1, 0),          // after the recorded end of epoch 1
            header(3, 2, epoch1_end), // a recovery that did not finish
            header(4, 3, epoch1_end),
            header(5, 3, epoch1_end),
        ];
        let result = chain(&headers, 3).unwrap();
        assert_eq!(parts(&result), [(1, vec![0, 1]), (3, vec![4, 5])]);
        assert_eq!(result.leftovers, [2, 3]);
        assert_eq!(result.parts[0].end, Some(Lsn(epoch1_end)));
        assert_eq!(result.parts[1].end, None);
        let only_first_epoch = chain(&headers, 1).unwrap();
        assert_eq!(parts(&only_first_epoch), [(1, vec![0, 1, 2])]);
        assert_eq!(only_first_epoch.leftovers, [3, 4, 5]);
    }

    #[test]
    fn missing_segment_is_detected() {
        // A gap within an epoch.
        assert_eq!(chain(&[header(0, 1, 0), header(2, 1, 0)], 1), Err(ChainError::Missing(Lsn(MIB))));
        // The previous epoch is missing entirely, or its segments end before its recorded end.
        assert_eq!(chain(&[header(4, 2, MIB)], 2), Err(ChainError::Missing(Lsn(MIB - 1))));
        let ends_too_early = [header(0, 1, 0), header(4, 2, MIB + 8192)];
        assert_eq!(chain(&ends_too_early, 2), Err(ChainError::Missing(Lsn(MIB + 8191))));
        // Two segments of one epoch disagree about the end of the previous epoch.
        assert_eq!(chain(&[header(0, 1, 0), header(1, 1, 4096)], 1), Err(ChainError::Contradiction(1)));
    }

    #[test]
    fn log_may_start_after_reclaimed_segments() {
        let epoch1_end = 2 * MIB + 12288;
        let headers = [header(2, 1, 0), header(4, 2, epoch1_end), header(5, 2, epoch1_end)];
        let ranges = |headers: &[SegmentHeader]| -> Vec<_> {
            retained_ranges(headers, 2)
                .into_iter()
                .map(|range| (range.epoch, range.segments, range.end))
                .collect()
        };
        assert_eq!(ranges(&headers), [(1, vec![0], Some(Lsn(epoch1_end))), (2, vec![1, 2], None)]);
        assert_eq!(ranges(&headers[1..]), [(2, vec![0, 1], None)]);
        assert_eq!(
            super::build_chain(&headers[1..], 2, ScanStart::Beginning),
            Err(ChainError::Missing(Lsn(epoch1_end - 1)))
        );
        // The second segment lies after the end of its epoch, and the last one belongs to an unfinished recovery.
        let with_gaps = [
            header(0, 1, 0),
            header(3, 1, 0),
            header(4, 2, epoch1_end),
            header(6, 2, epoch1_end),
            header(7, 3, epoch1_end),
        ];
        assert_eq!(ranges(&with_gaps), [(1, vec![0], None), (2, vec![2], None), (2, vec![3], None)]);
        assert_eq!(
            super::build_chain(&with_gaps, 2, ScanStart::Beginning),
            Err(ChainError::Missing(Lsn(5 * MIB)))
        );
        let checkpoint = Lsn(2 * MIB + 8192);
        let from_checkpoint = super::build_chain(&headers, 2, ScanStart::Checkpoint(checkpoint)).unwrap();
        assert_eq!(
            (from_checkpoint.parts.len(), from_checkpoint.parts[0].start, from_checkpoint.parts[0].end),
            (2, checkpoint, Some(Lsn(epoch1_end)))
        );
        let from_newest_epoch =
            super::build_chain(&headers[1..], 2, ScanStart::Checkpoint(Lsn(4 * MIB + 8192))).unwrap();
        assert_eq!(
            (from_newest_epoch.parts.len(), from_newest_epoch.parts[0].start),
            (1, Lsn(4 * MIB + 8192))
        );
        let past_epoch_end = super::build_chain(&headers, 2, ScanStart::Checkpoint(Lsn(epoch1_end + 4096)));
        assert_eq!(past_epoch_end, Err(ChainError::Missing(Lsn(epoch1_end + 4096))));
    }

    /// Regression test. The second segment of an epoch is prepared while the first is in use. If the first was missing,
    /// the second used to look like the leftover of an unfinished recovery.
    #[test]
    fn prepared_segment_reveals_loss_of_its_predecessor() {
        let epoch1_end = MIB + 12288;
        let prepared = |durable| SegmentHeader { durable: Lsn(durable), ..header(5, 2, epoch1_end) };
        let durable_lsn = 4 * MIB + 16384;
        let all_headers = [header(0, 1, 0), header(1, 1, 0), header(4, 2, epoch1_end), prepared(durable_lsn)];
        assert_eq!(chain(&all_headers, 2).unwrap().parts[1].durable, Lsn(durable_lsn));
        let with_gap = [header(0, 1, 0), header(1, 1, 0), prepared(durable_lsn)];
        assert_eq!(chain(&with_gap, 2), Err(ChainError::Missing(Lsn(durable_lsn - 1))));
        let checkpoint_before_gap = super::build_chain(&with_gap, 2, ScanStart::Checkpoint(Lsn(8192)));
        assert_eq!(
            checkpoint_before_gap,
            Err(ChainError::Missing(Lsn(durable_lsn - 1))),
            "a checkpoint covers only the segments before it"
        );
        let checkpoint_after_gap =
            super::build_chain(&with_gap[2..], 2, ScanStart::Checkpoint(Lsn(5 * MIB + 8192)));
        assert_eq!(checkpoint_after_gap.unwrap().parts.len(), 1);
        let unfinished = [header(0, 1, 0), header(1, 1, 0), prepared(0)];
        assert_eq!(
            chain(&unfinished, 2).unwrap().parts[1].segments,
            [2],
            "an unfinished recovery records no durable LSN"
        );
    }

    #[test]
    fn chain_is_empty_without_epoch_in_use() {
        let result = chain(&[header(0, 1, 0)], 0).unwrap();
        assert!(result.parts.is_empty());
        assert_eq!(result.leftovers, [0]);
    }
}
