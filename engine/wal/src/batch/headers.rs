//! The checksum over the headers of a batch's records.
//!
//! A call of the checksum costs more than the 64 bytes of a header, so headers are collected and summed together.

use tidelog_types::checksum;
use tidelog_types::record::HEADER_BYTES;

/// Maximum headers that wait. This bounds the work that is left when the batch is finished.
const WAITING_MAX: usize = 48;

/// The running checksum of headers.
#[derive(Debug, Default)]
pub(super) struct HeadersChecksum {
    crc: u32,
    waiting: Vec<[u8; HEADER_BYTES]>,
}

impl HeadersChecksum {
    /// Adds the header with which `record` begins.
    #[inline(always)]
    pub(super) fn add(&mut self, record: &[u8]) {
        if self.waiting.len() == WAITING_MAX {
            self.crc = self.take();
        }
        self.waiting.extend_from_slice(&record.as_chunks().0[..1]);
    }

    /// Returns the checksum, and begins the next one.
    pub(super) fn take(&mut self) -> u32 {
        let crc = match std::mem::take(&mut self.crc) {
            0 => checksum(self.waiting.as_flattened()),
            crc => crc32c::crc32c_append(crc, self.waiting.as_flattened()),
        };
        self.waiting.clear();
        crc
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_the_checksum_of_all_headers() {
        let mut sum = HeadersChecksum::default();
        for count in 0..3 * WAITING_MAX {
            let headers: Vec<_> = (0..count).map(|n| [n as u8; HEADER_BYTES]).collect();
            headers.iter().for_each(|header| sum.add(header));
            assert_eq!(sum.take(), crc32c::crc32c(headers.as_flattened()));
        }
    }
}
