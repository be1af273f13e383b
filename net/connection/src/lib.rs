//! A framed connection over the I/O interface of `tidelog-io`. Nodes and clients both use it.
//!
//! A [`Pipe`] receives into the buffers of its [`Inbound`], which cuts frames out of them without copying
//! payloads. [`SendBuffer`] puts many frames into one send. An optional [`ByteLayer`] stands between the socket's bytes and
//! the frames.
//!
//! - **Guarantees.** At most one receive and one send are in flight on a connection. Bytes from the network never cause
//!   a panic. A frame that is announced and does not arrive costs no memory.
//! - **Not known here.** The meaning of frames, the identity of the other end, time-outs, and retries.
//!
//! This crate serves `tidelog-net` and `tidelog-client`. Programs use those.
//!
//! # Examples
//! One send of two frames, and the frames as the other end receives them:
//! ```
//! use tidelog_connection::{SendBuffer, Inbound};
//! use tidelog_io::BufferPool;
//! use tidelog_protocol::frame::FrameKind;
//! let mut gather = SendBuffer::new();
//! gather.frame(FrameKind::Keepalive, [0; 5], &[]);
//! gather.frame(FrameKind::ClientHello, [0; 5], b"orders");
//! let sent = gather.finish().concat();
//!
//! let mut inbound = Inbound::new(BufferPool::new(0), 4096, 4096);
//! let mut buffer = inbound.lend();
//! let bytes = buffer.put(&sent);
//! inbound.give_back(buffer, bytes);
//! assert_eq!(inbound.frame()?.map(|header| header.kind), Some(FrameKind::Keepalive));
//! inbound.advance();
//! assert_eq!(inbound.frame()?.map(|header| header.kind), Some(FrameKind::ClientHello));
//! assert_eq!(inbound.meta(), b"orders");
//! # Ok::<(), tidelog_protocol::frame::WireError>(())
//! ```

mod back_off;
mod byte_layer;
mod gather;
mod inbound;
mod pipe;
mod slab;

pub use back_off::jittered;
pub use byte_layer::{ByteLayer, LayerFactory, NODE_PROTOCOL, ProvenIdentity, begins_handshake};
pub use gather::SendBuffer;
pub use inbound::{GROWTH, Inbound};
pub use pipe::{NetOp, Pipe, SEND_BYTES_MAX, SEND_PIECES_MAX, close_stray, io_tag, of_tag};
pub use slab::{KEY_BITS, KeyMap, Slab, SlabKey};
