//! The checksum over the headers of a batch's records.
//!
//! The fixed cost of a checksum call exceeds the cost of checksumming the 64 bytes of a header, so headers are buffered
//! and checksummed together.

use tidelog_types::checksum;
use tidelog_types::record::HEADER_BYTES;

/// The maximum number of buffered headers. This bounds the work that remains when the batch is finished.
const BUFFERED_MAX: usize = 48;

/// The running checksum of headers.
#[derive(Debug, Default)]
pub(super) struct HeadersChecksum {
    crc: u32,
    buffered: Vec<[u8; HEADER_BYTES]>,
}

impl HeadersChecksum {
    /// Adds the header with which `record` begins.
    #[inline]
    pub(super) fn add(&mut self, record: &[u8]) {
        if self.buffered.len() == BUFFERED_MAX {
            self.crc = self.take();
        }
        self.buffered.extend_from_slice(&record.as_chunks().0[..1]);
    }

    /// Returns the checksum, and resets it for the next batch.
    pub(super) fn take(&mut self) -> u32 {
        let crc = match std::mem::take(&mut self.crc) {
            0 => checksum(self.buffered.as_flattened()),
            crc => crc32c::crc32c_append(crc, self.buffered.as_flattened()),
        };
        self.buffered.clear();
        crc
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_equals_crc_of_concatenated_headers() {
        let mut running_checksum = HeadersChecksum::default();
        for count in 0..3 * BUFFERED_MAX {
            let headers: Vec<_> = (0..count).map(|n| [n as u8; HEADER_BYTES]).collect();
            headers.iter().for_each(|header| running_checksum.add(header));
            assert_eq!(running_checksum.take(), crc32c::crc32c(headers.as_flattened()));
        }
    }
}
