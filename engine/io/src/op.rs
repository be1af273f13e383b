//! The operations and their completions.

use crate::{AlignedBuf, RecvBuffer, Space};
use bytes::Bytes;
use std::net::SocketAddr;
use std::path::PathBuf;
use tidelog_types::{Address, Monotonic};

/// The tag of an operation: its owner's class and a number that the owner chooses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IoTag {
    /// The owner, by which completions are dispatched.
    pub class: IoClass,
    /// The owner's own number, below 2^56.
    pub value: u64,
}

/// The component that submits an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum IoClass {
    /// The shard's WAL.
    Wal = 1,
    /// Channels, server, client.
    Net = 2,
    /// The engine itself.
    Engine = 3,
    /// Run-to-completion work of [`crate::Foreground`].
    Foreground = 4,
    /// Tests, benchmarks, tools.
    Other = 5,
    /// The small files that record facts about other nodes, and the shard's time.
    Peers = 6,
}

impl IoTag {
    /// A token of the WAL.
    pub const fn wal(value: u64) -> IoTag {
        IoTag { class: IoClass::Wal, value }
    }
    /// A token of the network.
    pub const fn net(value: u64) -> IoTag {
        IoTag { class: IoClass::Net, value }
    }
    /// The token of the file that records facts about other nodes. It has one operation in flight at a time.
    pub const fn peers() -> IoTag {
        IoTag { class: IoClass::Peers, value: 0 }
    }
    /// The token of the file with the addresses of other nodes.
    pub const fn addresses() -> IoTag {
        IoTag { class: IoClass::Peers, value: 2 }
    }
    /// The token of the file with a shard's time.
    pub const fn time() -> IoTag {
        IoTag { class: IoClass::Peers, value: 1 }
    }
    /// A token of the engine.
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
    /// An open file of this back-end. Ids are never reused within a process.
    FileId
);
handle!(
    /// A connection of this back-end. Ids are never reused within a process.
    ConnId
);
handle!(
    /// A listening socket of this back-end. Ids are never reused within a process.
    ListenerId
);

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Existing file, reading only, direct I/O.
    Read,
    /// Existing file, reading and writing, direct I/O.
    ReadWrite,
    /// New file (an existing one is an error), reading and writing, direct I/O. Its name is durable only
    /// after `SyncDir` of its directory.
    Create,
}

/// Maximum pieces of one `Write` or `WriteDurable`. A `Send` may have any number.
pub const PIECES_MAX: usize = 1024;

/// Consecutive bytes in pieces. A single piece needs no allocation.
pub type Pieces = smallvec::SmallVec<[Bytes; 1]>;

