//! A simulated file, which consists of durable bytes and of the unsynced writes that a power loss can still discard.
//!
//! Each page (see the module `page`) has durable content, which survives a power loss, and a list of later writes,
//! oldest first. A reader sees the newest write of each 512-byte sector. An fsync merges writes into the durable
//! content. A power loss chooses at random, for each sector, whether the durable content or one of the writes remains.
//! A failed fsync may make a write *unsyncable*: readers still see it, but no later fsync makes it durable, and a power
//! loss removes it.
//!
//! Each unsynced write has a sequence number (`seq`), which determines whether an fsync covers it. A *sector mask* has
//! one bit for each sector, with the lowest bit for the first sector.

use crate::page::{Page, SECTORS};
use crate::random::Random;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::limits::PAGE_BYTES;

/// The maximum number of unsynced file sizes that are remembered.
const UNSYNCED_SIZES_MAX: usize = 64;
const PAGE: u64 = PAGE_BYTES as u64;
/// The sector mask that selects all eight sectors of a page.
pub(crate) const ALL_SECTORS: u8 = 0xFF;

/// The granularity at which a power loss tears writes.
#[derive(Clone, Copy)]
enum TearGranularity {
    Sector,
    Page,
    Write,
}

/// The effect of a failed fsync on the writes that it should have made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyncFailure {
    /// The writes are unchanged, so a later fsync may still make them durable.
    Retryable,
    /// The writes remain readable, but no fsync will ever make them durable.
    Unsyncable,
    /// The writes are unsyncable, and some of their sectors have already reverted to the old content.
    Dropped,
}

/// A range of pages, `first..first + count`, that became durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageRange {
    pub(crate) first: u64,
    pub(crate) count: u64,
}

/// Merges consecutive page numbers into ranges.
fn coalesce(pages: impl Iterator<Item = u64>) -> Vec<PageRange> {
    let mut ranges: Vec<PageRange> = Vec::new();
    for page in pages {
        match ranges.last_mut() {
            Some(range) if range.first + range.count == page => range.count += 1,
            _ => ranges.push(PageRange { first: page, count: 1 }),
        }
    }
    ranges
}

/// A file's contents and their durability.
#[derive(Clone, Debug, Default)]
pub(crate) struct File {
    /// All pages, except those that are all zero and have no unsynced writes.
    pages: BTreeMap<u64, Page>,
    /// The numbers of the pages that have unsynced writes.
    dirty: BTreeSet<u64>,
    size: u64,
    durable_size: u64,
    /// The sizes that the file has had since the last fsync, each as (sequence number of the write, size).
    unsynced_sizes: Vec<(u64, u64)>,
    /// Pages that cannot be read.
    unreadable: BTreeSet<u64>,
    pub(crate) access: FileAccess,
}

/// The operations that the file system permits on a file. A file that is already open stays usable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileAccess {
    /// All operations are permitted.
    #[default]
    Full,
    /// The file cannot be opened, like a file of another user. It can be renamed and deleted.
    NoOpen,
    /// The file cannot be opened for writing, renamed, replaced or deleted, as after `chattr +i`.
    Immutable,
}

/// Calls `f` with the page number and the bytes of every page in `data`, which starts at `offset` in the file.
fn for_each_page(offset: u64, data: &[Bytes], mut f: impl FnMut(u64, &[u8; PAGE_BYTES])) {
    let mut page = offset / PAGE;
    for buffer in data {
        for bytes in buffer.as_chunks().0 {
            f(page, bytes);
            page += 1;
        }
    }
}

/// Returns the bits of a write's sector mask for its `page`-th page.
fn page_mask(mask: u64, page: u64) -> u8 {
    let shift = u32::try_from(page * SECTORS as u64).ok();
    shift.and_then(|shift| mask.checked_shr(shift)).map_or(0, |mask| (mask & 0xFF) as u8)
}

pub(crate) fn total_len(data: &[Bytes]) -> u64 {
    data.iter().map(|buffer| buffer.len() as u64).sum()
}

impl File {
    pub(crate) const fn size(&self) -> u64 {
        self.size
    }

    /// Applies a completed write that is not durable. `mask` returns, for each page, the sectors that reached the disk.
    /// If `unsyncable` is set, no later fsync makes the write durable.
    pub(crate) fn write(
        &mut self,
        seq: u64,
        offset: u64,
        data: &[Bytes],
        unsyncable: bool,
        mut mask: impl FnMut(u64) -> u8,
    ) {
        let mut end = 0;
        for_each_page(offset, data, |page_number, bytes| {
            let mask = mask(page_number);
            if mask == 0 {
                return;
            }
            end = (page_number + 1) * PAGE;
            self.pages.entry(page_number).or_insert_with(Page::new).write(seq, bytes, mask, unsyncable);
            self.dirty.insert(page_number);
            self.unreadable.remove(&page_number);
        });
        self.grow(seq, end);
    }

