//! One page of a simulated file: its durable content, and the unsynced writes that came after it.

use std::rc::Rc;
use tidelog_types::limits::PAGE_BYTES;

/// The size of a sector, which is the unit that a device writes atomically.
pub const SECTOR_BYTES: usize = 512;
pub(crate) const SECTORS: usize = PAGE_BYTES / SECTOR_BYTES;
const _: () = assert!(SECTORS == 8, "a sector mask has one bit for each sector of a page");
/// The sector mask of a whole page. In a sector mask, bit n stands for the n-th sector of the page.
const ALL_SECTORS: u8 = 0xFF;
/// The fill byte that [`crate::World::durable_contents`] shows for a sector whose content after a power loss is not
/// certain.
pub const UNCERTAIN: u8 = 0xDB;
/// The maximum number of unsynced writes that are tracked for a page. Beyond it, the oldest write is no longer tracked
/// as a separate outcome of a power loss.
const VERSIONS_MAX: usize = 8;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Hashes written bytes for the trace. All-zero buffers are hashed by their length alone, because most written bytes
/// are the zeros of new segments and checksums are slow under valgrind.
pub(crate) fn trace_hash(data: &[bytes::Bytes]) -> u32 {
    data.iter().fold(0, |crc, buffer| match buffer.chunks(PAGE_BYTES).all(|page| page == ZEROS) {
        true => crc32c::crc32c_append(crc, &buffer.len().to_le_bytes()),
        false => crc32c::crc32c_append(crc, buffer),
    })
}

#[derive(Clone, Debug)]
enum PageContent {
    Zero,
    Data(Rc<[u8; PAGE_BYTES]>),
}

impl PageContent {
    fn from_bytes(bytes: &[u8; PAGE_BYTES]) -> PageContent {
        if *bytes == ZEROS { PageContent::Zero } else { PageContent::Data(Rc::new(*bytes)) }
    }
    fn bytes(&self) -> &[u8; PAGE_BYTES] {
        match self {
            PageContent::Zero => &ZEROS,
            PageContent::Data(bytes) => bytes,
        }
    }
    fn sector(&self, sector: usize) -> &[u8] {
        &self.bytes()[sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES]
    }
    /// Copies the sectors in `mask` from `newer`.
    fn overlay(&mut self, newer: &PageContent, mask: u8) {
        if mask == ALL_SECTORS {
            *self = newer.clone();
        } else if mask != 0 {
            let mut bytes = *self.bytes();
            for sector in (0..SECTORS).filter(|s| mask & (1 << s) != 0) {
                bytes[sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES]
                    .copy_from_slice(newer.sector(sector));
            }
            *self = PageContent::from_bytes(&bytes);
        }
    }
}

/// An unsynced write to a page, which a power loss may discard.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    /// The disk's sequence number for this write, which decides whether an fsync covers the write.
    pub(crate) seq: u64,
    content: PageContent,
    /// The written sectors, one bit for each.
    pub(crate) mask: u8,
    /// Whether a failure has made it impossible for any fsync to make this write durable.
    pub(crate) unsyncable: bool,
}

/// A page's durable content and its unsynced writes, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    synced: PageContent,
    versions: Vec<Version>,
}

impl Page {
    pub(crate) const fn new() -> Page {
        Page { synced: PageContent::Zero, versions: Vec::new() }
    }

    /// Copies the bytes that a reader sees, starting at `page_offset`.
    pub(crate) fn read(&self, page_offset: usize, out: &mut [u8]) {
        let range = page_offset..page_offset + out.len();
        match self.versions.is_empty() {
            true => out.copy_from_slice(&self.synced.bytes()[range]),
            false => out.copy_from_slice(&self.current()[range]),
        }
    }

    /// Returns the bytes that a reader sees.
    pub(crate) fn current(&self) -> [u8; PAGE_BYTES] {
        let mut content = self.synced.clone();
        for version in &self.versions {
            content.overlay(&version.content, version.mask);
        }
        *content.bytes()
    }

    /// Appends the bytes in `range` that are certain to survive a power loss.
    pub(crate) fn append_durable(&self, range: std::ops::Range<usize>, out: &mut Vec<u8>) {
        match self.versions.is_empty() {
            true => out.extend_from_slice(&self.synced.bytes()[range]),
            false => out.extend_from_slice(&self.durable()[range]),
        }
    }

