//! Sequential reading of one file with read-ahead in large pieces, and a record of unreadable pages.
//!
//! Pieces stay in the buffers that the device filled; only a view across two pieces is copied. The read-ahead grows as
//! reading continues, so a short probe (is there a batch at all?) does not pay for long reads. A reader made by
//! [`ReadAhead::ahead`] returns while reads are in flight, so that the device and the caller work in parallel.
//! [`ReadAhead::end`] waits for the remaining reads.
//!
//! Only a part of the read-ahead is in flight at once. A device that serves reads in sequence may report them only when
//! it has finished all of them, and would then idle until the first has been consumed. A completed read makes room for
//! the next one even before it is consumed.
//!
//! A device error does not end the reading: the pages are read again one by one, and those that fail again are recorded
//! as unreadable and read as zeros. Any other error ends it once the affected bytes are needed.

use crate::scan::disk::BlockingDisk;
use std::collections::{BTreeSet, VecDeque};
use tidelog_io::{AlignedBuf, FileId, IoError, IoErrorKind, Op, OpHandle, Output};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};

/// The maximum bytes of one read, of the reads in flight, and of the read-ahead.
const READ_BYTES: u64 = 2 << 20;
const FLYING_MAX: u64 = 8 << 20;
const AHEAD_MAX: u64 = 16 << 20;
/// The initial read-ahead.
const AHEAD_MIN: u64 = 64 << 10;
/// Bytes kept before the current position.
const KEPT_BYTES: u64 = BATCH_BYTES_MAX as u64;
const PAGE: u64 = PAGE_BYTES as u64;

/// A range of the file that has been read.
#[derive(Debug)]
struct ReadRange {
    start: u64,
    bytes: AlignedBuf,
}

impl ReadRange {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// The piece's part of `from .. to`.
    fn part(&self, from: u64, to: u64) -> &[u8] {
        let at = |offset: u64| offset.clamp(self.start, self.end()) - self.start;
        self.bytes.get(at(from) as usize..at(to) as usize).unwrap_or_default()
    }
}

/// A read in flight.
#[derive(Debug)]
struct InFlightRead {
    start: u64,
    bytes: u64,
    begun: OpHandle,
}

/// Sequential reading of one file.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    file: FileId,
    file_bytes: u64,
    /// The completed reads, in order and without gaps.
    pieces: VecDeque<ReadRange>,
    /// The reads in flight, which follow `pieces`.
    flights: VecDeque<InFlightRead>,
    /// The offsets of the first piece and of the next read.
    start: u64,
    next: u64,
    /// The start of the last view.
    needed: u64,
    /// The position at the last check for completions, in units of `READ_BYTES`.
    looked_at: u64,
    /// The last view across pieces, and where it begins.
    joined: Vec<u8>,
    joined_at: u64,
    /// The current read-ahead in bytes. It doubles as reading continues.
    ahead: u64,
    /// Whether a view waits only for its own bytes, and not for the read-ahead.
    returns_early: bool,
    unreadable: BTreeSet<u64>,
    /// Bytes read so far.
    pub(crate) read: u64,
}

impl ReadAhead {
    pub(crate) fn new(file: FileId, file_bytes: u64) -> ReadAhead {
        ReadAhead {
            file,
            file_bytes: file_bytes / PAGE * PAGE,
            pieces: VecDeque::new(),
            flights: VecDeque::new(),
            start: 0,
            next: 0,
            needed: 0,
            looked_at: 0,
            joined: Vec::new(),
            joined_at: 0,
            ahead: AHEAD_MIN,
            returns_early: false,
            unreadable: BTreeSet::new(),
            read: 0,
        }
    }

    /// A reader that reads ahead in the background. It continues with the read-ahead that `before` had reached.
    pub(crate) fn ahead(file: FileId, file_bytes: u64, before: Option<&ReadAhead>) -> ReadAhead {
        let ahead = before.map_or(AHEAD_MIN, |window| window.ahead);
        ReadAhead { ahead, returns_early: true, ..ReadAhead::new(file, file_bytes) }
    }