    /// Extends the file with zeros to at least `end`. A power loss before the next fsync may undo that.
    pub(crate) fn grow(&mut self, seq: u64, end: u64) {
        if end > self.size {
            self.size = end;
            self.unsynced_sizes.push((seq, end));
            if self.unsynced_sizes.len() > UNSYNCED_SIZES_MAX {
                self.unsynced_sizes.remove(0);
            }
        }
    }

    /// Applies a completed durable write, and returns the pages that became durable.
    pub(crate) fn write_durable(&mut self, offset: u64, data: &[Bytes]) -> Vec<PageRange> {
        let end = offset + total_len(data);
        for_each_page(offset, data, |page_number, bytes| {
            let page = self.pages.entry(page_number).or_insert_with(Page::new);
            page.write_durable(bytes, ALL_SECTORS);
            self.dirty.remove(&page_number);
            self.unreadable.remove(&page_number);
            if page.is_hole() {
                self.pages.remove(&page_number);
            }
        });
        self.size = self.size.max(end);
        self.durable_size = self.durable_size.max(end);
        self.unsynced_sizes.retain(|(_, bytes)| *bytes > end);
        vec![PageRange { first: offset / PAGE, count: total_len(data) / PAGE }]
    }

    /// Durably writes exactly the sectors in `mask`. Bit n stands for the write's n-th sector.
    pub(crate) fn write_sectors(&mut self, offset: u64, data: &[Bytes], mask: u64) {
        let first_page = offset / PAGE;
        let mut end = 0;
        for_each_page(offset, data, |page_number, bytes| {
            let mask = page_mask(mask, page_number - first_page);
            if mask == 0 {
                return;
            }
            end = (page_number + 1) * PAGE;
            self.pages.entry(page_number).or_insert_with(Page::new).write_durable(bytes, mask);
            self.unreadable.remove(&page_number);
        });
        self.size = self.size.max(end);
        self.durable_size = self.durable_size.max(end);
    }

    /// Returns the sectors of a write that may differ from the disk, as a mask for [`File::write_sectors`].
    pub(crate) fn changed_sectors(&self, offset: u64, data: &[Bytes]) -> u64 {
        let first_page = offset / PAGE;
        let mut write_mask = 0u64;
        for_each_page(offset, data, |page_number, bytes| {
            let changed_in_page = self
                .pages
                .get(&page_number)
                .map_or_else(|| Page::new().changed_sectors(bytes), |page| page.changed_sectors(bytes));
            write_mask |= u32::try_from((page_number - first_page) * SECTORS as u64)
                .ok()
                .and_then(|shift| u64::from(changed_in_page).checked_shl(shift))
                .unwrap_or(0);
        });
        write_mask
    }

    /// Makes the writes with sequence numbers up to `up_to_seq` durable, and returns the pages that they cover.
    pub(crate) fn sync(&mut self, up_to_seq: u64) -> Vec<PageRange> {
        let mut synced_pages = Vec::new();
        let dirty_pages: Vec<u64> = self.dirty.iter().copied().collect();
        for page_number in dirty_pages {
            let Some(page) = self.pages.get_mut(&page_number) else { continue };
            if page.promote(up_to_seq) {
                synced_pages.push(page_number);
            }
            self.prune_page(page_number);
        }
        for (_, end) in self.unsynced_sizes.iter().filter(|(seq, _)| *seq <= up_to_seq) {
            self.durable_size = self.durable_size.max(*end);
        }
        self.unsynced_sizes.retain(|(seq, _)| *seq > up_to_seq);
        coalesce(synced_pages.into_iter())
    }

    /// Removes a page from `dirty` if it has no unsynced writes, and from `pages` if it is also all zero.
    fn prune_page(&mut self, page_number: u64) {
        if let Some(page) = self.pages.get(&page_number) {
            if page.is_clean() {
                self.dirty.remove(&page_number);
            }
            if page.is_hole() {
                self.pages.remove(&page_number);
            }
        }
    }

