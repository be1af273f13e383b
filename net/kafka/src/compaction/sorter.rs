//! [`Sorter`] sorts more items than fit into memory, with an external merge sort.
//!
//! Whenever its buffer is full, it writes the items as a sorted *run* to a scratch file, and at the end it merges the
//! runs. An item that came back wrong could cost a record, so the runs consist of blocks with checksums.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use tidelog_types::checksum;

/// The bytes of items in a block. A merge holds one block of each run in memory.
const BLOCK_BYTES: usize = 4 << 10;
const CHECKSUM_BYTES: usize = size_of::<u32>();
/// The bytes that are collected for one write.
const WRITE_BYTES: usize = 64 << 10;

/// A temporary file for compaction, which disappears when it is dropped.
pub trait ScratchFile: Read + Write + Seek {}

impl<T: Read + Write + Seek> ScratchFile for T {}

/// Creates an empty [`ScratchFile`].
pub type CreateScratchFile = Box<dyn Fn() -> io::Result<Box<dyn ScratchFile>>>;

/// The resources that one sorter may use.
#[derive(Clone, Copy)]
pub(super) struct Budget<'a> {
    pub(super) memory_bytes: usize,
    /// Reserves this many further bytes of the disk, or returns `false`.
    pub(super) reserve: &'a dyn Fn(u64) -> bool,
    pub(super) create_file: &'a CreateScratchFile,
}

/// Sorts items of `N` words. Of the items whose first `KEY` words are equal, only the greatest is kept.
pub(super) struct Sorter<'a, const N: usize, const KEY: usize> {
    budget: Budget<'a>,
    buffer: Vec<[u64; N]>,
    file: Option<Box<dyn ScratchFile>>,
    /// The byte range of each run in the file.
    runs: Vec<Range<u64>>,
}

impl<'a, const N: usize, const KEY: usize> Sorter<'a, N, KEY> {
    pub(super) fn new(budget: Budget<'a>) -> Self {
        const { assert!(BLOCK_BYTES.is_multiple_of(size_of::<[u64; N]>()), "no item spans two blocks") };
        Sorter { budget, buffer: Vec::new(), file: None, runs: Vec::new() }
    }

