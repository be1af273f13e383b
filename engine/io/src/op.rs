//! The operations that are submitted to an I/O backend (see the trait `Io`), and their completions.

use crate::{AlignedBuf, RecvBuffer, Space};
use bytes::Bytes;
use std::net::SocketAddr;
use std::path::PathBuf;
use tidelog_types::{Address, Monotonic};

/// Identifies an operation in its completion: the submitting component, and a number chosen by that component.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IoTag {
    /// The submitting component, to which the completion is dispatched.
    pub class: IoClass,
    /// A number chosen by the submitter. It must be below 2^56.
    pub value: u64,
}

/// The component that submits an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum IoClass {
    /// The WAL of the shard.
    Wal = 1,
    /// Networking: the connections between nodes, the server and the client.
    Net = 2,
    /// The engine's other file operations, such as snapshots and queries of the free disk space.
    Engine = 3,
    /// Synchronous operations run by [`crate::Foreground`].
    Foreground = 4,
    /// Tests, benchmarks, tools.
    Other = 5,
    /// The small files that a shard stores next to its WAL: `peers`, `addresses` and `time`.
    Peers = 6,
}

impl IoTag {
    /// Returns a tag for a WAL operation.
    pub const fn wal(value: u64) -> IoTag {
        IoTag { class: IoClass::Wal, value }
    }
    /// Returns a tag for a network operation.
    pub const fn net(value: u64) -> IoTag {
        IoTag { class: IoClass::Net, value }
    }
    /// The tag for the file `peers`, which records how often each other node has opened its WAL. That file has one
    /// operation in flight at a time, so a constant tag suffices.
    pub const fn peers() -> IoTag {
        IoTag { class: IoClass::Peers, value: 0 }
    }
    /// The tag for the file `addresses`, which stores the addresses of other nodes.
    pub const fn addresses() -> IoTag {
        IoTag { class: IoClass::Peers, value: 2 }
    }
    /// The tag for the file `time`, which stores a shard's clock so that it does not go backwards across a restart.
    pub const fn time() -> IoTag {
        IoTag { class: IoClass::Peers, value: 1 }
    }
    /// Returns a tag for an operation of the engine.
    pub const fn engine(value: u64) -> IoTag {
        IoTag { class: IoClass::Engine, value }
    }
}

macro_rules! handle {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub struct $name(pub u64);
    };
}
handle!(
    /// An open file of this backend. Ids are never reused within a process.
    FileId
);
handle!(
    /// A connection of this backend. Ids are never reused within a process.
    ConnId
);
handle!(
    /// A listening socket of this backend. Ids are never reused within a process.
    ListenerId
);

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Opens an existing file read-only, with direct I/O.
    Read,
    /// Opens an existing file for reading and writing, with direct I/O.
    ReadWrite,
    /// Creates a new file for reading and writing, with direct I/O, and fails if it exists. Its name is durable only
    /// after a `SyncDir` of its directory.
    Create,
}

/// Maximum number of buffers in one `Write` or `WriteDurable`. A `Send` may have any number.
pub const BUFFERS_MAX: usize = 1024;

/// A list of buffers that form one byte sequence. A list with a single buffer does not allocate.
pub type BufferList = smallvec::SmallVec<[Bytes; 1]>;

