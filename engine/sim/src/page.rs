//! One page of a simulated file: its safe bytes, and the later writes to it.

use std::rc::Rc;
use tidelog_types::limits::PAGE_BYTES;

/// The unit that a device writes whole.
pub const SECTOR_BYTES: usize = 512;
pub(crate) const SECTORS: usize = PAGE_BYTES / SECTOR_BYTES;
const _: () = assert!(SECTORS == 8, "a page's sectors fit the bits of a mask");
/// The fill byte that [`crate::World::durable_contents`] shows for a sector whose state after a power loss is open.
pub const UNCERTAIN: u8 = 0xDB;
/// The maximum number of unsynced writes kept for a page. Beyond it, the oldest is no longer a possible survivor.
const VERSIONS_MAX: usize = 8;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// A hash of written bytes, for the trace. Most are the zeros of new segments, and valgrind is slow at checksums.
pub(crate) fn trace_hash(data: &[bytes::Bytes]) -> u32 {
    data.iter().fold(0, |crc, piece| match piece.chunks(PAGE_BYTES).all(|page| page == ZEROS) {
        true => crc32c::crc32c_append(crc, &piece.len().to_le_bytes()),
        false => crc32c::crc32c_append(crc, piece),
    })
}

#[derive(Clone, Debug)]
enum PageContent {
    Zero,
    Data(Rc<[u8; PAGE_BYTES]>),
}

impl PageContent {
    fn of(bytes: &[u8; PAGE_BYTES]) -> PageContent {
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
        if mask == 0xFF {
            *self = newer.clone();
        } else if mask != 0 {
            let mut bytes = *self.bytes();
            for sector in (0..SECTORS).filter(|s| mask & (1 << s) != 0) {
                bytes[sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES]
                    .copy_from_slice(newer.sector(sector));
            }
            *self = PageContent::of(&bytes);
        }
    }
}

/// A write that a power loss may take away.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) seq: u64,
    content: PageContent,
    /// The written sectors, one bit for each.
    pub(crate) mask: u8,
    /// Whether no sync can save this write any more.
    pub(crate) doomed: bool,
}

/// A page's durable base and its unsynced writes.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    base: PageContent,
    versions: Vec<Version>,
}

impl Page {
    pub(crate) const fn new() -> Page {
        Page { base: PageContent::Zero, versions: Vec::new() }
    }

    /// Copies the bytes that a reader sees, from the byte `within` on.
    pub(crate) fn read(&self, within: usize, out: &mut [u8]) {
        let range = within..within + out.len();
        match self.versions.is_empty() {
            true => out.copy_from_slice(&self.base.bytes()[range]),
            false => out.copy_from_slice(&self.current()[range]),
        }
    }

    /// Returns the bytes that a reader sees.
    pub(crate) fn current(&self) -> [u8; PAGE_BYTES] {
        let mut content = self.base.clone();
        for version in &self.versions {
            content.overlay(&version.content, version.mask);
        }
        *content.bytes()
    }

    /// Appends the bytes in `range` that are certain to survive a power loss.
    pub(crate) fn append_durable(&self, range: std::ops::Range<usize>, out: &mut Vec<u8>) {
        match self.versions.is_empty() {
            true => out.extend_from_slice(&self.base.bytes()[range]),
            false => out.extend_from_slice(&self.durable()[range]),
        }
    }

    /// Returns the bytes that are certain to survive a power loss, and [`UNCERTAIN`] in the other sectors.
    fn durable(&self) -> [u8; PAGE_BYTES] {
        let mut bytes = *self.base.bytes();
        for version in self.versions.iter().filter(|v| !v.doomed) {
            for sector in (0..SECTORS).filter(|s| version.mask & (1 << s) != 0) {
                if version.content.sector(sector) != self.base.sector(sector) {
                    bytes[sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES].fill(UNCERTAIN);
                }
            }
        }
        bytes
    }

    /// Returns the mask of the sectors that may differ from `new`.
    pub(crate) fn changed(&self, new: &[u8; PAGE_BYTES]) -> u8 {
        let new = PageContent::of(new);
        let differs = |sector: usize| {
            let open = self.versions.iter().any(|version| version.mask & (1 << sector) != 0);
            open || self.base.sector(sector) != new.sector(sector)
        };
        (0..SECTORS).fold(0, |bits, sector| bits | (u8::from(differs(sector)) << sector))
    }

    /// Applies a write that is not durable.
    pub(crate) fn write(&mut self, seq: u64, bytes: &[u8; PAGE_BYTES], mask: u8, doomed: bool) {
        self.versions.push(Version { seq, content: PageContent::of(bytes), mask, doomed });
        if self.versions.len() > VERSIONS_MAX {
            let oldest = self.versions.remove(0);
            // Otherwise a reader would see old bytes in the sectors that only this write covered.
            if !oldest.doomed {
                let covered = self.versions.iter().fold(0, |m, v| m | v.mask);
                self.base.overlay(&oldest.content, oldest.mask & !covered);
            }
        }
    }

    /// Durably writes the sectors in `mask`.
    pub(crate) fn write_durable(&mut self, bytes: &[u8; PAGE_BYTES], mask: u8) {
        self.base.overlay(&PageContent::of(bytes), mask);
        self.change_versions(|version| version.mask &= !mask);
    }

    /// Changes the unsynced writes, and drops those that have no sector left.
    pub(crate) fn change_versions(&mut self, change: impl FnMut(&mut Version)) {
        self.versions.iter_mut().for_each(change);
        self.versions.retain(|version| version.mask != 0);
    }

    /// Applies a power loss. `kept` says which sectors of each write survive. Returns the number of lost sectors.
    pub(crate) fn power_loss(&mut self, mut kept: impl FnMut(&Version) -> u8) -> u64 {
        let mut lost = 0;
        for version in std::mem::take(&mut self.versions) {
            let kept = if version.doomed { 0 } else { kept(&version) };
            lost += u64::from((version.mask & !kept).count_ones());
            self.base.overlay(&version.content, version.mask & kept);
        }
        lost
    }

    /// Changes a byte in the base and in every write.
    pub(crate) fn change(&mut self, at: usize, f: impl Fn(&mut u8)) {
        let writes = self.versions.iter_mut().map(|version| &mut version.content);
        for content in std::iter::once(&mut self.base).chain(writes) {
            let mut bytes = *content.bytes();
            f(&mut bytes[at]);
            *content = PageContent::of(&bytes);
        }
    }

    /// Whether a power loss changes nothing.
    pub(crate) fn is_safe(&self) -> bool {
        self.versions.is_empty()
    }

    /// Moves writes up to `upto` that are not doomed into the base. True if there were any.
    pub(crate) fn promote(&mut self, upto: u64) -> bool {
        let mut any = false;
        let mut at = 0;
        while at < self.versions.len() {
            if self.versions[at].doomed || self.versions[at].seq > upto {
                at += 1;
                continue;
            }
            let version = self.versions.remove(at);
            any = true;
            self.base.overlay(&version.content, version.mask);
            // The promoted write replaces these sectors of older writes, including doomed ones.
            for older in &mut self.versions[..at] {
                older.mask &= !version.mask;
            }
            self.versions.retain(|v| v.mask != 0);
            at = 0;
        }
        any
    }

    /// Whether the page is all zero and has no unsynced writes.
    pub(crate) fn is_nothing(&self) -> bool {
        self.versions.is_empty() && matches!(self.base, PageContent::Zero)
    }
}