    /// The size of the scratch file.
    fn file_bytes(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    pub(super) fn push(&mut self, item: [u64; N]) -> io::Result<()> {
        let items_max = (self.budget.memory_bytes / size_of::<[u64; N]>()).max(2);
        if self.buffer.len() == items_max {
            self.sort_buffer();
            // If few keys are overwritten often, they never reach the file.
            if self.buffer.len() > items_max / 2 {
                self.write_run()?;
            }
        } else if self.buffer.len() == self.buffer.capacity() {
            self.buffer.reserve_exact(self.buffer.len().max(64).min(items_max - self.buffer.len()));
        }
        self.buffer.push(item);
        Ok(())
    }

    fn sort_buffer(&mut self) {
        self.buffer.sort_unstable();
        self.buffer.dedup_by(|next, kept| {
            let has_same_key = next[..KEY] == kept[..KEY];
            if has_same_key {
                *kept = *next;
            }
            has_same_key
        });
    }

    /// Moves the sorted buffer to the file.
    fn write_run(&mut self) -> io::Result<()> {
        let start = self.file_bytes();
        let item_bytes = size_of_val(&self.buffer[..]);
        let end = start + (item_bytes + item_bytes.div_ceil(BLOCK_BYTES) * CHECKSUM_BYTES) as u64;
        if !(self.budget.reserve)(end - start) {
            return Err(io::Error::other("the disk has too little free space to sort the keys"));
        } else if self.runs.len() >= self.budget.memory_bytes / BLOCK_BYTES {
            return Err(io::Error::other("the partition has too many keys: increase kafka.memory"));
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert((self.budget.create_file)()?),
        };
        let mut blocks = Vec::new();
        let mut written_end = start;
        for items in self.buffer.chunks(BLOCK_BYTES / size_of::<[u64; N]>()) {
            let block_start = blocks.len();
            blocks.extend(items.as_flattened().iter().flat_map(|word| word.to_le_bytes()));
            blocks.extend(block_checksum(&blocks[block_start..], written_end + block_start as u64));
            if blocks.len() >= WRITE_BYTES {
                file.write_all(&blocks)?;
                written_end += blocks.len() as u64;
                blocks.clear();
            }
        }
        file.write_all(&blocks)?;
        self.runs.push(start..end);
        self.buffer.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted<N, KEY>> {
        self.sort_buffer();
        if self.file.is_some() && !self.buffer.is_empty() {
            self.write_run()?;
        }
        self.buffer.shrink_to_fit();
        let in_file = self.runs.into_iter().map(|unread| Run { items: Vec::new().into_iter(), unread });
        let runs = Vec::from_iter(in_file.chain([Run { items: self.buffer.into_iter(), unread: 0..0 }]));
        let mut sorted = Sorted { file: self.file, runs, heads: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

/// The checksum includes the block's position, so that a misplaced block is detected too.
fn block_checksum(items: &[u8], position: u64) -> [u8; CHECKSUM_BYTES] {
    (checksum(items) ^ checksum(&position.to_le_bytes())).to_le_bytes()
}

struct Run<const N: usize> {
    items: std::vec::IntoIter<[u64; N]>,
    /// The part of the file that has the run's further items.
    unread: Range<u64>,
}

/// The items of a [`Sorter`] in ascending order.
pub(super) struct Sorted<const N: usize, const KEY: usize> {
    file: Option<Box<dyn ScratchFile>>,
    runs: Vec<Run<N>>,
    /// The next item of each run that has one, with the index of the run.
    heads: BinaryHeap<Reverse<([u64; N], usize)>>,
}

impl<const N: usize, const KEY: usize> Sorted<N, KEY> {
    /// Moves the next item of a run to `heads`.
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if let Some(file) = self.file.as_mut().filter(|_| run.items.len() == 0 && !run.unread.is_empty()) {
            let position = run.unread.start;
            let mut block =
                vec![0; (run.unread.end - position).min((BLOCK_BYTES + CHECKSUM_BYTES) as u64) as usize];
            file.seek(SeekFrom::Start(position))?;
            file.read_exact(&mut block)?;
            let (items, stored_checksum) = block.split_at(block.len() - CHECKSUM_BYTES);
            if stored_checksum != block_checksum(items, position) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the scratch file is corrupt"));
            }
            let (items, _) = items.as_chunks::<8>().0.as_chunks::<N>();
            run.items = Vec::from_iter(items.iter().map(|words| words.map(u64::from_le_bytes))).into_iter();
            run.unread.start += block.len() as u64;
        }
        self.heads.extend(run.items.next().map(|item| Reverse((item, index))));
        Ok(())
    }

    /// Returns the next item, or one with the same key that will turn out not to be the greatest.
    pub(super) fn peek(&self) -> Option<[u64; N]> {
        self.heads.peek().map(|Reverse((item, _))| *item)
    }

    pub(super) fn pop(&mut self) -> io::Result<Option<[u64; N]>> {
        while let Some(Reverse((item, run))) = self.heads.pop() {
            self.advance(run)?;
            if self.peek().is_none_or(|next| next[..KEY] != item[..KEY]) {
                return Ok(Some(item));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::io::Cursor;

    const MEMORY_BYTES: usize = 4 * BLOCK_BYTES;

    fn in_memory() -> CreateScratchFile {
        Box::new(|| Ok(Box::new(Cursor::new(Vec::new()))))
    }

    /// Returns a sorter with `count` items, whose keys repeat after `keys` items. 1,024 items fit into its memory.
    fn filled(create_file: &CreateScratchFile, count: u64, keys: u64) -> io::Result<Sorter<'_, 2, 1>> {
        let mut sorter = Sorter::new(Budget { memory_bytes: MEMORY_BYTES, reserve: &|_| true, create_file });
        (0..count).try_for_each(|number| sorter.push([number * 7919 % keys, number]))?;
        Ok(sorter)
    }

    fn drain(sorter: Sorter<'_, 2, 1>) -> io::Result<Vec<[u64; 2]>> {
        let mut sorted = sorter.finish()?;
        std::iter::from_fn(|| sorted.pop().transpose()).collect()
    }

    #[test]
    fn greatest_item_of_each_key_comes_back_in_order() {
        for (count, keys, uses_file) in
            [(0, 1, false), (1024, 2000, false), (50_000, 500, false), (4000, 1500, true)]
        {
            let create_file = in_memory();
            let sorter = filled(&create_file, count, keys).unwrap();
            assert_eq!(sorter.file_bytes() > 0, uses_file, "{count} items");
            assert!(sorter.buffer.capacity() * size_of::<[u64; 2]>() <= MEMORY_BYTES);
            let expected = BTreeMap::from_iter((0..count).map(|number| (number * 7919 % keys, number)));
            assert_eq!(drain(sorter).unwrap(), Vec::from_iter(expected.into_iter().map(<[u64; 2]>::from)));
        }
    }

    #[test]
    fn corrupt_file_is_an_error() {
        let create_file = in_memory();
        for position in [0, BLOCK_BYTES as u64, 20_000] {
            let mut sorter = filled(&create_file, 3000, 3000).unwrap();
            let file = sorter.file.as_mut().unwrap();
            file.seek(SeekFrom::Start(position)).unwrap();
            file.write_all(b"corrupt").unwrap();
            file.seek(SeekFrom::End(0)).unwrap();
            assert_eq!(drain(sorter).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn file_and_merge_stay_within_the_budget() {
        let create_file = in_memory();
        let error = filled(&create_file, 4097, 9999).and_then(drain).unwrap_err();
        assert!(error.to_string().contains("kafka.memory"), "{error}");
        let mut sorter = filled(&create_file, 2000, 9999).unwrap();
        sorter.budget.reserve = &|bytes| bytes < 15_000;
        assert!(drain(sorter).unwrap_err().to_string().contains("free space"));
    }
}
