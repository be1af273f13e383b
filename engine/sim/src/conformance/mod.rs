//! The conformance suite that every I/O backend must pass, whether real or simulated.
//!
//! [`run_all`] creates a fresh [`Setup`] for each check, and panics with the name of the check at the first violated
//! guarantee of [`Io`]. The suite uses only that interface: it accesses files only through I/O operations, and reads no
//! other clock. No check depends on real time, except for the deadlines of [`Wait::Until`].

use bytes::Bytes;
use core::time::Duration;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tidelog_io::{
    AlignedBuf, Completion, ConnId, FileId, Io, IoClass, IoError, IoErrorKind, IoTag, ListenerId, Op,
    OpenMode, Output, Wait,
};
use tidelog_types::limits::PAGE_BYTES;

/// The environment of one check. Each check gets a fresh one.
pub struct Setup<'a> {
    /// The backend under test.
    pub io: Box<dyn Io + 'a>,
    /// A directory that only this backend uses. It is empty or missing, and its parent exists.
    pub dir: PathBuf,
    /// The address to listen on (port 0 means any), if the backend supports sockets.
    pub listen: Option<SocketAddr>,
    /// Whether [`Io::waker`] works. It does not in a simulated world, which has no other threads.
    pub has_waker: bool,
    /// A value kept alive until the check ends, such as a temporary directory or a simulated world.
    pub guard: Box<dyn Any>,
}

/// Fails the check unless the condition holds. The message states the expected behaviour.
macro_rules! ensure {
    ($harness:expr, $condition:expr, $expectation:literal) => {
        if !$condition {
            $harness.fail($expectation)
        }
    };
}

/// A check with its name. `run_all` uses the prefixes "sockets" and "waker" to skip checks.
type Check = (&'static str, fn(&mut Harness));

mod files;
mod polling;
mod sockets;

/// Runs every check, each on its own [`Setup`]. The checks of sockets and of the waker are skipped if the setup does
/// not support them.
///
/// # Panics
/// If the backend violates a guarantee. The message begins with the name of the check.
pub fn run_all<'a>(new_setup: &mut dyn FnMut() -> Setup<'a>) {
    for (name, check) in files::CHECKS.iter().chain(sockets::CHECKS).chain(polling::CHECKS) {
        let setup = new_setup();
        let skipped = (name.starts_with("sockets") && setup.listen.is_none())
            || (name.starts_with("waker") && !setup.has_waker);
        if skipped {
            continue;
        }
        let mut harness = Harness::new(name, setup);
        check(&mut harness);
        harness.finish();
    }
}

/// The timeout of a single operation, measured by the backend's clock.
const OP_TIMEOUT: Duration = Duration::from_secs(20);

/// A test harness that submits operations and verifies that each completes exactly once.
struct Harness<'a> {
    name: &'static str,
    setup: Setup<'a>,
    next_tag: u64,
    in_flight: BTreeSet<IoTag>,
    completed: BTreeMap<IoTag, Result<Output, IoError>>,
}

