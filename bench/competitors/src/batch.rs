//! The floor's batches, and the file to which they are written.

use crate::Result;
use crate::hub::PIECES_MAX;
use bytes::Bytes;
use memmap2::{Advice, MmapMut};
use nix::fcntl::OFlag;
use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

pub const PAGE: usize = 4096;
/// A header ends with the checksum and the length. Some processors copy slowly to an address that is not aligned to a
/// cache line.
pub const HEADER: usize = 64;
const HUGE_PAGE: usize = 2 << 20;
/// An aligned payload of this size is written from its own memory.
const LENT_BYTES_MIN: usize = 16 << 10;
const FILE_BYTES_MIN: usize = 64 << 20;

/// Returns zeros that are aligned for direct I/O.
pub fn memory(bytes: usize) -> Result<MmapMut> {
    let memory = MmapMut::map_anon(bytes.next_multiple_of(HUGE_PAGE))?;
    // Huge pages make a direct write cheaper. A kernel without them refuses the advice.
    let _ = memory.advise(Advice::HugePage);
    Ok(memory)
}

/// Records: headers and payloads in the batch's own memory, and then the payloads that it has not copied.
pub struct Batch {
    memory: MmapMut,
    bytes: usize,
    lent: Vec<&'static [u8]>,
}

/// The own memory of a batch, while a connection holds it.
struct SharedBatch(Arc<Batch>);

impl AsRef<[u8]> for SharedBatch {
    fn as_ref(&self) -> &[u8] {
        &self.0.memory[..self.0.bytes]
    }
}

impl Batch {
    pub fn new(capacity: usize) -> Result<Batch> {
        Ok(Batch { memory: memory(capacity)?, bytes: 0, lent: Vec::new() })
    }

    pub fn clear(&mut self) {
        self.bytes = 0;
        self.lent.clear();
    }

    pub fn push(&mut self, payload: &'static [u8]) {
        let is_aligned = payload.len().is_multiple_of(PAGE) && payload.as_ptr().addr().is_multiple_of(PAGE);
        let (header, body) = self.memory[self.bytes..].split_at_mut(HEADER);
        header[HEADER - 8..HEADER - 4].copy_from_slice(&crc_fast::crc32_iscsi(payload).to_le_bytes());
        header[HEADER - 4..].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        self.bytes += HEADER;
        if is_aligned && payload.len() >= LENT_BYTES_MIN {
            self.lent.push(payload);
        } else {
            body[..payload.len()].copy_from_slice(payload);
            self.bytes += payload.len();
        }
    }

    /// Adds a record of `bytes`. `read` puts its length and its payload in their place.
    pub fn receive(&mut self, bytes: usize, read: impl FnOnce(&mut [u8]) -> Result<()>) -> Result<()> {
        let (header, frame) = self.memory[self.bytes..][..HEADER + bytes].split_at_mut(HEADER - 4);
        read(frame)?;
        if frame[..4] != (bytes as u32).to_le_bytes() {
            return Err("a record has another length".into());
        }
        header[HEADER - 8..].copy_from_slice(&crc_fast::crc32_iscsi(&frame[4..]).to_le_bytes());
        self.bytes += HEADER + bytes;
        Ok(())
    }

    /// Returns the bytes for the disk.
    pub fn pages(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&self.memory[..self.bytes.next_multiple_of(PAGE)]).chain(self.lent.iter().copied())
    }

    /// Returns the bytes for a follower, without a copy.
    pub fn pieces(self: &Arc<Batch>) -> Vec<Bytes> {
        let lent = self.lent.iter().map(|payload| Bytes::from_static(payload));
        std::iter::once(Bytes::from_owner(SharedBatch(self.clone()))).chain(lent).collect()
    }
}

/// A file that is overwritten in a circle.
pub struct Ring {
    file: File,
    bytes: usize,
    offset: usize,
}

impl Ring {
    pub fn create(path: &Path, write_bytes_max: usize) -> Result<Ring> {
        let flags = (OFlag::O_DIRECT | OFlag::O_DSYNC).bits();
        let file = File::options().write(true).create_new(true).custom_flags(flags).open(path);
        let mut file =
            file.map_err(|error| format!("cannot create {} for direct I/O: {error}", path.display()))?;
        let zeros = memory(write_bytes_max.max(FILE_BYTES_MIN))?;
        file.write_all(&zeros)?;
        file.sync_all()?;
        Ok(Ring { file, bytes: zeros.len(), offset: 0 })
    }

    /// Returns when the pages are durable.
    pub fn write<'a>(&mut self, pages: impl IntoIterator<Item = &'a [u8]>) -> Result<()> {
        for pages in pages.into_iter().map(IoSlice::new).collect::<Vec<_>>().chunks(PIECES_MAX) {
            let bytes: usize = pages.iter().map(|pages| pages.len()).sum();
            if self.offset + bytes > self.bytes {
                self.offset = 0;
            }
            if nix::sys::uio::pwritev(self.file.as_raw_fd(), pages, self.offset.try_into()?)? != bytes {
                return Err("a write was short".into());
            }
            self.offset += bytes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Payloads;

    #[test]
    fn the_disk_and_a_follower_get_every_payload_and_a_large_one_is_not_copied() -> Result<()> {
        for (bytes, is_lent) in [(PAGE, false), (LENT_BYTES_MIN, true), (LENT_BYTES_MIN + 1, false)] {
            let (mut batch, payload) = (Batch::new(HEADER + bytes)?, Payloads::new(bytes)?.next());
            batch.push(payload);
            assert_eq!(batch.pages().any(|pages| std::ptr::eq(pages, payload)), is_lent);
            let start = if is_lent { PAGE } else { HEADER };
            assert!(batch.pages().collect::<Vec<_>>().concat()[start..][..bytes] == *payload);
            assert!(Arc::new(batch).pieces().concat()[HEADER..] == *payload);
        }
        Ok(())
    }
}
