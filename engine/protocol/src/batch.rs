//! A batch: the records of one append.

use bytes::Bytes;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{BatchHead, BatchRecords, frame_record, framed_bytes};

/// Records that are appended atomically: either all of them, with consecutive offsets, or none.
///
/// A single record converts into a batch without a copy, whereas collecting several records copies them into one
/// buffer. A node rejects a batch that is empty, has more than 65,536 records, or is larger than 2 MiB.
///
/// # Examples
/// ```
/// use tidelog_protocol::Batch;
/// assert_eq!(Batch::from("one record").len(), 1);
/// let transfer = Batch::from_iter(["debit a 5", "credit b 5"]);
/// assert_eq!(transfer.records().last(), Some(b"credit b 5".as_slice()));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    // `format` and `count` are the fields of `BatchHead`. Storing them separately lets the flags fill what would be its
    // padding, which keeps a request small enough to be moved in registers.
    /// How `payload` is encoded: as one bare record, *framed* (each record with a length prefix), or in Kafka's format.
    format: u8,
    /// Whether each record is an independent append that the client coalesced into this batch.
    is_coalesced: bool,
    /// The number of records.
    count: u32,
    /// Whether a node in this process may use `payload` without copying it.
    is_in_place: bool,
    /// Whether the checksum of the payload has been deferred, because the batch has not left this process yet.
    pub(crate) is_checksum_missing: bool,
    payload: Bytes,
}

impl Batch {
    /// Creates a batch from an encoded payload. The encoding is not checked here; use [`BatchHead::check`] for that.
    pub const fn from_parts(head: BatchHead, payload: Bytes) -> Batch {
        Batch {
            format: head.format,
            count: head.count,
            is_coalesced: false,
            is_in_place: false,
            is_checksum_missing: false,
            payload,
        }
    }

    /// Lets a node in this process write the batch to its disk and send it to its peers directly from the payload's
    /// memory, without a copy. The node does so if the payload is at least 16 KiB and page-aligned, as a buffer from a
    /// `BufferPool` is. It then keeps the payload, and with it the whole underlying buffer, alive for as long as the
    /// batch is in the node's cache of recent WAL entries, whose size is the setting `wal.cache`.
    #[must_use]
    pub fn in_place(self) -> Batch {
        Batch { is_in_place: true, ..self }
    }

    /// Whether [`Self::in_place`] was called.
    pub const fn is_in_place(&self) -> bool {
        self.is_in_place
    }

    /// Whether the batch's request has no checksum yet: see [`Request::append_in_process`](crate::Request::append_in_process).
    #[doc(hidden)]
    pub const fn is_checksum_missing(&self) -> bool {
        self.is_checksum_missing
    }

    /// Whether the payload matches its request's checksum. It is always `true` if the request has no checksum yet.
    #[doc(hidden)]
    #[inline]
    pub fn is_intact(&self, payload_crc: u32) -> bool {
        self.is_checksum_missing || tidelog_types::checksum(&self.payload) == payload_crc
    }

    /// The format and the number of the records.
    pub const fn head(&self) -> BatchHead {
        BatchHead { format: self.format, count: self.count }
    }

    /// Marks each record as an independent append, which the client has merely coalesced into one request.
    pub(crate) fn into_coalesced(self) -> Batch {
        Batch { is_coalesced: true, ..self }
    }

    pub(crate) const fn is_coalesced(&self) -> bool {
        self.is_coalesced
    }

    /// The encoded records.
    pub const fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Consumes the batch, and returns the encoded records.
    pub fn into_payload(self) -> Bytes {
        self.payload
    }

    /// The number of records.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether the batch has no record.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the records in order.
    pub fn records(&self) -> BatchRecords<'_> {
        self.head().records(&self.payload)
    }
}

impl<R: AsRef<[u8]>> FromIterator<R> for Batch {
    fn from_iter<I: IntoIterator<Item = R>>(records: I) -> Batch {
        let mut payload = Vec::new();
        let mut count = 0u32;
        let records = records.into_iter();
        let (count_min, _) = records.size_hint();
        for record in records {
            if count == 0 {
                // Records often have equal sizes, in which case this avoids copying them again as the buffer grows.
                payload.reserve(
                    framed_bytes(record.as_ref().len()).saturating_mul(count_min).min(PAYLOAD_BYTES_MAX),
                );
            }
            frame_record(&mut payload, record.as_ref());
            count = count.saturating_add(1);
        }
        if let (1, Some(record)) = (count, BatchHead::framed(1).records(&payload).next()) {
            // Strip the length prefix from a single record, so that a batch of one record has only one encoding. A
            // retry then has the same checksum, regardless of how its batch was built.
            let prefix_bytes = payload.len() - record.len();
            return Bytes::from(payload).slice(prefix_bytes..).into();
        }
        Batch::from_parts(BatchHead::framed(count), payload.into())
    }
}

/// Implements `From` for each of these types, as a batch of one record.
macro_rules! one_record {
    ($($record:ty),*) => {$(
        impl From<$record> for Batch {
            #[inline]
            fn from(record: $record) -> Batch {
                Batch::from_parts(BatchHead::ONE, record.into())
            }
        }
    )*};
}

one_record!(Bytes, Vec<u8>, String, &'static str, &'static [u8]);