impl<'a> Harness<'a> {
    fn new(name: &'static str, setup: Setup<'a>) -> Harness<'a> {
        let mut harness =
            Harness { name, setup, next_tag: 0, in_flight: BTreeSet::new(), completed: BTreeMap::new() };
        let path = harness.setup.dir.clone();
        harness.run_ok(Op::CreateDir { path });
        harness
    }

    #[track_caller]
    fn fail(&self, message: impl core::fmt::Display) -> ! {
        panic!("{}: {message}", self.name)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.setup.dir.join(name)
    }

    fn listen_address(&self) -> SocketAddr {
        self.setup.listen.expect("socket checks run only with an address")
    }

    fn submit(&mut self, op: Op) -> IoTag {
        let tag = IoTag { class: IoClass::Other, value: self.next_tag };
        self.next_tag += 1;
        self.in_flight.insert(tag);
        self.setup.io.submit(tag, op);
        tag
    }

    /// Polls once and records the completions.
    fn poll(&mut self, wait: Wait) -> usize {
        let mut completions: Vec<Completion> = Vec::new();
        let count = self.setup.io.poll(wait, &mut completions);
        ensure!(self, count == completions.len(), "poll returns how many completions it appended");
        for completion in completions {
            if !self.in_flight.remove(&completion.tag) {
                self.fail(format!("{:?} completed twice, or was never submitted", completion.tag));
            }
            self.completed.insert(completion.tag, completion.result);
        }
        count
    }

    /// Polls until the operation completes, and returns its result. Fails the check after [`OP_TIMEOUT`].
    fn wait(&mut self, tag: IoTag) -> Result<Output, IoError> {
        let deadline = self.setup.io.clock().now.after(OP_TIMEOUT);
        loop {
            if let Some(result) = self.completed.remove(&tag) {
                return result;
            }
            if self.setup.io.clock().now >= deadline {
                self.fail(format!("{tag:?} did not complete within {OP_TIMEOUT:?}"));
            }
            self.poll(Wait::Until(deadline));
        }
    }

    #[track_caller]
    fn wait_ok(&mut self, tag: IoTag) -> Output {
        match self.wait(tag) {
            Ok(output) => output,
            Err(error) => self.fail(error),
        }
    }

    #[track_caller]
    fn run_ok(&mut self, op: Op) -> Output {
        let tag = self.submit(op);
        self.wait_ok(tag)
    }

    #[track_caller]
    fn run_err(&mut self, op: Op) -> IoError {
        let description = format!("{op:?}");
        let tag = self.submit(op);
        match self.wait(tag) {
            Ok(output) => {
                self.fail(format!("should have failed: {description:.200}, but returned {output:?}"))
            }
            Err(error) => error,
        }
    }

    #[track_caller]
    fn expect_error(&mut self, op: Op, kind: IoErrorKind) {
        let error = self.run_err(op);
        if error.kind != kind {
            self.fail(format!("expected {kind:?}, got {:?}: {error}", error.kind));
        }
    }

    /// Opens a file, and returns its ID and its size in bytes.
    #[track_caller]
    fn open(&mut self, path: &Path, mode: OpenMode) -> (FileId, u64) {
        match self.run_ok(Op::Open { path: path.to_path_buf(), mode }) {
            Output::Opened { file, bytes } => (file, bytes),
            other => self.fail(format!("open returned {other:?}")),
        }
    }

    #[track_caller]
    fn create(&mut self, name: &str) -> FileId {
        let path = self.path(name);
        self.open(&path, OpenMode::Create).0
    }

    /// Writes durably, and waits for the completion.
    #[track_caller]
    fn write(&mut self, file: FileId, offset: u64, data: Vec<Bytes>) {
        self.run_ok(Op::WriteDurable { file, offset, data });
    }

    /// Reads up to `bytes` bytes, and returns the buffer and the number of bytes that were read.
    #[track_caller]
    fn read(&mut self, file: FileId, offset: u64, bytes: usize) -> (AlignedBuf, usize) {
        let buffer = self.setup.io.buffers().take(bytes);
        match self.run_ok(Op::Read { file, offset, buffer }) {
            Output::Read { buffer, bytes } => (buffer, bytes),
            other => self.fail(format!("read returned {other:?}")),
        }
    }

    #[track_caller]
    fn close(&mut self, file: FileId) {
        self.run_ok(Op::CloseFile { file });
    }

    /// Creates a file that contains generated [pages](Self::pages), and returns the file and the data.
    fn create_with_pages(&mut self, name: &str, count: usize, seed: u64) -> (FileId, Bytes) {
        let file = self.create(name);
        let data = self.pages(count, seed);
        self.write(file, 0, vec![data.clone()]);
        (file, data)
    }

    /// Returns `count` aligned pages whose content depends on `seed` and the offset.
    fn pages(&self, count: usize, seed: u64) -> Bytes {
        let mut buffer = self.setup.io.buffers().take(count * PAGE_BYTES);
        for (offset, byte) in buffer.iter_mut().enumerate() {
            *byte = pattern_byte(seed, offset);
        }
        buffer.freeze()
    }

    #[track_caller]
    fn listen(&mut self) -> (ListenerId, SocketAddr) {
        let address = self.listen_address();
        match self.run_ok(Op::Listen { address: address.into() }) {
            Output::Listening { listener, address } => (listener, address),
            other => self.fail(format!("listen returned {other:?}")),
        }
    }

    /// Connects the backend to itself. Returns the client end and the server end.
    #[track_caller]
    fn connect(&mut self, listener: ListenerId, address: SocketAddr) -> (ConnId, ConnId) {
        let accept = self.submit(Op::Accept { listener });
        let connect = self.submit(Op::Connect { address: address.into() });
        let client = self.wait_connected(connect);
        let server = self.wait_connected(accept);
        ensure!(self, client != server, "the two ends of a connection have different IDs");
        (client, server)
    }

    #[track_caller]
    fn wait_connected(&mut self, tag: IoTag) -> ConnId {
        match self.wait_ok(tag) {
            Output::Connected { conn, .. } => conn,
            other => self.fail(format!("connect or accept returned {other:?}")),
        }
    }

    /// Closes connections, and then their listener.
    fn close_all(&mut self, listener: ListenerId, conns: &[ConnId]) {
        conns.iter().for_each(|&conn| _ = self.run_ok(Op::Close { conn }));
        self.run_ok(Op::CloseListener { listener });
    }

    /// Receives once and returns the bytes.
    #[track_caller]
    fn receive(&mut self, conn: ConnId, bytes_max: usize) -> Vec<u8> {
        let tag = self.submit(Op::Recv { conn, buffer: tidelog_io::RecvBuffer::new(bytes_max) });
        match self.wait_ok(tag) {
            Output::Received { buffer, bytes } => {
                ensure!(self, bytes <= bytes_max, "a receive does not exceed the free space of the buffer");
                ensure!(self, buffer.bytes.len() == bytes, "the buffer contains the received bytes");
                buffer.bytes.to_vec()
            }
            other => self.fail(format!("receive returned {other:?}")),
        }
    }

    #[track_caller]
    fn receive_exactly(&mut self, conn: ConnId, bytes: usize) -> Vec<u8> {
        let mut received = Vec::new();
        while received.len() < bytes {
            let chunk = self.receive(conn, (bytes - received.len()).min(16 * 1024));
            ensure!(self, !chunk.is_empty(), "the connection ended early");
            received.extend_from_slice(&chunk);
        }
        received
    }

    /// Verifies that every operation completes, and that none completes twice.
    fn finish(mut self) {
        let pending_tags: Vec<IoTag> = self.in_flight.iter().copied().collect();
        for tag in pending_tags {
            let _outcome = self.wait(tag);
        }
        // Polls a little longer, so that a duplicate completion has time to appear.
        let deadline = self.setup.io.clock().now.after(Duration::from_millis(2));
        while self.setup.io.clock().now < deadline {
            self.poll(Wait::Until(deadline));
        }
    }
}

/// Returns the byte at `offset` of the pseudo-random test data for `seed`. Each 8-byte word is a multiplicative hash of
/// its position, so that misplaced data is detected.
fn pattern_byte(seed: u64, offset: usize) -> u8 {
    let word = (offset as u64 / 8).wrapping_add(seed << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    word.to_be_bytes()[offset % 8]
}