    /// Returns the bytes that are certain to survive a power loss, and [`UNCERTAIN`] in the other sectors.
    fn durable(&self) -> [u8; PAGE_BYTES] {
        let mut bytes = *self.synced.bytes();
        for version in self.versions.iter().filter(|v| !v.unsyncable) {
            for sector in (0..SECTORS).filter(|s| version.mask & (1 << s) != 0) {
                if version.content.sector(sector) != self.synced.sector(sector) {
                    bytes[sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES].fill(UNCERTAIN);
                }
            }
        }
        bytes
    }

    /// Returns the mask of the sectors that may differ from `new`.
    pub(crate) fn changed_sectors(&self, new: &[u8; PAGE_BYTES]) -> u8 {
        let new = PageContent::from_bytes(new);
        let differs = |sector: usize| {
            let has_unsynced_write = self.versions.iter().any(|version| version.mask & (1 << sector) != 0);
            has_unsynced_write || self.synced.sector(sector) != new.sector(sector)
        };
        (0..SECTORS).fold(0, |bits, sector| bits | (u8::from(differs(sector)) << sector))
    }

    /// Applies a write that is not durable.
    pub(crate) fn write(&mut self, seq: u64, bytes: &[u8; PAGE_BYTES], mask: u8, unsyncable: bool) {
        self.versions.push(Version { seq, content: PageContent::from_bytes(bytes), mask, unsyncable });
        if self.versions.len() > VERSIONS_MAX {
            let oldest = self.versions.remove(0);
            // Merge the sectors that only the evicted write covers into the durable content, because otherwise a reader
            // would see old bytes there.
            if !oldest.unsyncable {
                let newer_sectors = self.versions.iter().fold(0, |sectors, version| sectors | version.mask);
                self.synced.overlay(&oldest.content, oldest.mask & !newer_sectors);
            }
        }
    }

    /// Durably writes the sectors in `mask`.
    pub(crate) fn write_durable(&mut self, bytes: &[u8; PAGE_BYTES], mask: u8) {
        self.synced.overlay(&PageContent::from_bytes(bytes), mask);
        self.update_versions(|version| version.mask &= !mask);
    }

    /// Applies `update` to every unsynced write, and drops the writes that have no sector left.
    pub(crate) fn update_versions(&mut self, update: impl FnMut(&mut Version)) {
        self.versions.iter_mut().for_each(update);
        self.versions.retain(|version| version.mask != 0);
    }

    /// Applies a power loss. `surviving` returns the sectors of each write that survive. Returns the number of lost
    /// sectors.
    pub(crate) fn power_loss(&mut self, mut surviving: impl FnMut(&Version) -> u8) -> u64 {
        let mut lost_sectors = 0;
        for version in std::mem::take(&mut self.versions) {
            let surviving_mask = if version.unsyncable { 0 } else { surviving(&version) };
            lost_sectors += u64::from((version.mask & !surviving_mask).count_ones());
            self.synced.overlay(&version.content, version.mask & surviving_mask);
        }
        lost_sectors
    }

    /// Modifies a byte in the durable content and in every unsynced write.
    pub(crate) fn modify_byte(&mut self, page_offset: usize, f: impl Fn(&mut u8)) {
        let writes = self.versions.iter_mut().map(|version| &mut version.content);
        for content in std::iter::once(&mut self.synced).chain(writes) {
            let mut bytes = *content.bytes();
            f(&mut bytes[page_offset]);
            *content = PageContent::from_bytes(&bytes);
        }
    }

    /// Whether the page has no unsynced writes, so that a power loss would not change it.
    pub(crate) fn is_clean(&self) -> bool {
        self.versions.is_empty()
    }

    /// Merges the writes with sequence numbers up to `up_to_seq` into the durable content, except for unsyncable
    /// writes. Returns whether any write was merged.
    pub(crate) fn promote(&mut self, up_to_seq: u64) -> bool {
        let mut promoted = false;
        let mut i = 0;
        while i < self.versions.len() {
            if self.versions[i].unsyncable || self.versions[i].seq > up_to_seq {
                i += 1;
                continue;
            }
            let version = self.versions.remove(i);
            promoted = true;
            self.synced.overlay(&version.content, version.mask);
            // The promoted write replaces these sectors of older writes, including unsyncable ones.
            for older in &mut self.versions[..i] {
                older.mask &= !version.mask;
            }
            self.versions.retain(|v| v.mask != 0);
            // Start over, because `retain` may have shifted the remaining writes.
            i = 0;
        }
        promoted
    }

    /// Whether the page is all zero and has no unsynced writes.
    pub(crate) fn is_hole(&self) -> bool {
        self.versions.is_empty() && matches!(self.synced, PageContent::Zero)
    }
}
