//! The write batches of the baseline (a minimal log without recovery), and the circular file to which they are written.

use crate::Result;
use crate::connections::BUFFERS_MAX;
use bytes::Bytes;
use memmap2::{Advice, MmapMut};
use nix::fcntl::OFlag;
use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

pub const PAGE_BYTES: usize = 4096;
/// The size of a record header. Its last 8 bytes are the checksum and the length of the payload, 4 bytes each, and the
/// rest is padding. The header fills a cache line, because some CPUs copy slowly to an address that is not aligned to a
/// cache line.
pub const HEADER_BYTES: usize = 64;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// A page-aligned payload of at least this size is written from its own memory, without a copy.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;
/// The minimum size of a `RingFile`.
const FILE_BYTES_MIN: usize = 64 << 20;

/// Allocates zeroed memory that is aligned for direct I/O.
pub fn alloc_aligned(bytes: usize) -> Result<MmapMut> {
    let memory = MmapMut::map_anon(bytes.next_multiple_of(HUGE_PAGE_BYTES))?;
    // Huge pages make a direct write cheaper. A kernel without them rejects the advice, which is harmless.
    let _ = memory.advise(Advice::HugePage);
    Ok(memory)
}

/// A batch of records. The headers and the copied payloads are in the batch's own buffer. The zero-copy payloads stay
/// in their own memory, and are written and sent after that buffer.
pub struct Batch {
    buffer: MmapMut,
    used_bytes: usize,
    zero_copy: Vec<&'static [u8]>,
}

/// The buffer of a batch, kept alive while a connection is sending it.
struct SharedBatch(Arc<Batch>);

impl AsRef<[u8]> for SharedBatch {
    fn as_ref(&self) -> &[u8] {
        &self.0.buffer[..self.0.used_bytes]
    }
}

impl Batch {
    pub fn new(capacity: usize) -> Result<Batch> {
        Ok(Batch { buffer: alloc_aligned(capacity)?, used_bytes: 0, zero_copy: Vec::new() })
    }

    pub fn clear(&mut self) {
        self.used_bytes = 0;
        self.zero_copy.clear();
    }

    pub fn push(&mut self, payload: &'static [u8]) {
        let is_aligned =
            payload.len().is_multiple_of(PAGE_BYTES) && payload.as_ptr().addr().is_multiple_of(PAGE_BYTES);
        let (header, body) = self.buffer[self.used_bytes..].split_at_mut(HEADER_BYTES);
        header[HEADER_BYTES - 8..HEADER_BYTES - 4]
            .copy_from_slice(&crc_fast::crc32_iscsi(payload).to_le_bytes());
        header[HEADER_BYTES - 4..].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        self.used_bytes += HEADER_BYTES;
        if is_aligned && payload.len() >= ZERO_COPY_BYTES_MIN {
            self.zero_copy.push(payload);
        } else {
            body[..payload.len()].copy_from_slice(payload);
            self.used_bytes += payload.len();
        }
    }

    /// Adds a record with a payload of `payload_bytes`. `read` must fill its slice with the 4-byte length followed by the
    /// payload.
    pub fn receive(
        &mut self,
        payload_bytes: usize,
        read: impl FnOnce(&mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let (header, frame) =
            self.buffer[self.used_bytes..][..HEADER_BYTES + payload_bytes].split_at_mut(HEADER_BYTES - 4);
        read(frame)?;
        if frame[..4] != (payload_bytes as u32).to_le_bytes() {
            return Err("the length of a record differs from the `payload` argument".into());
        }
        header[HEADER_BYTES - 8..].copy_from_slice(&crc_fast::crc32_iscsi(&frame[4..]).to_le_bytes());
        self.used_bytes += HEADER_BYTES + payload_bytes;
        Ok(())
    }

    /// Returns the page-aligned buffers to write to disk.
    pub fn pages(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&self.buffer[..self.used_bytes.next_multiple_of(PAGE_BYTES)])
            .chain(self.zero_copy.iter().copied())
    }

    /// Returns the buffers to send to a follower, without copying them.
    pub fn buffers(self: &Arc<Batch>) -> Vec<Bytes> {
        let zero_copy = self.zero_copy.iter().map(|payload| Bytes::from_static(payload));
        std::iter::once(Bytes::from_owner(SharedBatch(self.clone()))).chain(zero_copy).collect()
    }
}

/// A preallocated file that is overwritten circularly, with direct, synchronous writes.
pub struct RingFile {
    file: File,
    file_bytes: usize,
    /// The position of the next write.
    offset: usize,
}

impl RingFile {
    pub fn create(path: &Path, write_bytes_max: usize) -> Result<RingFile> {
        let flags = (OFlag::O_DIRECT | OFlag::O_DSYNC).bits();
        let file = File::options().write(true).create_new(true).custom_flags(flags).open(path);
        let mut file =
            file.map_err(|error| format!("cannot create {} for direct I/O: {error}", path.display()))?;
        let zeros = alloc_aligned(write_bytes_max.max(FILE_BYTES_MIN))?;
        file.write_all(&zeros)?;
        file.sync_all()?;
        Ok(RingFile { file, file_bytes: zeros.len(), offset: 0 })
    }

    /// Writes the pages, and returns when they are durable.
    pub fn write<'a>(&mut self, pages: impl IntoIterator<Item = &'a [u8]>) -> Result<()> {
        for slices in pages.into_iter().map(IoSlice::new).collect::<Vec<_>>().chunks(BUFFERS_MAX) {
            let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
            if self.offset + bytes > self.file_bytes {
                self.offset = 0;
            }
            if nix::sys::uio::pwritev(&self.file, slices, self.offset.try_into()?)? != bytes {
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
    fn batch_contains_every_payload_and_does_not_copy_large_ones() -> Result<()> {
        // The first payload is too small for zero-copy, and the third is not a whole number of pages.
        for (bytes, is_zero_copy) in
            [(PAGE_BYTES, false), (ZERO_COPY_BYTES_MIN, true), (ZERO_COPY_BYTES_MIN + 1, false)]
        {
            let mut batch = Batch::new(HEADER_BYTES + bytes)?;
            let payload = Payloads::new(bytes)?.next();
            batch.push(payload);
            assert_eq!(batch.pages().any(|pages| std::ptr::eq(pages, payload)), is_zero_copy);
            // On disk, a zero-copy payload follows the batch's buffer, which is padded to a page.
            let payload_start = if is_zero_copy { PAGE_BYTES } else { HEADER_BYTES };
            assert!(batch.pages().collect::<Vec<_>>().concat()[payload_start..][..bytes] == *payload);
            assert!(Arc::new(batch).buffers().concat()[HEADER_BYTES..] == *payload);
        }
        Ok(())
    }
}
