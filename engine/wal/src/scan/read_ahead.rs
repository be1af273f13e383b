//! Sequential reading of one file, with read-ahead in large chunks and tracking of unreadable pages.
//!
//! Chunks stay in the buffers that the device filled, and only a view that crosses a chunk boundary is copied. The
//! read-ahead grows as reading continues, so a short check for a batch does not pay for long reads. A reader created by
//! [`ReadAhead::background`] returns while reads are still in flight, so that the device and the caller work in
//! parallel. [`ReadAhead::drain`] waits for the remaining reads.
//!
//! Only part of the read-ahead is in flight at once, because a device that serves reads in sequence may report them
//! only when it has finished all of them, and would then be idle until the first has been consumed. A completed read
//! makes room for the next one even before it is consumed.
//!
//! A device error does not stop the reader: the pages are read again one at a time, and those that fail again are
//! recorded as unreadable and read as zeros. Any other error is returned once the affected bytes are needed.

use crate::scan::disk::BlockingDisk;
use std::collections::{BTreeMap, VecDeque};
use tidelog_io::{AlignedBuf, FileId, IoError, IoErrorKind, Op, OpHandle, Output};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};

/// The maximum size of one read, in bytes.
const READ_BYTES_MAX: u64 = 2 << 20;
/// The maximum total size of the reads in flight, in bytes.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// The maximum read-ahead, in bytes.
const READ_AHEAD_BYTES_MAX: u64 = 16 << 20;
/// The initial read-ahead, in bytes.
const READ_AHEAD_BYTES_MIN: u64 = 64 << 10;
/// The number of bytes before the current position that stay buffered.
const LOOKBACK_BYTES: u64 = BATCH_BYTES_MAX as u64;
const PAGE: u64 = PAGE_BYTES as u64;

/// A range of the file that has been read.
#[derive(Debug)]
struct Chunk {
    start: u64,
    bytes: AlignedBuf,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// The part of the file range `from..to` that lies in this chunk.
    fn slice(&self, from: u64, to: u64) -> &[u8] {
        let relative = |offset: u64| offset.clamp(self.start, self.end()) - self.start;
        self.bytes.get(relative(from) as usize..relative(to) as usize).unwrap_or_default()
    }
}

/// A read in flight.
#[derive(Debug)]
struct InFlightRead {
    start: u64,
    bytes: u64,
    handle: OpHandle,
}

/// A sequential, buffered reader of one file.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    file: FileId,
    file_bytes: u64,
    /// The completed reads, in order and without gaps.
    chunks: VecDeque<Chunk>,
    /// The reads in flight, which continue where `chunks` ends.
    in_flight: VecDeque<InFlightRead>,
    /// The file offsets of the first chunk and of the next read to issue.
    start: u64,
    next_offset: u64,
    /// The file offset at which the last view started.
    view_offset: u64,
    /// The file offset at the last poll for completions, divided by `READ_BYTES_MAX`.
    last_poll_block: u64,
    /// A copy of the last view that crossed a chunk boundary, and its file offset.
    joined_bytes: Vec<u8>,
    joined_offset: u64,
    /// The current read-ahead in bytes. It doubles as reading continues.
    read_ahead_bytes: u64,
    /// Whether a view waits only for its own bytes, and not for the read-ahead.
    is_background: bool,
    /// The pages that could not be read, by file offset, each with its error unless the read was merely short.
    unreadable_pages: BTreeMap<u64, Option<IoError>>,
    /// The number of bytes for which reads have been issued.
    pub(crate) bytes_read: u64,
}

impl ReadAhead {
    pub(crate) fn new(file: FileId, file_bytes: u64) -> ReadAhead {
        ReadAhead {
            file,
            file_bytes: file_bytes / PAGE * PAGE,
            chunks: VecDeque::new(),
            in_flight: VecDeque::new(),
            start: 0,
            next_offset: 0,
            view_offset: 0,
            last_poll_block: 0,
            joined_bytes: Vec::new(),
            joined_offset: 0,
            read_ahead_bytes: READ_AHEAD_BYTES_MIN,
            is_background: false,
            unreadable_pages: BTreeMap::new(),
            bytes_read: 0,
        }
    }

    /// Creates a reader that reads ahead in the background. It starts with the read-ahead size that `previous` had
    /// reached.
    pub(crate) fn background(file: FileId, file_bytes: u64, previous: Option<&ReadAhead>) -> ReadAhead {
        let read_ahead_bytes = previous.map_or(READ_AHEAD_BYTES_MIN, |reader| reader.read_ahead_bytes);
        ReadAhead { read_ahead_bytes, is_background: true, ..ReadAhead::new(file, file_bytes) }
    }

