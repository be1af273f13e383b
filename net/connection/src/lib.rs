//! A framed connection on top of the I/O interface of `tidelog-io`, used by both nodes and clients.
//!
//! A [`Pipe`] receives into the buffers of its [`Inbound`], which splits them into frames without copying payloads.
//! [`SendBuffer`] batches many frames into one send. An optional [`ByteLayer`], such as TLS, sits between the socket's
//! bytes and the frames.
//!
//! - **Guarantees.** At most one receive and one send are in flight on a connection. Bytes from the network never cause
//!   a panic. A frame whose length is announced but whose bytes do not arrive uses no memory.
//! - **Out of scope.** The meaning of frames, the identity of the remote end, timeouts, and retries.
//!
//! This crate is internal to `tidelog-net` and `tidelog-client`. Applications should use those crates instead.
//!
//! # Examples
//! Sending two frames at once, and receiving them at the other end. Each frame has a kind, five numeric header fields,
//! and optional metadata:
//! ```
//! use tidelog_connection::{SendBuffer, Inbound};
//! use tidelog_io::BufferPool;
//! use tidelog_protocol::frame::FrameKind;
//! let mut send_buffer = SendBuffer::new();
//! send_buffer.frame(FrameKind::Keepalive, [0; 5], &[]);
//! send_buffer.frame(FrameKind::ClientHello, [0; 5], b"orders");
//! let sent = send_buffer.finish().concat();
//!
//! let mut inbound = Inbound::new(BufferPool::new(0), 4096, 4096);
//! let mut buffer = inbound.lend_buffer();
//! let bytes = buffer.put(&sent);
//! inbound.return_buffer(buffer, bytes);
//! assert_eq!(inbound.frame()?.map(|header| header.kind), Some(FrameKind::Keepalive));
//! inbound.advance();
//! assert_eq!(inbound.frame()?.map(|header| header.kind), Some(FrameKind::ClientHello));
//! assert_eq!(inbound.meta(), b"orders");
//! # Ok::<(), tidelog_protocol::frame::WireError>(())
//! ```

mod backoff;
mod byte_layer;
mod inbound;
mod pipe;
mod send_buffer;
mod slab;

pub use backoff::jittered;
pub use byte_layer::{ByteLayer, LayerFactory, NODE_PROTOCOL, VerifiedIdentity, is_tls_handshake};
pub use inbound::{BUFFER_GROWTH_FACTOR, Inbound};
pub use pipe::{NetOp, Pipe, SEND_BUFFERS_MAX, SEND_BYTES_MAX, close_stray, io_tag, parse_io_tag};
pub use send_buffer::SendBuffer;
pub use slab::{KEY_BITS, KeyMap, Slab, SlabKey};