/// An I/O operation. Paths are absolute or relative to the working directory. For file operations, offsets, lengths and
/// buffer addresses must be multiples of [`tidelog_types::limits::PAGE_BYTES`], and buffers must not be empty.
#[derive(Debug)]
pub enum Op {
    /// Opens a file. Output: `Opened`.
    Open {
        /// The file's path.
        path: PathBuf,
        /// The access mode.
        mode: OpenMode,
    },
    /// Closes a file. Output: `Done`.
    CloseFile {
        /// The file to close.
        file: FileId,
    },
    /// Writes bytes, which are not durable until a `Sync` of the file completes. Output: `Done`.
    Write {
        /// The file to write to.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// Page-aligned buffers, written consecutively.
        data: Vec<Bytes>,
    },
    /// Writes bytes, and completes once they are on stable storage. Output: `Done`.
    WriteDurable {
        /// The file to write to.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// Page-aligned buffers, written consecutively.
        data: Vec<Bytes>,
    },
    /// Makes the file's completed writes and its size durable (`fdatasync`). Output: `Done`.
    Sync {
        /// The file to fsync.
        file: FileId,
    },
    /// Reserves disk space for the first `bytes` bytes of the file, and extends it with zeros to at least that size
    /// (`fallocate`). Durable after a `Sync` of the file. Output: `Done`, or the error `Unsupported`.
    Allocate {
        /// The file to extend.
        file: FileId,
        /// The minimum size of the file.
        bytes: u64,
        /// Whether the device also zeroes the blocks, so that later writes change no metadata
        /// (`FALLOC_FL_WRITE_ZEROES`, Linux 6.17). The file must be empty. Only some devices can do this.
        zeroed: bool,
    },
    /// Fills `buffer` from the file. Output: `Read`, which is short only at the end of the file.
    Read {
        /// The file to read from.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// The buffer to fill. Its length is the number of bytes to read.
        buffer: AlignedBuf,
    },
    /// Gets the identity of the file within its file system. Output: `Identity`, or `NotFound` if the file was deleted.
    Identify {
        /// The file to identify.
        file: FileId,
    },
    /// Renames a file within one directory, replacing `to` if it exists. Durable after `SyncDir`. Output: `Done`.
    Rename {
        /// Old name.
        from: PathBuf,
        /// New name.
        to: PathBuf,
    },
    /// Removes a file, or an empty directory. Durable after `SyncDir`. Output: `Done`.
    Remove {
        /// The file or directory to remove.
        path: PathBuf,
    },
    /// Creates a directory, and succeeds if it already exists. Output: `Done`.
    CreateDir {
        /// The directory to create.
        path: PathBuf,
    },
    /// Fsyncs a directory, which makes its entries durable. Output: `Done`.
    SyncDir {
        /// The directory to fsync.
        path: PathBuf,
    },
    /// Lists a directory. Output: `Names`, sorted.
    List {
        /// The directory to list.
        path: PathBuf,
    },
    /// Queries the free and total space of the file system that contains a path. Output: `Space`.
    Space {
        /// An existing path.
        path: PathBuf,
    },
    /// Opens a listening socket. Output: `Listening`.
    Listen {
        /// The local address. Port 0 means any free port, and a host name resolves to its lowest IP address.
        address: Address,
    },
    /// Accepts one connection. Output: `Connected`.
    Accept {
        /// The listening socket.
        listener: ListenerId,
    },
    /// Connects to a peer. Output: `Connected`.
    Connect {
        /// The peer's address. A host name is resolved for each connect, without blocking the caller's thread.
        address: Address,
    },
    /// Sends all buffers in order. Output: `Done` once the kernel has accepted every byte, otherwise an error.
    Send {
        /// The connection. Each may have one send in flight.
        conn: ConnId,
        /// The buffers to send.
        data: BufferList,
    },
    /// Like `Send`, for a caller that has nothing to do on success. If the kernel accepts every byte immediately, the
    /// next poll returns the completion, but does not stop waiting because of it. A failure always ends a wait, and so
    /// does the success of a send that was still in flight after one poll.
    SendQuietly {
        /// The connection. Each may have one send of either kind in flight.
        conn: ConnId,
        /// The buffers to send.
        data: BufferList,
    },
    /// Receives at least one byte into `buffer`. Output: `Received`, with 0 bytes if the peer has closed.
    Recv {
        /// The connection. Each may have one receive in flight.
        conn: ConnId,
        /// The buffer to receive into.
        buffer: RecvBuffer,
    },
    /// Closes a connection: its pending operations complete with an error. Output: `Done`.
    Close {
        /// The connection to close.
        conn: ConnId,
    },
    /// Stops listening; a pending accept completes with an error. Output: `Done`.
    CloseListener {
        /// The listening socket to close.
        listener: ListenerId,
    },
}