    /// Applies `failure` to the writes that the failed fsync should have covered: those up to `up_to_seq`.
    pub(crate) fn on_sync_failure(&mut self, up_to_seq: u64, failure: SyncFailure, random: &mut Random) {
        if failure == SyncFailure::Retryable {
            return;
        }
        let dirty_pages: Vec<u64> = self.dirty.iter().copied().collect();
        for page_number in dirty_pages {
            let Some(page) = self.pages.get_mut(&page_number) else { continue };
            page.update_versions(|version| {
                if version.seq <= up_to_seq {
                    version.unsyncable = true;
                    if failure == SyncFailure::Dropped {
                        version.mask &= random.bits() as u8;
                    }
                }
            });
            self.prune_page(page_number);
        }
    }

    /// Draws which unsynced writes survive a power loss. Returns how many sectors lost a write.
    pub(crate) fn power_loss(&mut self, random: &mut Random) -> u64 {
        // With a survival probability of one half for every sector, it would be nearly impossible for a large write to
        // lose only one sector or to lose all of them, so the probability itself is random.
        let survival_eighths = *random.pick(&[0, 1, 4, 7, 8]).unwrap_or(&4);
        let granularity = *random
            .pick(&[TearGranularity::Sector, TearGranularity::Page, TearGranularity::Write])
            .unwrap_or(&TearGranularity::Sector);
        let mut surviving_writes: BTreeMap<u64, bool> = BTreeMap::new();
        let mut lost_sectors = 0;
        for page_number in std::mem::take(&mut self.dirty) {
            let Some(page) = self.pages.get_mut(&page_number) else { continue };
            lost_sectors += page.power_loss(|version| {
                let mut survives = || random.below(8) < survival_eighths;
                match granularity {
                    TearGranularity::Sector => {
                        (0..SECTORS).fold(0, |mask, sector| mask | (u8::from(survives()) << sector))
                    }
                    TearGranularity::Page => u8::from(survives()) * ALL_SECTORS,
                    TearGranularity::Write => {
                        u8::from(*surviving_writes.entry(version.seq).or_insert_with(survives)) * ALL_SECTORS
                    }
                }
            });
            self.prune_page(page_number);
        }
        // The file keeps either its durable size or one of its later sizes, and loses the pages beyond that size.
        let sizes: Vec<u64> = self.unsynced_sizes.drain(..).map(|(_, end)| end).collect();
        let size = if random.coin() { self.durable_size } else { random.pick(&sizes).copied().unwrap_or(0) };
        self.size = size.max(self.durable_size);
        self.durable_size = self.size;
        self.pages.split_off(&(self.size / PAGE));
        lost_sectors
    }

