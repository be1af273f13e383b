//! Frames of clients, and the frame header that all connections share: `docs/formats/wire.md`.
//!
//! Encoders append to a `Vec<u8>`. Decoders accept any bytes and return a typed error: they never panic, and
//! never allocate more than the bytes at hand justify. Connections and time are not known here. The frames
//! between nodes have the same header; their contents belong to `tidelog-net`.
//!
//! # Examples
//! A request becomes a frame, and is read back:
//! ```
//! use tidelog_protocol::{Read, Request};
//! use tidelog_protocol::frame::{FrameHeader, decode_request, encode_request};
//! use tidelog_types::PartitionId;
//! let bytes = encode_request(7, &Request::Read(Read::Routes { around: PartitionId(3) }));
//! let header = FrameHeader::decode(&bytes)?.expect("a whole header");
//! let call = decode_request(&header, &[], Default::default())?;
//! assert_eq!(call.number, 7);
//! assert!(matches!(call.request, Request::Read(Read::Routes { around: PartitionId(3) })));
//! # Ok::<(), tidelog_protocol::frame::WireError>(())
//! ```

mod answer;
mod header;
mod hello;
mod reader;
mod reason;
mod request;
mod routes;

pub use answer::{
    ANSWER_BYTES_MAX, APPENDED_BYTES, Answer, answers, decode_records, decode_status, encode_answer,
    encode_appended, encode_status, records_head,
};
pub use header::{
    FrameHeader, FrameKind, HEADER_BYTES, META_BYTES_MAX, STATUS_PARTITIONS_MAX, VERSION, frame_length,
    padded, put_frame, put_frame_head,
};
pub use hello::{
    NODES_MAX, Refusal, RefusalCode, ServerHello, decode_client_hello, put_client_hello, put_refusal,
};
pub use reader::Reader;
pub use request::{
    ClientCall, decode_request, encode_request, is_waitable_read, request_head, request_meta,
    request_payload, requests_in,
};

/// The reason why bytes are not a frame, or why a frame does not hold what its kind requires.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The bytes belong to another protocol.
    #[error("not a Tidelog frame")]
    Magic,
    /// The frame has another version.
    #[error("frame version {0} is not known to this version ({VERSION})")]
    Version(u8),
    /// A peer runs a version with other formats.
    #[error(
        "nodes with the peer formats {found} and {own} cannot run together (version 0.1 has format 0). Run `tidelog backup create` with the older version, and `tidelog restore` into a new cluster of the newer one"
    )]
    PeerFormat {
        /// The peer's format.
        found: u64,
        /// This program's format.
        own: u64,
    },
    /// The frame has a kind that this version does not know.
    #[error("frame kind {0} is not known to this version")]
    Kind(u8),
    /// The frame has a kind that does not belong here.
    #[error("{0:?} frame where it does not belong")]
    Unexpected(FrameKind),
    /// The bytes were changed on their way.
    #[error("{what} checksum is {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The part of the frame.
        what: &'static str,
        /// The checksum as received.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// A length is over its limit.
    #[error("{kind:?} frame with {len} bytes of {what}: over the limit of {max}")]
    TooLong {
        /// The frame's kind.
        kind: FrameKind,
        /// The part of the frame.
        what: &'static str,
        /// The length as received.
        len: u32,
        /// The limit.
        max: u32,
    },
    /// The envelope in a frame is not valid.
    #[error("envelope of a frame: {0}")]
    Envelope(#[from] tidelog_types::envelope::EnvelopeError),
    /// A field is out of its bounds.
    #[error("{0} out of bounds")]
    Field(&'static str),
    /// The metadata ends too early.
    #[error("metadata is cut short")]
    Short,
}