impl Op {
    /// Whether this is a socket operation. All other operations are file operations.
    pub const fn is_socket_op(&self) -> bool {
        match self {
            Op::Listen { .. }
            | Op::Accept { .. }
            | Op::Connect { .. }
            | Op::Send { .. }
            | Op::SendQuietly { .. }
            | Op::Recv { .. }
            | Op::Close { .. }
            | Op::CloseListener { .. } => true,
            Op::Open { .. }
            | Op::CloseFile { .. }
            | Op::Write { .. }
            | Op::WriteDurable { .. }
            | Op::Sync { .. }
            | Op::Allocate { .. }
            | Op::Read { .. }
            | Op::Identify { .. }
            | Op::Rename { .. }
            | Op::Remove { .. }
            | Op::CreateDir { .. }
            | Op::SyncDir { .. }
            | Op::List { .. }
            | Op::Space { .. } => false,
        }
    }
}

/// The output of a successful operation.
#[derive(Debug)]
pub enum Output {
    /// Success without a value.
    Done,
    /// A file and its size in bytes.
    Opened {
        /// The file.
        file: FileId,
        /// Its size.
        bytes: u64,
    },
    /// The buffer, and how much of it was read.
    Read {
        /// The submitted buffer.
        buffer: AlignedBuf,
        /// Bytes read into it.
        bytes: usize,
    },
    /// The identity of a file.
    Identity(FileIdentity),
    /// Names in a directory, sorted.
    Names(Vec<String>),
    /// The free and total space of a file system.
    Space(Space),
    /// A listening socket and its address.
    Listening {
        /// The socket.
        listener: ListenerId,
        /// Its address, with the port that was bound.
        address: SocketAddr,
    },
    /// An established connection and its peer's address.
    Connected {
        /// The connection.
        conn: ConnId,
        /// The peer's address.
        peer: SocketAddr,
    },
    /// The buffer, and the number of bytes received into it.
    Received {
        /// The submitted buffer.
        buffer: RecvBuffer,
        /// Bytes received.
        bytes: usize,
    },
}

/// Distinguishes a file from copies of it. Renaming the file preserves both fields, whereas copying or restoring it
/// changes at least one.
///
/// The file system id is not included, because some file systems derive it from the device number, which can change
/// across reboots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct FileIdentity {
    /// The inode number. A file system may reuse it after the file is removed.
    pub inode: u64,
    /// The inode's creation time in nanoseconds since 1970, or `None` if the file system does not record it.
    pub created_ns: Option<u64>,
}

/// The completion of an operation.
#[derive(Debug)]
pub struct Completion {
    /// The tag that was submitted with the operation.
    pub tag: IoTag,
    /// The operation's result.
    pub result: Result<Output, IoError>,
}

/// The kinds of errors that callers distinguish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoErrorKind {
    /// No such file or directory.
    NotFound,
    /// The file already exists.
    Exists,
    /// The disk is full, or a quota or file size limit was reached.
    NoSpace,
    /// The device failed (`EIO` and similar). After a write or an fsync, this error is permanent for the file.
    Device,
    /// Fewer bytes were written than requested.
    ShortWrite,
    /// Permission was denied, or the file system is read-only.
    Denied,
    /// The file system does not support this operation.
    Unsupported,
    /// The address is in use.
    AddressInUse,
    /// The connection was refused, because nothing is listening at the address.
    ConnectionRefused,
    /// The connection was reset, closed or timed out.
    Disconnected,
    /// The operation was cancelled by a close, or because a simulated node stopped.
    Cancelled,
    /// The interface was misused, or any other error occurred.
    Other,
}

/// The error of a failed operation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{operation} {subject}: {message}")]
pub struct IoError {
    /// The kind of the error.
    pub kind: IoErrorKind,
    /// The name of the operation: `write`, `sync`, `connect`, …
    pub operation: &'static str,
    /// The path or address that the operation concerned.
    pub subject: String,
    /// The error message.
    pub message: String,
}

/// How long a poll may wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// Do not wait.
    No,
    /// Until a completion, a wake-up or this deadline.
    Until(Monotonic),
    /// Like `Until`, for a deadline so close that a sleep might overshoot it. A backend may busy-poll instead of
    /// sleeping, but need not do so for long if the deadline is further away.
    Briefly(Monotonic),
    /// Until a completion or a wake-up.
    Forever,
}