    /// Starts prefetching at `offset`, within the read-ahead budget that `previous` leaves. `previous` is the reader of
    /// the previous file, which has issued all its reads and is still in use.
    pub(crate) fn prefetch(&mut self, disk: &mut BlockingDisk<'_>, offset: u64, previous: &ReadAhead) {
        if self.next_offset < offset {
            self.restart(disk, offset);
        }
        self.poll_completions(disk, previous.view_offset);
        let previous_unconsumed_bytes = previous.next_offset.saturating_sub(previous.view_offset);
        let read_ahead_bytes =
            self.read_ahead_bytes.min(READ_AHEAD_BYTES_MAX.saturating_sub(previous_unconsumed_bytes));
        self.issue_reads(disk, (offset, offset), read_ahead_bytes, previous.bytes_in_flight());
    }

    /// Discards all buffered bytes and restarts at `offset`.
    fn restart(&mut self, disk: &mut BlockingDisk<'_>, offset: u64) {
        self.drain(disk);
        self.chunks.clear();
        self.joined_bytes.clear();
        (self.start, self.next_offset) = (offset / PAGE * PAGE, offset / PAGE * PAGE);
        self.view_offset = self.start;
    }

    /// Bytes in flight.
    fn bytes_in_flight(&self) -> u64 {
        self.next_offset - self.buffered_end()
    }

    /// Collects completed reads, at most once for each `READ_BYTES_MAX` by which `offset` advances. A failed read
    /// stays queued until its bytes are needed.
    fn poll_completions(&mut self, disk: &mut BlockingDisk<'_>, offset: u64) {
        if self.in_flight.is_empty() || self.last_poll_block == offset / READ_BYTES_MAX {
            return;
        }
        self.last_poll_block = offset / READ_BYTES_MAX;
        disk.submit_and_poll();
        self.buffer_completed_reads(disk);
    }

    fn buffer_completed_reads(&mut self, disk: &mut BlockingDisk<'_>) {
        while self.in_flight.front().is_some_and(|read| disk.has_succeeded(&read.handle)) {
            // This read has succeeded, so there is no error.
            let _ = self.await_oldest(disk);
        }
    }

    /// The file offset at which the completed reads end.
    fn buffered_end(&self) -> u64 {
        self.chunks.back().map_or(self.start, Chunk::end)
    }

    /// Whether reads have been issued for the whole file.
    pub(crate) fn is_fully_issued(&self) -> bool {
        self.next_offset >= self.file_bytes
    }

    /// Waits for the reads in flight, so that the file can be closed.
    pub(crate) fn drain(&mut self, disk: &mut BlockingDisk<'_>) {
        for read in self.in_flight.drain(..) {
            // No view has asked for these bytes, so an error does not matter.
            let _ = disk.wait_for(read.handle);
        }
    }

    /// Returns `len` bytes from `offset` on, or fewer if the file ends first.
    pub(crate) fn view(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        offset: u64,
        len: usize,
    ) -> Result<&[u8], IoError> {
        let end = offset.saturating_add(len as u64).min(self.file_bytes);
        let offset = offset.min(end);
        if offset < self.start || offset > self.next_offset {
            self.restart(disk, offset);
            self.read_ahead_bytes = READ_AHEAD_BYTES_MIN;
        }
        // Keep one batch's length of data before the position. An invalid batch is examined more than once, and must
        // show the same bytes even if a delayed write of an earlier process overwrites it meanwhile.
        while self.chunks.front().is_some_and(|chunk| chunk.end() + LOOKBACK_BYTES <= offset)
            && let Some(chunk) = self.chunks.pop_front()
        {
            self.start = chunk.end();
        }
        self.view_offset = offset;
        if !self.is_background {
            if self.buffered_end() < end {
                self.issue_reads(disk, (offset, end), self.read_ahead_bytes, 0);
            }
            while !self.in_flight.is_empty() {
                self.await_oldest(disk)?;
            }
            return self.buffered(offset, end);
        }
        self.poll_completions(disk, offset);
        self.issue_reads(disk, (offset, end), self.read_ahead_bytes, 0);
        while self.buffered_end() < end && !self.in_flight.is_empty() {
            self.await_oldest(disk)?;
            self.buffer_completed_reads(disk);
            self.issue_reads(disk, (offset, end), self.read_ahead_bytes, 0);
        }
        self.buffered(offset, end)
    }

