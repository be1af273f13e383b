//! The segments that make up the WAL: the newest epoch in use, and the proven part of each epoch before it.
//!
//! Each epoch's segments say where the previous epoch ends. All other segments are left over: epochs whose opening did
//! not finish, and tails after a proven end. This module does no I/O; it turns headers into lists.

use crate::format::SegmentHeader;
use tidelog_types::Lsn;

/// An epoch's part of the WAL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct EpochPart {
    pub(crate) epoch: u64,
    /// Its segments, as positions in the list of headers, ascending and contiguous.
    pub(crate) segments: Vec<usize>,
    /// The position of its first batch.
    pub(crate) start: Lsn,
    /// The end of its proven part, or `None` for the newest epoch.
    pub(crate) end: Option<Lsn>,
    /// The end of the previous epoch, according to this epoch's segments.
    pub(crate) prev_epoch_end: Lsn,
    /// The position up to which its segment headers say that it was durable, or 0 if none says so.
    pub(crate) durable: Lsn,
}

/// The epochs of the WAL, and the left-over segments.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct EpochChain {
    /// Oldest first.
    pub(crate) parts: Vec<EpochPart>,
    /// The left-over segments, as positions in the list of headers.
    pub(crate) left_over: Vec<usize>,
}

/// The reason why segment headers do not form a WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChainError {
    /// No segment holds this position, and one should.
    Missing(Lsn),
    /// The segment at this place in the list contradicts another one of its epoch.
    Contradiction(usize),
}

/// The position from which the WAL is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScanStart {
    /// From its very first batch. Nothing was reclaimed.
    Beginning,
    /// From a checkpoint's position, which the first of the headers holds.
    Checkpoint(Lsn),
}

/// Builds the chain that ends with epoch `newest`, or an empty one for 0. `headers` ascend by base.
pub(crate) fn chain(
    headers: &[SegmentHeader],
    newest: u64,
    from: ScanStart,
) -> Result<EpochChain, ChainError> {
    let mut parts = Vec::new();
    let mut used = vec![false; headers.len()];
    let (mut epoch, mut end) = (newest, None);
    while epoch > 0 {
        let part = part(headers, epoch, end)?;
        for &at in &part.segments {
            if let Some(used) = used.get_mut(at) {
                *used = true;
            }
        }
        check_durable_positions(headers, &part, from)?;
        let prev = part.prev_epoch_end;
        let oldest = part.segments.first().copied().unwrap_or_default();
        epoch = 0;
        if let (ScanStart::Checkpoint(at), 0) = (from, oldest) {
            // The checkpoint lies in this epoch, so nothing before it is read.
            if part.end.is_some_and(|end| end < at) {
                return Err(ChainError::Missing(at));
            }
            parts.push(EpochPart { start: at, ..part });
            break;
        }
        parts.push(part);
        if prev > Lsn(0) {
            let last = Lsn(prev.0 - 1);
            // Leftovers of failed openings never overlap with what was there before them.
            let holder = headers.iter().find(|h| h.base <= last && last < h.end());
            epoch = holder.ok_or(ChainError::Missing(last))?.epoch;
            end = Some(prev);
        }
    }
    parts.reverse();
    let left_over = used.iter().enumerate().filter(|(_, used)| !**used).map(|(at, _)| at).collect();
    Ok(EpochChain { parts, left_over })
}

/// The runs of contiguous segments that are kept of the epochs up to `newest`, oldest first. Any segment between them
/// may have been reclaimed. A run has no known end unless it is the last of an earlier epoch.
pub(crate) fn kept(headers: &[SegmentHeader], newest: u64) -> Vec<EpochPart> {
    let mut runs: Vec<EpochPart> = Vec::new();
    // The epoch of the segment after this one, the end of that epoch if it is known, and the end of the one before.
    let (mut epoch, mut end, mut prev_epoch_end) = (None, None, Lsn(u64::MAX));
    let mut reached = None;
    for (at, header) in headers.iter().enumerate().rev().filter(|(_, header)| header.epoch <= newest) {
        if epoch != Some(header.epoch) {
            if header.base >= prev_epoch_end {
                continue; // left over
            }
            end = (prev_epoch_end <= header.end()).then_some(prev_epoch_end);
            (epoch, prev_epoch_end, reached) = (Some(header.epoch), header.prev_epoch_end, None);
        }
        if reached.replace(header.base) != Some(header.end()) {
            let (epoch, start, end) = (header.epoch, header.start(), end.take());
            runs.push(EpochPart { epoch, segments: Vec::new(), start, end, prev_epoch_end, durable: Lsn(0) });
        }
        if let Some(run) = runs.last_mut() {
            run.segments.push(at);
            (run.start, run.durable) = (header.start(), run.durable.max(header.durable));
        }
    }
    runs.reverse();
    runs.iter_mut().for_each(|run| run.segments.reverse());
    runs
}

