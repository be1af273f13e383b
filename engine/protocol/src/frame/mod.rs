//! Client frames, and the frame header that all connections share. `docs/internals/formats/wire.md` specifies the
//! format.
//!
//! A frame is a 64-byte header, followed by optional metadata (`meta` in the code) and an optional payload. The header
//! says which kind of frame it is, and the kind determines what the other two parts hold.
//!
//! Encoders append to a `Vec<u8>`. Decoders accept any bytes and return a typed error: they never panic, and never
//! allocate more than the size of their input justifies. This module knows nothing about connections or time. Frames
//! between nodes use the same header, but `tidelog-net` defines their contents.
//!
//! # Examples
//! Encode a request as a frame and decode it again:
//! ```
//! use tidelog_protocol::{Read, Request};
//! use tidelog_protocol::frame::{FrameHeader, decode_request, encode_request};
//! use tidelog_types::PartitionId;
//! let bytes = encode_request(7, &Request::Read(Read::Routes { around: PartitionId(3) }));
//! let header = FrameHeader::decode(&bytes)?.expect("a complete header");
//! let decoded = decode_request(&header, &[], Default::default())?;
//! assert_eq!(decoded.request_id, 7);
//! assert!(matches!(decoded.request, Request::Read(Read::Routes { around: PartitionId(3) })));
//! # Ok::<(), tidelog_protocol::frame::WireError>(())
//! ```

mod header;
mod hello;
mod reader;
mod reason;
mod request;
mod response;
mod routes;
mod version_0_3;

pub use header::{
    FrameHeader, FrameKind, HEADER_BYTES, META_BYTES_MAX, STATUS_PARTITIONS_MAX, VERSION, frame_length,
    padded, put_frame, put_frame_head,
};
pub use hello::{
    NODES_MAX, Rejection, RejectionCode, ServerHello, decode_client_hello, put_client_hello, put_rejection,
};
pub use reader::Reader;
pub use request::{
    DecodedRequest, decode_request, encode_request, is_waitable_read, request_count, request_head,
    request_meta, request_payload,
};
pub use response::{
    APPENDED_BYTES, DecodedResponse, RESPONSE_BYTES_MAX, decode_records, decode_responses, decode_status,
    encode_appended, encode_response, encode_status, records_head,
};
pub use version_0_3::put_rejection_for_0_3;

/// The reason why bytes are not a frame, or why a frame does not hold what its kind requires.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The bytes belong to another protocol.
    #[error("not a Tidelog frame")]
    Magic,
    /// The frame has an unsupported version.
    #[error("unsupported frame version {0} (supported: {VERSION})")]
    Version(u8),
    /// A client of version 0.3 sends this frame as its hello.
    #[error(
        "the client is from Tidelog 0.3 or earlier, which nodes of 0.4 and later do not serve: upgrade the client"
    )]
    OldClient,
    /// The frame comes from a node of version 0.3.
    #[error(
        "a node of Tidelog 0.3 or earlier cannot communicate with version 0.4 or later. To move its data, run \
         `tidelog backup create` with version 0.3, then `tidelog restore` into a new cluster of the new version"
    )]
    OldNode,
    /// The frame has a kind that this version does not know.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The frame's kind is not valid at this point of the connection.
    #[error("unexpected {0:?} frame")]
    Unexpected(FrameKind),
    /// The bytes were corrupted in transit.
    #[error("{part} checksum mismatch: received {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The part of the frame that failed the check.
        part: &'static str,
        /// The checksum as received.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// A length exceeds its limit.
    #[error("{kind:?} frame with {len} bytes of {part} exceeds the limit of {max}")]
    TooLong {
        /// The frame's kind.
        kind: FrameKind,
        /// The part of the frame that is too long.
        part: &'static str,
        /// The length as received.
        len: u32,
        /// The limit.
        max: u32,
    },
    /// The frame's envelope (a checksum, a version and a length around a serialized value) is not valid.
    #[error("invalid frame envelope: {0}")]
    Envelope(#[from] tidelog_types::envelope::EnvelopeError),
    /// The named field or part of the frame has an invalid value.
    #[error("invalid frame field: {0}")]
    Field(&'static str),
    /// The metadata is truncated.
    #[error("frame metadata is truncated")]
    Truncated,
}