    /// The bytes at `offset..end`, which must be buffered already.
    fn buffered(&mut self, offset: u64, end: u64) -> Result<&[u8], IoError> {
        if let Some(chunk) = self.chunks.iter().find(|chunk| chunk.start <= offset && end <= chunk.end()) {
            return Ok(chunk.slice(offset, end));
        }
        let joined_end = self.joined_offset + self.joined_bytes.len() as u64;
        if !(self.joined_offset <= offset && end <= joined_end) {
            self.joined_bytes.clear();
            self.joined_offset = offset;
            for chunk in &self.chunks {
                self.joined_bytes.extend_from_slice(chunk.slice(offset, end));
            }
        }
        let from = (offset - self.joined_offset) as usize;
        Ok(self.joined_bytes.get(from..from + (end - offset) as usize).unwrap_or_default())
    }

    /// Whether a page of `offset .. offset + len` could not be read. This is valid only for ranges that were viewed.
    pub(crate) fn has_unreadable_page(&self, offset: u64, len: u64) -> bool {
        self.unreadable_pages.range(offset / PAGE * PAGE..offset.saturating_add(len)).next().is_some()
    }

    /// The first error of such a page.
    pub(crate) fn read_error(&self, offset: u64, len: u64) -> Option<&IoError> {
        self.unreadable_pages
            .range(offset / PAGE * PAGE..offset.saturating_add(len))
            .find_map(|(_, error)| error.as_ref())
    }

    /// Issues reads for the range `start..end`, and for up to `read_ahead_bytes` from `start` on.
    /// `other_bytes_in_flight` is the number of bytes that another reader has in flight.
    fn issue_reads(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        (start, end): (u64, u64),
        read_ahead_bytes: u64,
        other_bytes_in_flight: u64,
    ) {
        let first_issued_offset = self.next_offset;
        let read_ahead_end = end.max(start.saturating_add(read_ahead_bytes)).min(self.file_bytes);
        // Prefer few large reads, but limit each to a fraction of the read-ahead, so that some reads are always in
        // flight.
        let read_bytes_max = READ_BYTES_MAX.min(self.read_ahead_bytes / 2).max(PAGE);
        while self.next_offset < read_ahead_end {
            let bytes = read_bytes_max.min(self.file_bytes - self.next_offset);
            let exceeds_read_ahead = self.next_offset + bytes > read_ahead_end && self.next_offset > start;
            let exceeds_in_flight = self.is_background
                && self.bytes_in_flight() + other_bytes_in_flight + bytes > IN_FLIGHT_BYTES_MAX;
            if self.next_offset >= end && (exceeds_read_ahead || exceeds_in_flight) {
                break;
            }
            let buffer = disk.buffers().take(bytes as usize);
            let handle = disk.start(Op::Read { file: self.file, offset: self.next_offset, buffer });
            self.in_flight.push_back(InFlightRead { start: self.next_offset, bytes, handle });
            self.next_offset += bytes;
        }
        if self.next_offset > first_issued_offset {
            self.bytes_read += self.next_offset - first_issued_offset;
            self.read_ahead_bytes = (self.read_ahead_bytes * 2).min(READ_AHEAD_BYTES_MAX);
            disk.submit_and_poll();
        }
    }

    /// Waits for the oldest read in flight, and buffers its result.
    fn await_oldest(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), IoError> {
        let Some(InFlightRead { start, bytes, handle }) = self.in_flight.pop_front() else { return Ok(()) };
        let bytes = match disk.wait_for(handle) {
            Ok(Output::Read { mut buffer, bytes }) => {
                // A short read means that the file has shrunk since it was opened. The missing bytes read as zeros.
                if let Some(missing) = buffer.get_mut(bytes..) {
                    missing.fill(0);
                }
                buffer
            }
            Err(error) if error.kind == IoErrorKind::Device => self.read_page_by_page(disk, start, bytes)?,
            Err(error) => {
                self.restart(disk, start);
                return Err(error);
            }
            Ok(_) => disk.buffers().take_zeroed(bytes as usize),
        };
        self.chunks.push_back(Chunk { start, bytes });
        Ok(())
    }