    /// Starts reading at `offset`, within the read-ahead budget that `before` leaves. `before` is the previous file's
    /// reader, which has issued all its reads and is still in use.
    pub(crate) fn prepare(&mut self, disk: &mut BlockingDisk<'_>, offset: u64, before: &ReadAhead) {
        if self.next < offset {
            self.restart(disk, offset);
        }
        self.look(disk, before.needed);
        let left = before.next.saturating_sub(before.needed);
        let ahead = self.ahead.min(AHEAD_MAX.saturating_sub(left));
        self.ask(disk, (offset, offset), ahead, before.bytes_in_flight());
    }

    /// Discards all buffered bytes and restarts at `offset`.
    fn restart(&mut self, disk: &mut BlockingDisk<'_>, offset: u64) {
        self.end(disk);
        self.pieces.clear();
        self.joined.clear();
        (self.start, self.next) = (offset / PAGE * PAGE, offset / PAGE * PAGE);
        self.needed = self.start;
    }

    /// Bytes in flight.
    fn bytes_in_flight(&self) -> u64 {
        self.next - self.read_to()
    }

    /// Collects completed reads, at most once per `READ_BYTES` of progress of the position `at`. A failed read stays
    /// queued until it is needed.
    fn look(&mut self, disk: &mut BlockingDisk<'_>, at: u64) {
        if self.flights.is_empty() || self.looked_at == at / READ_BYTES {
            return;
        }
        self.looked_at = at / READ_BYTES;
        disk.hand_over();
        self.absorb_completions(disk);
    }

    fn absorb_completions(&mut self, disk: &mut BlockingDisk<'_>) {
        while self.flights.front().is_some_and(|flight| disk.has_succeeded(&flight.begun)) {
            // This read has succeeded, so there is no error.
            let _ = self.await_oldest(disk);
        }
    }

    /// The end of the completed reads.
    fn read_to(&self) -> u64 {
        self.pieces.back().map_or(self.start, ReadRange::end)
    }

    /// Whether reads have been issued for the whole file.
    pub(crate) fn is_fully_issued(&self) -> bool {
        self.next >= self.file_bytes
    }

    /// Waits for the reads that are under way. The file may be closed then.
    pub(crate) fn end(&mut self, disk: &mut BlockingDisk<'_>) {
        for flight in self.flights.drain(..) {
            // The result is not needed.
            let _ = disk.result_of(flight.begun);
        }
    }

    /// The bytes from `offset` on: `len` of them, fewer only at the end of the file.
    pub(crate) fn view(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        offset: u64,
        len: usize,
    ) -> Result<&[u8], IoError> {
        let end = offset.saturating_add(len as u64).min(self.file_bytes);
        let offset = offset.min(end);
        if offset < self.start || offset > self.next {
            self.restart(disk, offset);
            self.ahead = AHEAD_MIN;
        }
        // Keep one batch's length before the position. An invalid batch is examined again, and must show the same bytes
        // even if a late write of an earlier process reaches it meanwhile.
        while self.pieces.front().is_some_and(|piece| piece.end() + KEPT_BYTES <= offset)
            && let Some(piece) = self.pieces.pop_front()
        {
            self.start = piece.end();
        }
        self.needed = offset;
        if !self.returns_early {
            if self.read_to() < end {
                self.ask(disk, (offset, end), self.ahead, 0);
            }
            while !self.flights.is_empty() {
                self.await_oldest(disk)?;
            }
            return self.at(offset, end);
        }
        self.look(disk, offset);
        self.ask(disk, (offset, end), self.ahead, 0);
        while self.read_to() < end && !self.flights.is_empty() {
            self.await_oldest(disk)?;
            self.absorb_completions(disk);
            self.ask(disk, (offset, end), self.ahead, 0);
        }
        self.at(offset, end)
    }