    /// Reads as a process would. Returns the number of bytes read, or `None` if a page is unreadable.
    pub(crate) fn read(&self, offset: u64, out: &mut [u8]) -> Option<usize> {
        let bytes = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX).min(out.len());
        let mut copied_bytes = 0;
        while copied_bytes < bytes {
            let position = offset + copied_bytes as u64;
            let page_number = position / PAGE;
            let page_offset = (position % PAGE) as usize;
            let count = (PAGE_BYTES - page_offset).min(bytes - copied_bytes);
            if self.unreadable.contains(&page_number) {
                return None;
            }
            let target = &mut out[copied_bytes..copied_bytes + count];
            match self.pages.get(&page_number) {
                None => target.fill(0),
                Some(page) => page.read(page_offset, target),
            }
            copied_bytes += count;
        }
        Some(bytes)
    }

    /// Returns the bytes of a range that are certain to survive a power loss, and `UNCERTAIN` for the others.
    pub(crate) fn durable_bytes(&self, offset: u64, len: usize) -> Vec<u8> {
        let end = offset.saturating_add(len as u64).min(self.durable_size);
        let mut out = Vec::with_capacity(usize::try_from(end.saturating_sub(offset)).unwrap_or(0));
        let mut position = offset;
        while position < end {
            let page_offset = (position % PAGE) as usize;
            let count = (PAGE_BYTES - page_offset).min(usize::try_from(end - position).unwrap_or(usize::MAX));
            match self.pages.get(&(position / PAGE)) {
                None => out.resize(out.len() + count, 0),
                Some(page) => page.append_durable(page_offset..page_offset + count, &mut out),
            }
            position += count as u64;
        }
        out
    }

    pub(crate) const fn durable_size(&self) -> u64 {
        self.durable_size
    }

    /// Overwrites both the durable and the visible bytes, at any offset within the file or at its end.
    pub(crate) fn write_raw(&mut self, offset: u64, data: &[u8]) {
        for (i, byte) in data.iter().enumerate() {
            self.modify_byte(offset + i as u64, |b| *b = *byte);
        }
        let end = (offset + data.len() as u64).next_multiple_of(PAGE);
        self.size = self.size.max(end);
        self.durable_size = self.durable_size.max(end);
    }

    /// Flips the lowest bit of a byte, in both the durable and the visible contents.
    pub(crate) fn flip_bit(&mut self, offset: u64) {
        self.modify_byte(offset, |b| *b ^= 1);
    }

    fn modify_byte(&mut self, offset: u64, f: impl Fn(&mut u8)) {
        let page = self.pages.entry(offset / PAGE).or_insert_with(Page::new);
        page.modify_byte((offset % PAGE) as usize, f);
        self.prune_page(offset / PAGE);
    }

    /// Truncates the file to `bytes`, rounded down to whole pages.
    pub(crate) fn truncate(&mut self, bytes: u64) {
        let bytes = bytes / PAGE * PAGE;
        self.size = self.size.min(bytes);
        self.durable_size = self.durable_size.min(bytes);
        self.pages.retain(|page, _| *page < bytes / PAGE);
    }

    /// Makes reads of the pages that contain these bytes fail, until the pages are written again.
    pub(crate) fn make_unreadable(&mut self, offset: u64, len: u64) {
        self.unreadable.extend(offset / PAGE..(offset + len).div_ceil(PAGE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::{SECTOR_BYTES, UNCERTAIN};
    use proptest::prelude::*;

    // The arguments of `File::write` are: sequence number, offset, data, `unsyncable`, and each page's sector mask.

    /// Returns one page in which every byte is `fill`.
    fn page(fill: u8) -> Vec<Bytes> {
        vec![Bytes::from(vec![fill; PAGE_BYTES])]
    }

    fn read(file: &File, offset: u64) -> Vec<u8> {
        let mut out = vec![0xEE; PAGE_BYTES];
        let n = file.read(offset, &mut out).unwrap();
        out.truncate(n);
        out
    }

    #[test]
    fn synced_bytes_survive_every_power_loss() {
        for seed in 0..200 {
            let mut file = File::default();
            file.write(1, 0, &page(1), false, |_| ALL_SECTORS);
            file.sync(1);
            file.write_durable(PAGE, &page(2));
            file.write(2, 2 * PAGE, &page(3), false, |_| ALL_SECTORS);
            file.power_loss(&mut Random::new(seed));
            assert_eq!(read(&file, 0), vec![1; PAGE_BYTES]);
            assert_eq!(read(&file, PAGE), vec![2; PAGE_BYTES]);
        }
    }

    #[test]
    fn unsynced_write_may_survive_vanish_or_tear_between_sectors() {
        let mut survived_count = 0;
        let mut vanished_count = 0;
        let mut torn_count = 0;
        for seed in 0..300 {
            let mut file = File::default();
            file.write_durable(0, &page(1));
            file.write(1, 0, &page(2), false, |_| ALL_SECTORS);
            file.power_loss(&mut Random::new(seed));
            let bytes = read(&file, 0);
            for sector in bytes.chunks(SECTOR_BYTES) {
                assert!(sector.iter().all(|b| *b == sector[0]), "a sector is written atomically");
            }
            match bytes.iter().filter(|b| **b == 2).count() {
                0 => vanished_count += 1,
                PAGE_BYTES => survived_count += 1,
                _ => torn_count += 1,
            }
        }
        assert!(
            survived_count > 20 && vanished_count > 20 && torn_count > 20,
            "survived: {survived_count}, vanished: {vanished_count}, torn: {torn_count}"
        );
    }

    #[test]
    fn fsync_covers_only_earlier_writes() {
        let mut second_write_was_lost = false;
        for seed in 0..50 {
            let mut file = File::default();
            file.write_durable(0, &page(0));
            file.write(1, 0, &page(1), false, |_| ALL_SECTORS);
            file.write(2, 0, &page(2), false, |_| ALL_SECTORS);
            file.sync(1);
            assert_eq!(read(&file, 0), vec![2; PAGE_BYTES]);
            file.power_loss(&mut Random::new(seed));
            assert!(read(&file, 0).iter().all(|b| *b == 1 || *b == 2));
            second_write_was_lost |= read(&file, 0).contains(&1);
        }
        assert!(second_write_was_lost);
    }

    #[test]
    fn unsyncable_write_is_readable_but_never_durable() {
        let mut file = File::default();
        file.write_durable(0, &page(1));
        file.write(1, 0, &page(2), false, |_| ALL_SECTORS);
        file.on_sync_failure(1, SyncFailure::Unsyncable, &mut Random::new(1));
        file.sync(9);
        assert_eq!(read(&file, 0), vec![2; PAGE_BYTES]);
        assert_eq!(file.durable_bytes(0, PAGE_BYTES), vec![1; PAGE_BYTES]);
        file.power_loss(&mut Random::new(1));
        assert_eq!(read(&file, 0), vec![1; PAGE_BYTES]);
    }

    #[test]
    fn overwriting_unsyncable_write_allows_fsync_again() {
        let mut file = File::default();
        file.write(1, 0, &page(2), false, |_| ALL_SECTORS);
        file.on_sync_failure(1, SyncFailure::Unsyncable, &mut Random::new(1));
        file.write(2, 0, &page(3), false, |_| ALL_SECTORS);
        file.sync(2);
        assert_eq!(read(&file, 0), vec![3; PAGE_BYTES]);
        assert_eq!(file.durable_bytes(0, PAGE_BYTES), vec![3; PAGE_BYTES]);
    }

    #[test]
    fn durable_bytes_mark_unsynced_sectors_uncertain() {
        let mut file = File::default();
        file.write_durable(0, &page(1));
        file.write(1, 0, &page(2), false, |_| 0b10);
        let durable = file.durable_bytes(0, PAGE_BYTES);
        assert_eq!(&durable[..512], &[1; 512]);
        assert_eq!(&durable[512..1024], &[UNCERTAIN; 512]);
        assert_eq!(&durable[1024..], &[1; 3072]);
        file.sync(1);
        assert_eq!(&file.durable_bytes(512, 512), &[2; 512]);
    }

    #[test]
    fn unsynced_file_growth_may_be_lost() {
        let mut sizes = BTreeSet::new();
        for seed in 0..100 {
            let mut file = File::default();
            file.write_durable(0, &page(1));
            file.write(1, PAGE, &page(2), false, |_| ALL_SECTORS);
            file.write(2, 2 * PAGE, &page(2), false, |_| ALL_SECTORS);
            file.power_loss(&mut Random::new(seed));
            sizes.insert(file.size());
        }
        assert_eq!(sizes, BTreeSet::from([PAGE, 2 * PAGE, 3 * PAGE]));
    }

    #[test]
    fn injected_corruption_is_visible_to_reads() {
        let mut file = File::default();
        file.write_durable(0, &page(4));
        file.flip_bit(5);
        assert_eq!(read(&file, 0)[5], 5);
        file.write_raw(PAGE, b"abc");
        assert_eq!(&read(&file, PAGE)[..4], b"abc\0");
        file.make_unreadable(0, 1);
        assert_eq!(file.read(0, &mut [0; 10]), None);
        file.write_durable(0, &page(4));
        assert_eq!(read(&file, 0), vec![4; PAGE_BYTES]);
    }

    #[derive(Clone, Debug)]
    enum FileOp {
        Write { page: u64, fill: u8 },
        Durable { page: u64, fill: u8 },
        Sync,
    }

    proptest! {
        /// After any sequence of operations, a power loss leaves every sector with its durable content or with a later
        /// write. Bytes that `durable_bytes` reports as certain survive.
        #[test]
        fn power_loss_preserves_bytes_reported_durable(
            script in proptest::collection::vec(prop_oneof![
                (0u64..4, 1u8..250).prop_map(|(page, fill)| FileOp::Write { page, fill }),
                (0u64..4, 1u8..250).prop_map(|(page, fill)| FileOp::Durable { page, fill }),
                Just(FileOp::Sync),
            ], 0..30),
            seed: u64,
        ) {
            let mut file = File::default();
            let mut seq = 0;
            let mut newest_fill = [0u8; 4];
            for step in script {
                seq += 1;
                match step {
                    FileOp::Write { page: page_number, fill } => {
                        file.write(seq, page_number * PAGE, &page(fill), false, |_| ALL_SECTORS);
                        newest_fill[page_number as usize] = fill;
                    }
                    FileOp::Durable { page: page_number, fill } => {
                        file.write_durable(page_number * PAGE, &page(fill));
                        newest_fill[page_number as usize] = fill;
                    }
                    FileOp::Sync => {
                        file.sync(seq);
                    }
                }
                for page_number in 0..file.size() / PAGE {
                    prop_assert_eq!(read(&file, page_number * PAGE), vec![newest_fill[page_number as usize]; PAGE_BYTES]);
                }
            }
            let certain = file.durable_bytes(0, 4 * PAGE_BYTES);
            let durable_size = file.durable_size();
            file.power_loss(&mut Random::new(seed));
            prop_assert!(file.size() >= durable_size);
            let mut after_power_loss = vec![0; certain.len()];
            prop_assert_eq!(file.read(0, &mut after_power_loss), Some(certain.len()));
            for (certain, after_power_loss) in certain.iter().zip(&after_power_loss) {
                prop_assert!(*certain == UNCERTAIN || certain == after_power_loss);
            }
        }
    }
}