/// Checks that the durable position in each segment header lies in an existing segment of the same epoch. A segment
/// that was in use is never removed before later ones, unless a checkpoint replaces it.
fn check_durable_positions(
    headers: &[SegmentHeader],
    part: &EpochPart,
    from: ScanStart,
) -> Result<(), ChainError> {
    let begins = match from {
        ScanStart::Beginning => Lsn(0),
        ScanStart::Checkpoint(at) => at,
    };
    let own = || part.segments.iter().filter_map(|&at| headers.get(at));
    for header in own().filter(|h| h.durable > Lsn(0)) {
        let last = Lsn(header.durable.0 - 1);
        if last >= begins && !own().any(|h| h.base <= last && last < h.end()) {
            return Err(ChainError::Missing(last));
        }
    }
    Ok(())
}

fn part(headers: &[SegmentHeader], epoch: u64, end: Option<Lsn>) -> Result<EpochPart, ChainError> {
    let mut segments = Vec::new();
    let mut found: Option<EpochPart> = None;
    let (mut reached, mut durable) = (Lsn(0), Lsn(0));
    for (at, header) in headers.iter().enumerate() {
        if header.epoch != epoch || end.is_some_and(|end| header.base >= end) {
            continue;
        }
        match &found {
            None => {
                found = Some(EpochPart {
                    epoch,
                    segments: Vec::new(),
                    start: header.start(),
                    end,
                    prev_epoch_end: header.prev_epoch_end,
                    durable: Lsn(0),
                });
            }
            Some(first) if first.prev_epoch_end != header.prev_epoch_end => {
                return Err(ChainError::Contradiction(at));
            }
            Some(_) if header.base > reached => return Err(ChainError::Missing(reached)),
            Some(_) if header.base < reached => return Err(ChainError::Contradiction(at)),
            Some(_) => {}
        }
        reached = header.end();
        segments.push(at);
        durable = durable.max(header.durable);
    }
    let part = found.ok_or(ChainError::Missing(end.unwrap_or_default()))?;
    if let Some(end) = end
        && (reached < end || end < part.start)
    {
        return Err(ChainError::Missing(Lsn(end.0.saturating_sub(1))));
    }
    Ok(EpochPart { segments, durable, ..part })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(headers: &[SegmentHeader], newest: u64) -> Result<EpochChain, ChainError> {
        super::chain(headers, newest, ScanStart::Beginning)
    }

    const MIB: u64 = 1 << 20;

    /// A header of 1 MiB at `base` MiB.
    fn header(base: u64, epoch: u64, prev_epoch_end: u64) -> SegmentHeader {
        SegmentHeader { epoch, prev_epoch_end: Lsn(prev_epoch_end), ..SegmentHeader::nth(base, MIB) }
    }

    fn parts(chain: &EpochChain) -> Vec<(u64, Vec<usize>)> {
        chain.parts.iter().map(|p| (p.epoch, p.segments.clone())).collect()
    }

    #[test]
    fn tails_and_failed_openings_are_left_over() {
        let end1 = MIB + 12288;
        let headers = [
            header(0, 1, 0),
            header(1, 1, 0),
            header(2, 1, 0),    // behind epoch 1's proven end
            header(3, 2, end1), // an opening that did not end
            header(4, 3, end1),
            header(5, 3, end1),
        ];
        let got = chain(&headers, 3).unwrap();
        assert_eq!(parts(&got), [(1, vec![0, 1]), (3, vec![4, 5])]);
        assert_eq!(got.left_over, [2, 3]);
        assert_eq!(got.parts[0].end, Some(Lsn(end1)));
        assert_eq!(got.parts[1].end, None);
        let failed = chain(&headers, 1).unwrap();
        assert_eq!(parts(&failed), [(1, vec![0, 1, 2])]);
        assert_eq!(failed.left_over, [3, 4, 5]);
    }

    #[test]
    fn a_missing_segment_is_noticed() {
        assert_eq!(chain(&[header(0, 1, 0), header(2, 1, 0)], 1), Err(ChainError::Missing(Lsn(MIB))));
        assert_eq!(chain(&[header(4, 2, MIB)], 2), Err(ChainError::Missing(Lsn(MIB - 1))));
        let short = [header(0, 1, 0), header(4, 2, MIB + 8192)];
        assert_eq!(chain(&short, 2), Err(ChainError::Missing(Lsn(MIB + 8191))));
        assert_eq!(chain(&[header(0, 1, 0), header(1, 1, 4096)], 1), Err(ChainError::Contradiction(1)));
    }

    #[test]
    fn a_log_may_begin_behind_what_was_given_back() {
        let end1 = 2 * MIB + 12288;
        let headers = [header(2, 1, 0), header(4, 2, end1), header(5, 2, end1)];
        let runs = |headers: &[SegmentHeader]| -> Vec<_> {
            kept(headers, 2).into_iter().map(|run| (run.epoch, run.segments, run.end)).collect()
        };
        assert_eq!(runs(&headers), [(1, vec![0], Some(Lsn(end1))), (2, vec![1, 2], None)]);
        assert_eq!(runs(&headers[1..]), [(2, vec![0, 1], None)]);
        assert_eq!(
            super::chain(&headers[1..], 2, ScanStart::Beginning),
            Err(ChainError::Missing(Lsn(end1 - 1)))
        );
        // The second segment is a tail behind its epoch's end, and the last one is of an unfinished opening.
        let holes =
            [header(0, 1, 0), header(3, 1, 0), header(4, 2, end1), header(6, 2, end1), header(7, 3, end1)];
        assert_eq!(runs(&holes), [(1, vec![0], None), (2, vec![2], None), (2, vec![3], None)]);
        assert_eq!(super::chain(&holes, 2, ScanStart::Beginning), Err(ChainError::Missing(Lsn(5 * MIB))));
        let at = Lsn(2 * MIB + 8192);
        let behind = super::chain(&headers, 2, ScanStart::Checkpoint(at)).unwrap();
        assert_eq!(
            (behind.parts.len(), behind.parts[0].start, behind.parts[0].end),
            (2, at, Some(Lsn(end1)))
        );
        let within = super::chain(&headers[1..], 2, ScanStart::Checkpoint(Lsn(4 * MIB + 8192))).unwrap();
        assert_eq!((within.parts.len(), within.parts[0].start), (1, Lsn(4 * MIB + 8192)));
        let cut_off = super::chain(&headers, 2, ScanStart::Checkpoint(Lsn(end1 + 4096)));
        assert_eq!(cut_off, Err(ChainError::Missing(Lsn(end1 + 4096))));
    }

    /// The second segment of an epoch is prepared while the first is in use. With the first one missing, it used to
    /// look like the leftover of an unfinished opening.
    #[test]
    fn a_prepared_segment_tells_of_the_written_one_before_it() {
        let end1 = MIB + 12288;
        let prepared = |durable| SegmentHeader { durable: Lsn(durable), ..header(5, 2, end1) };
        let written = 4 * MIB + 16384;
        let all = [header(0, 1, 0), header(1, 1, 0), header(4, 2, end1), prepared(written)];
        assert_eq!(chain(&all, 2).unwrap().parts[1].durable, Lsn(written));
        let without = [header(0, 1, 0), header(1, 1, 0), prepared(written)];
        assert_eq!(chain(&without, 2), Err(ChainError::Missing(Lsn(written - 1))));
        let before = super::chain(&without, 2, ScanStart::Checkpoint(Lsn(8192)));
        assert_eq!(
            before,
            Err(ChainError::Missing(Lsn(written - 1))),
            "a checkpoint stands for what lies before it"
        );
        let behind = super::chain(&without[2..], 2, ScanStart::Checkpoint(Lsn(5 * MIB + 8192)));
        assert_eq!(behind.unwrap().parts.len(), 1);
        let begun = [header(0, 1, 0), header(1, 1, 0), prepared(0)];
        assert_eq!(
            chain(&begun, 2).unwrap().parts[1].segments,
            [2],
            "an opening that did not end says nothing"
        );
    }

    #[test]
    fn nothing_in_use_is_no_log() {
        let got = chain(&[header(0, 1, 0)], 0).unwrap();
        assert!(got.parts.is_empty());
        assert_eq!(got.left_over, [0]);
    }
}