    /// The bytes at `offset .. end`, which must have been read.
    fn at(&mut self, offset: u64, end: u64) -> Result<&[u8], IoError> {
        if let Some(piece) = self.pieces.iter().find(|piece| piece.start <= offset && end <= piece.end()) {
            return Ok(piece.part(offset, end));
        }
        let joined_end = self.joined_at + self.joined.len() as u64;
        if !(self.joined_at <= offset && end <= joined_end) {
            self.joined.clear();
            self.joined_at = offset;
            for piece in &self.pieces {
                self.joined.extend_from_slice(piece.part(offset, end));
            }
        }
        let from = (offset - self.joined_at) as usize;
        Ok(self.joined.get(from..from + (end - offset) as usize).unwrap_or_default())
    }

    /// Whether a page of `offset .. offset + len` could not be read. This is valid only for ranges that were viewed.
    pub(crate) fn unreadable(&self, offset: u64, len: u64) -> bool {
        self.unreadable.range(offset / PAGE * PAGE..offset.saturating_add(len)).next().is_some()
    }

    /// Issues reads for the needed range, and for up to `ahead` bytes of read-ahead. `bytes_in_flight` is the number of bytes
    /// that another reader has in flight.
    fn ask(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        (needed, end): (u64, u64),
        ahead: u64,
        bytes_in_flight: u64,
    ) {
        let from = self.next;
        let to = end.max(needed.saturating_add(ahead)).min(self.file_bytes);
        // Prefer few large reads, but keep each to a part of the read-ahead, so that some are always in flight.
        let most = READ_BYTES.min(self.ahead / 2).max(PAGE);
        while self.next < to {
            let bytes = most.min(self.file_bytes - self.next);
            let far = self.next + bytes > to && self.next > needed;
            let many = self.returns_early && self.bytes_in_flight() + bytes_in_flight + bytes > FLYING_MAX;
            if self.next >= end && (far || many) {
                break;
            }
            let buffer = disk.buffers().take(bytes as usize);
            let begun = disk.begin(Op::Read { file: self.file, offset: self.next, buffer });
            self.flights.push_back(InFlightRead { start: self.next, bytes, begun });
            self.next += bytes;
        }
        if self.next > from {
            self.read += self.next - from;
            self.ahead = (self.ahead * 2).min(AHEAD_MAX);
            disk.hand_over();
        }
    }

    /// Waits for the oldest read under way.
    fn await_oldest(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), IoError> {
        let Some(InFlightRead { start, bytes, begun }) = self.flights.pop_front() else { return Ok(()) };
        let bytes = match disk.result_of(begun) {
            Ok(Output::Read { mut buffer, bytes }) => {
                // The file has shrunk since it was opened. The missing bytes read as zeros.
                if let Some(missing) = buffer.get_mut(bytes..) {
                    missing.fill(0);
                }
                buffer
            }
            Err(error) if error.kind == IoErrorKind::Device => self.page_by_page(disk, start, bytes)?,
            Err(error) => {
                self.restart(disk, start);
                return Err(error);
            }
            Ok(_) => disk.buffers().take_zeroed(bytes as usize),
        };
        self.pieces.push_back(ReadRange { start, bytes });
        Ok(())
    }