    /// Reads a range again after a device error, one page at a time. Pages that fail are recorded and left as zeros.
    fn read_page_by_page(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        from: u64,
        len: u64,
    ) -> Result<AlignedBuf, IoError> {
        let mut data = disk.buffers().take_zeroed(len as usize);
        for (page, offset) in data.chunks_mut(PAGE_BYTES).zip((from..from + len).step_by(PAGE_BYTES)) {
            let buffer = disk.buffers().take(PAGE_BYTES);
            match disk.run(Op::Read { file: self.file, offset, buffer }) {
                Ok(Output::Read { buffer, bytes }) if bytes == PAGE_BYTES => page.copy_from_slice(&buffer),
                Err(error) if error.kind != IoErrorKind::Device => return Err(error),
                result => _ = self.unreadable_pages.insert(offset, result.err()),
            }
        }
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use tidelog_io::{Foreground, Io, OpenMode};
    use tidelog_sim::{DiskFaults, Random, Rate, World};

    const FILE_BYTES: u64 = 9 << 20;

    /// The test file's byte at `offset`. The pattern differs between pages, so that misplaced bytes are noticed.
    fn byte_at(offset: u64) -> u8 {
        (offset / PAGE * 31 + offset / 7) as u8
    }

    /// Creates a simulated world with one file at `path`.
    fn world_with_file(seed: u64, path: &str) -> (World, tidelog_sim::SimIo) {
        let world = World::new(seed);
        let mut io = world.boot(1);
        let mut buffer = io.buffers().take(FILE_BYTES as usize);
        buffer.iter_mut().zip(0..).for_each(|(out, at)| *out = byte_at(at));
        let data = vec![buffer.freeze()];
        let mut foreground = Foreground::new(&mut io);
        foreground.run(Op::CreateDir { path: "/data".into() }).unwrap();
        let opened = foreground.run(Op::Open { path: path.into(), mode: OpenMode::Create }).unwrap();
        let Output::Opened { file, .. } = opened else { panic!("`Op::Open` must return an opened file") };
        foreground.run(Op::Write { file, offset: 0, data }).unwrap();
        foreground.run(Op::CloseFile { file }).unwrap();
        (world, io)
    }

    /// Odd seeds use a background reader, and every third seed makes a fifth of the reads fail.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn views_match_file_contents_at_random_offsets() {
        let path = "/data/f";
        for seed in 1..=6 {
            let (world, mut io) = world_with_file(seed, path);
            if seed % 3 == 0 {
                let read_error = Rate::percent(20);
                world.set_disk_faults(1, DiskFaults { read_error, ..DiskFaults::NONE });
            }
            let mut random = Random::new(seed);
            let mut disk = BlockingDisk::new(&mut io);
            let (file, bytes) = disk.open(Path::new(path), OpenMode::Read).unwrap();
            let mut reader = match seed % 2 {
                0 => ReadAhead::new(file, bytes),
                _ => ReadAhead::background(file, bytes, None),
            };
            let mut position = 0;
            let mut compared_bytes = 0;
            for _ in 0..150 {
                // Mostly forward, sometimes back a little, now and then anywhere.
                position = match random.below(20) {
                    0 => random.below(FILE_BYTES),
                    1 | 2 => position.saturating_sub(random.below(BATCH_BYTES_MAX as u64)),
                    _ => position + random.below(200_000),
                };
                let len = match random.below(4) {
                    0 => random.below(BATCH_BYTES_MAX as u64),
                    _ => random.below(100_000),
                };
                let view = reader.view(&mut disk, position, len as usize).unwrap().to_vec();
                assert_eq!(view.len() as u64, len.min(FILE_BYTES.saturating_sub(position)), "seed {seed}");
                for (offset, actual) in (position..).zip(view) {
                    // A page that was unreadable once may have been read since.
                    let unreadable = actual == 0 && reader.has_unreadable_page(offset, 1);
                    assert!(unreadable || actual == byte_at(offset), "seed {seed}: at {offset}");
                    compared_bytes += u64::from(!unreadable);
                }
            }
            assert!(compared_bytes > 1 << 20, "seed {seed}: {compared_bytes} bytes compared");
            reader.drain(&mut disk);
            disk.close(file).unwrap();
            assert_eq!(disk.finish().len(), 0, "the reader's completions must not leak to other submitters");
        }
    }

    /// A reader that is dropped leaves reads in flight. They must finish before the files are closed, and their
    /// completions must not reach another submitter.
    #[test]
    fn finish_waits_for_reads_of_dropped_reader() {
        let path = "/data/f";
        let (_world, mut io) = world_with_file(1, path);
        let mut disk = BlockingDisk::new(&mut io);
        let (file, bytes) = disk.open(Path::new(path), OpenMode::Read).unwrap();
        let mut reader = ReadAhead::background(file, bytes, None);
        for page in 0..100 {
            reader.view(&mut disk, page * PAGE, PAGE_BYTES).unwrap();
        }
        assert!(!reader.in_flight.is_empty(), "the reader must have reads in flight");
        drop(reader);
        assert_eq!(disk.finish().len(), 0);
        let mut completions = Vec::new();
        assert_eq!(io.poll(tidelog_io::Wait::No, &mut completions), 0);
    }
}