/// An operation. Paths are absolute or relative to the working directory; offsets, lengths and buffers of
/// files are multiples of [`tidelog_types::limits::PAGE_BYTES`], and never empty.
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
    /// Writes bytes, which are not durable before a `Sync` of the file. Output: `Done`.
    Write {
        /// The file to write to.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// Aligned pieces, written consecutively.
        data: Vec<Bytes>,
    },
    /// Writes and completes when the bytes are on stable storage. Output: `Done`.
    WriteDurable {
        /// The file to write to.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// Aligned pieces, written consecutively.
        data: Vec<Bytes>,
    },
    /// Makes completed writes of the file durable (data and size). Output: `Done`.
    Sync {
        /// The file to sync.
        file: FileId,
    },
    /// Reserves disk space for the first `bytes` bytes of the file, and extends it with zeros to at least that size
    /// (`fallocate`). Durable after a `Sync` of the file. Output: `Done`, or the error `Unsupported`.
    Allocate {
        /// The file to extend.
        file: FileId,
        /// The least size of the file.
        bytes: u64,
        /// Whether the device also zeroes the blocks, so that later writes change no metadata
        /// (`FALLOC_FL_WRITE_ZEROES`, Linux 6.17). The file must be empty. Only some devices can do this.
        zeroed: bool,
    },
    /// Fills `buffer` from the file. Output: `Read`, with fewer bytes only at the end of the file.
    Read {
        /// The file to read from.
        file: FileId,
        /// The byte offset in the file.
        offset: u64,
        /// The buffer, whose whole length is read.
        buffer: AlignedBuf,
    },
    /// Gets the identity of the file within its file system. Output: `Located`, or `NotFound` if the file was deleted.
    Locate {
        /// The file to identify.
        file: FileId,
    },
    /// Renames within one directory, replacing what `to` names. Durable after `SyncDir`. Output: `Done`.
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
    /// Creates a directory; an existing one is fine. Output: `Done`.
    CreateDir {
        /// The directory to create.
        path: PathBuf,
    },
    /// Makes the names in a directory durable. Output: `Done`.
    SyncDir {
        /// The directory to sync.
        path: PathBuf,
    },
    /// Lists a directory. Output: `Names`, sorted.
    List {
        /// The directory to list.
        path: PathBuf,
    },
    /// Queries the space of the file system that holds a path. Only one such query may be in flight. Output: `Space`.
    Space {
        /// An existing path.
        path: PathBuf,
    },
    /// Listens. Output: `Listening`.
    Listen {
        /// The local address. Port 0 means any free port. A host name stands for its lowest IP address.
        address: Address,
    },
    /// Waits for one connection. Output: `Connected`.
    Accept {
        /// The listening socket.
        listener: ListenerId,
    },
    /// Connects. Output: `Connected`.
    Connect {
        /// The peer's address. A host name is resolved for each connect, without blocking the caller's thread.
        address: Address,
    },
    /// Sends all pieces, in order. Output: `Done` once the kernel has taken every byte, otherwise an error.
    Send {
        /// The connection. Each may have one send in flight.
        conn: ConnId,
        /// The pieces to send.
        data: Pieces,
    },
    /// Like `Send`, for a caller that has nothing to do when it succeeds. If the kernel takes every byte at once, the
    /// completion ends no wait: the next poll returns it, whenever that poll ends. A failure always ends a wait, and
    /// so does the success of a send that has outlasted one poll.
    SendQuietly {
        /// The connection. Each may have one send of either kind in flight.
        conn: ConnId,
        /// The pieces to send.
        data: Pieces,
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
    /// Whether the operation concerns a socket. All others concern files.
    pub const fn is_of_socket(&self) -> bool {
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
            | Op::Locate { .. }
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
    Located(FileIdentity),
    /// Names in a directory, sorted.
    Names(Vec<String>),
    /// Space of a file system.
    Space(Space),
    /// A listening socket and its address.
    Listening {
        /// The socket.
        listener: ListenerId,
        /// Its address, with the port that was bound.
        address: SocketAddr,
    },
    /// A connection and its other end.
    Connected {
        /// The connection.
        conn: ConnId,
        /// The other end.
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

/// The identity that distinguishes a file from its copies. Renaming keeps both fields; copying and restoring change at
/// least one.
///
/// The file system's own id is left out: some derive it from the device's number, which a reboot may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct FileIdentity {
    /// The inode number. A file system may reuse it after the file is removed.
    pub inode: u64,
    /// The inode's creation time in nanoseconds since 1970, or `None` if the file system does not record it.
    pub born_ns: Option<u64>,
}

/// The completion of an operation.
#[derive(Debug)]
pub struct Completion {
    /// The token that was submitted with the operation.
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
    /// No space, or a quota or a size limit.
    NoSpace,
    /// The device failed (EIO and the like). After a write or a sync, this is final for the file.
    Device,
    /// Fewer bytes written than asked.
    ShortWrite,
    /// Not allowed, or read-only.
    Denied,
    /// The file system does not have this operation.
    Unsupported,
    /// The address is in use.
    AddressInUse,
    /// The host answered that nobody listens at the address.
    Refused,
    /// The connection was reset, closed or timed out.
    Disconnected,
    /// Interrupted by closing, or by the end of a simulated node.
    Cancelled,
    /// A misuse of the interface, or anything else.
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
    /// Not at all.
    No,
    /// Until a completion, a wake-up or this deadline.
    Until(Monotonic),
    /// Like `Until`, for a deadline so near that a sleep may overshoot it. A back-end may busy-poll instead, and need
    /// not do so for long if the deadline is further away.
    Briefly(Monotonic),
    /// Until a completion or a wake-up.
    Forever,
}