    fn page_by_page(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        from: u64,
        len: u64,
    ) -> Result<AlignedBuf, IoError> {
        let mut all = disk.buffers().take_zeroed(len as usize);
        for (page, at) in all.chunks_mut(PAGE_BYTES).zip((from..from + len).step_by(PAGE_BYTES)) {
            let buffer = disk.buffers().take(PAGE_BYTES);
            match disk.run(Op::Read { file: self.file, offset: at, buffer }) {
                Ok(Output::Read { buffer, bytes }) if bytes == PAGE_BYTES => page.copy_from_slice(&buffer),
                Err(error) if error.kind != IoErrorKind::Device => return Err(error),
                _ => {
                    self.unreadable.insert(at);
                }
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use tidelog_io::{Foreground, Io, OpenMode};
    use tidelog_sim::{DiskFaults, Random, Rate, World};

    const FILE_BYTES: u64 = 9 << 20;

    fn byte(at: u64) -> u8 {
        (at / PAGE * 31 + at / 7) as u8
    }

    /// A world with one file in it.
    fn file(seed: u64, path: &str) -> (World, tidelog_sim::SimIo) {
        let world = World::new(seed);
        let mut io = world.node(1);
        let mut buffer = io.buffers().take(FILE_BYTES as usize);
        buffer.iter_mut().zip(0..).for_each(|(out, at)| *out = byte(at));
        let data = vec![buffer.freeze()];
        let mut foreground = Foreground::new(&mut io);
        foreground.run(Op::CreateDir { path: "/data".into() }).unwrap();
        let opened = foreground.run(Op::Open { path: path.into(), mode: OpenMode::Create }).unwrap();
        let Output::Opened { file, .. } = opened else { panic!("not opened") };
        foreground.run(Op::Write { file, offset: 0, data }).unwrap();
        foreground.run(Op::CloseFile { file }).unwrap();
        (world, io)
    }

    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn views_are_the_files_bytes_wherever_they_lie() {
        let path = "/data/f";
        for seed in 1..=6 {
            let (world, mut io) = file(seed, path);
            if seed % 3 == 0 {
                let read_error = Rate::percent(20);
                world.set_disk_faults(1, DiskFaults { read_error, ..DiskFaults::NONE });
            }
            let mut random = Random::new(seed);
            let mut disk = BlockingDisk::new(&mut io);
            let (file, bytes) = disk.open(Path::new(path), OpenMode::Read).unwrap();
            let mut window = match seed % 2 {
                0 => ReadAhead::new(file, bytes),
                _ => ReadAhead::ahead(file, bytes, None),
            };
            let (mut at, mut good) = (0, 0);
            for _ in 0..150 {
                // Mostly forward, sometimes back a little, now and then anywhere.
                at = match random.below(20) {
                    0 => random.below(FILE_BYTES),
                    1 | 2 => at.saturating_sub(random.below(BATCH_BYTES_MAX as u64)),
                    _ => at + random.below(200_000),
                };
                let len = match random.below(4) {
                    0 => random.below(BATCH_BYTES_MAX as u64),
                    _ => random.below(100_000),
                };
                let view = window.view(&mut disk, at, len as usize).unwrap().to_vec();
                assert_eq!(view.len() as u64, len.min(FILE_BYTES.saturating_sub(at)), "seed {seed}");
                for (offset, found) in (at..).zip(view) {
                    // A page that was unreadable once may have been read since.
                    let unreadable = found == 0 && window.unreadable(offset, 1);
                    assert!(unreadable || found == byte(offset), "seed {seed}: at {offset}");
                    good += u64::from(!unreadable);
                }
            }
            assert!(good > 1 << 20, "seed {seed}: {good} bytes compared");
            window.end(&mut disk);
            disk.close(file).unwrap();
            assert_eq!(disk.finish().len(), 0, "nothing of a window is left to others");
        }
    }

    /// A reader that is dropped leaves reads in flight. They finish before the files are closed, and their completions
    /// reach no other submitter.
    #[test]
    fn reads_that_are_left_behind_are_waited_for() {
        let path = "/data/f";
        let (_world, mut io) = file(1, path);
        let mut disk = BlockingDisk::new(&mut io);
        let (file, bytes) = disk.open(Path::new(path), OpenMode::Read).unwrap();
        let mut window = ReadAhead::ahead(file, bytes, None);
        for at in 0..100 {
            window.view(&mut disk, at * PAGE, PAGE_BYTES).unwrap();
        }
        assert!(!window.flights.is_empty(), "it reads ahead");
        drop(window);
        assert_eq!(disk.finish().len(), 0);
        let mut got = Vec::new();
        assert_eq!(io.poll(tidelog_io::Wait::No, &mut got), 0);
    }
}
