//! A batch: the records of one append.

use bytes::Bytes;
use tidelog_types::{BatchHead, BatchRecords, frame_record};

/// Records that are appended together: all of them, with consecutive offsets, or none.
///
/// A single record converts into a batch without a copy. Collecting several records copies them into one buffer. A node
/// refuses a batch without records, with more than 65,536, or with more than 2 MiB.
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
    // The fields of the head lie beside the flags, which keeps a request small enough to be moved in registers.
    format: u8,
    is_run: bool,
    count: u32,
    is_in_place: bool,
    pub(crate) lacks_checksum: bool,
    payload: Bytes,
}

impl Batch {
    /// Returns the batch with this encoding. The encoding is not checked here: [`BatchHead::check`] does that.
    pub const fn from_parts(head: BatchHead, payload: Bytes) -> Batch {
        Batch {
            format: head.format,
            count: head.count,
            is_run: false,
            is_in_place: false,
            lacks_checksum: false,
            payload,
        }
    }

    /// Lets a node in this process write the batch to its disk and its peers from where it lies, without a copy. The
    /// node does so if the payload has at least 16 KiB and begins on a page, as a buffer of a `BufferPool` does. It
    /// then keeps the payload, and with it all of its buffer, for as long as the batch is in its cache (`wal.cache`).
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
    pub const fn lacks_checksum(&self) -> bool {
        self.lacks_checksum
    }

    /// Whether the payload has the checksum of its request, if that has one.
    #[doc(hidden)]
    #[inline]
    pub fn is_intact(&self, payload_crc: u32) -> bool {
        self.lacks_checksum || tidelog_types::checksum(&self.payload) == payload_crc
    }

    /// The format and the number of the records.
    pub const fn head(&self) -> BatchHead {
        BatchHead { format: self.format, count: self.count }
    }

    /// Marks each record as an append of its own.
    pub(crate) fn into_run(self) -> Batch {
        Batch { is_run: true, ..self }
    }

    pub(crate) const fn is_run(&self) -> bool {
        self.is_run
    }

    /// The encoded records.
    pub const fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the encoded records.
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

    /// The records, in their order.
    pub fn records(&self) -> BatchRecords<'_> {
        self.head().records(&self.payload)
    }
}

impl<R: AsRef<[u8]>> FromIterator<R> for Batch {
    fn from_iter<I: IntoIterator<Item = R>>(records: I) -> Batch {
        let (mut payload, mut count) = (Vec::new(), 0u32);
        for record in records {
            frame_record(&mut payload, record.as_ref());
            count = count.saturating_add(1);
        }
        if let (1, Some(record)) = (count, BatchHead::framed(1).records(&payload).next()) {
            // One record has one encoding, so a retry has the same checksum however its batch was built.
            let framing = payload.len() - record.len();
            return Bytes::from(payload).slice(framing..).into();
        }
        Batch::from_parts(BatchHead::framed(count), payload.into())
    }
}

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
