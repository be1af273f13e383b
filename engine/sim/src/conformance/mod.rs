//! The conformance suite that every back-end passes.
//!
//! [`run_all`] creates a fresh [`Setup`] for each check. It panics with the name of the check at the first violated
//! guarantee of [`Io`]. The suite uses only the interface: it touches no file except by operations and reads no other
//! clock. No check depends on real time, except for the deadlines of [`Wait::Until`].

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
    /// The back-end.
    pub io: Box<dyn Io + 'a>,
    /// A directory for this back-end alone. It is empty or missing, and its parent exists.
    pub dir: PathBuf,
    /// The address to listen on (port 0 means any), if the back-end has sockets.
    pub listen: Option<SocketAddr>,
    /// Whether [`Io::waker`] works: false in a world without other threads.
    pub wakes: bool,
    /// A value kept alive until the check ends, such as a temporary directory or a simulated world.
    pub keep: Box<dyn Any>,
}

/// Fails the check unless the condition holds.
macro_rules! demand {
    ($bench:expr, $holds:expr, $what:literal) => {
        if !$holds {
            $bench.fail($what)
        }
    };
}

type Check = (&'static str, fn(&mut Bench));

mod files;
mod sockets;
mod turns;

/// Runs every check, each on a [`Setup`] of its own. Checks of sockets and of the waker are left out where
/// the setup says that there are none.
///
/// # Panics
/// If the back-end violates a guarantee. The message begins with the check's name.
pub fn run_all<'a>(make: &mut dyn FnMut() -> Setup<'a>) {
    for (name, check) in files::CHECKS.iter().chain(sockets::CHECKS).chain(turns::CHECKS) {
        let setup = make();
        let skipped = (name.starts_with("sockets") && setup.listen.is_none())
            || (name.starts_with("waker") && !setup.wakes);
        if skipped {
            continue;
        }
        let mut bench = Bench::new(name, setup);
        check(&mut bench);
        bench.finish();
    }
}

/// The time-out of a single operation, by the back-end's clock.
const PATIENCE: Duration = Duration::from_secs(20);

/// A test harness that submits operations and verifies that each completes exactly once.
struct Bench<'a> {
    name: &'static str,
    setup: Setup<'a>,
    next: u64,
    waiting: BTreeSet<IoTag>,
    done: BTreeMap<IoTag, Result<Output, IoError>>,
}

impl<'a> Bench<'a> {
    fn new(name: &'static str, setup: Setup<'a>) -> Bench<'a> {
        let mut bench = Bench { name, setup, next: 0, waiting: BTreeSet::new(), done: BTreeMap::new() };
        let path = bench.setup.dir.clone();
        bench.ok(Op::CreateDir { path });
        bench
    }

    #[track_caller]
    fn fail(&self, what: impl core::fmt::Display) -> ! {
        panic!("{}: {what}", self.name)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.setup.dir.join(name)
    }

    fn listen_address(&self) -> SocketAddr {
        self.setup.listen.expect("socket checks run only with an address")
    }

    fn submit(&mut self, op: Op) -> IoTag {
        let tag = IoTag { class: IoClass::Other, value: self.next };
        self.next += 1;
        self.waiting.insert(tag);
        self.setup.io.submit(tag, op);
        tag
    }

    /// Polls once and records the completions.
    fn poll(&mut self, wait: Wait) -> usize {
        let mut got: Vec<Completion> = Vec::new();
        let count = self.setup.io.poll(wait, &mut got);
        demand!(self, count == got.len(), "poll returns how many completions it appended");
        for completion in got {
            if !self.waiting.remove(&completion.tag) {
                self.fail(format!("{:?} completed twice, or was never submitted", completion.tag));
            }
            self.done.insert(completion.tag, completion.result);
        }
        count
    }

    fn wait(&mut self, tag: IoTag) -> Result<Output, IoError> {
        let deadline = self.setup.io.clock().now.after(PATIENCE);
        loop {
            if let Some(result) = self.done.remove(&tag) {
                return result;
            }
            if self.setup.io.clock().now >= deadline {
                self.fail(format!("{tag:?} did not complete within {PATIENCE:?}"));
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
    fn ok(&mut self, op: Op) -> Output {
        let tag = self.submit(op);
        self.wait_ok(tag)
    }

    #[track_caller]
    fn error(&mut self, op: Op) -> IoError {
        let said = format!("{op:?}");
        let tag = self.submit(op);
        match self.wait(tag) {
            Ok(output) => self.fail(format!("should fail: {said:.200}, gave {output:?}")),
            Err(error) => error,
        }
    }

    #[track_caller]
    fn error_of_kind(&mut self, op: Op, kind: IoErrorKind) {
        let error = self.error(op);
        if error.kind != kind {
            self.fail(format!("expected {kind:?}, got {:?}: {error}", error.kind));
        }
    }

    #[track_caller]
    fn open(&mut self, path: &Path, mode: OpenMode) -> (FileId, u64) {
        match self.ok(Op::Open { path: path.to_path_buf(), mode }) {
            Output::Opened { file, bytes } => (file, bytes),
            other => self.fail(format!("open gave {other:?}")),
        }
    }

    #[track_caller]
    fn create(&mut self, name: &str) -> FileId {
        let path = self.path(name);
        self.open(&path, OpenMode::Create).0
    }

    #[track_caller]
    fn write(&mut self, file: FileId, offset: u64, data: Vec<Bytes>) {
        self.ok(Op::WriteDurable { file, offset, data });
    }

    #[track_caller]
    fn read(&mut self, file: FileId, offset: u64, bytes: usize) -> (AlignedBuf, usize) {
        let buffer = self.setup.io.buffers().take(bytes);
        match self.ok(Op::Read { file, offset, buffer }) {
            Output::Read { buffer, bytes } => (buffer, bytes),
            other => self.fail(format!("read gave {other:?}")),
        }
    }

    #[track_caller]
    fn close(&mut self, file: FileId) {
        self.ok(Op::CloseFile { file });
    }

    /// Creates a file of such [pages](Self::pages), and returns them too.
    fn create_with_pages(&mut self, name: &str, count: usize, seed: u64) -> (FileId, Bytes) {
        let (file, data) = (self.create(name), self.pages(count, seed));
        self.write(file, 0, vec![data.clone()]);
        (file, data)
    }

    /// Aligned pages whose content depends on `seed` and the offset.
    fn pages(&self, count: usize, seed: u64) -> Bytes {
        let mut buffer = self.setup.io.buffers().take(count * PAGE_BYTES);
        for (at, byte) in buffer.iter_mut().enumerate() {
            *byte = pattern(seed, at);
        }
        buffer.freeze()
    }

    #[track_caller]
    fn listen(&mut self) -> (ListenerId, SocketAddr) {
        let address = self.listen_address();
        match self.ok(Op::Listen { address: address.into() }) {
            Output::Listening { listener, address } => (listener, address),
            other => self.fail(format!("listen gave {other:?}")),
        }
    }

    /// Connects the back-end to itself. Returns the dialling end and the accepted end.
    #[track_caller]
    fn connect(&mut self, listener: ListenerId, address: SocketAddr) -> (ConnId, ConnId) {
        let accept = self.submit(Op::Accept { listener });
        let connect = self.submit(Op::Connect { address: address.into() });
        let near = self.connected(connect);
        let far = self.connected(accept);
        demand!(self, near != far, "two ends, two ids");
        (near, far)
    }

    #[track_caller]
    fn connected(&mut self, tag: IoTag) -> ConnId {
        match self.wait_ok(tag) {
            Output::Connected { conn, .. } => conn,
            other => self.fail(format!("a connection gave {other:?}")),
        }
    }

    /// Closes connections, and then their listener.
    fn hang_up(&mut self, listener: ListenerId, conns: &[ConnId]) {
        conns.iter().for_each(|&conn| _ = self.ok(Op::Close { conn }));
        self.ok(Op::CloseListener { listener });
    }

    /// Receives once and returns the bytes.
    #[track_caller]
    fn receive(&mut self, conn: ConnId, bytes_max: usize) -> Vec<u8> {
        let tag = self.submit(Op::Recv { conn, buffer: tidelog_io::RecvBuffer::new(bytes_max) });
        match self.wait_ok(tag) {
            Output::Received { buffer, bytes } => {
                demand!(self, bytes <= bytes_max, "no more is received than there is room for");
                demand!(self, buffer.bytes.len() == bytes, "the buffer has what was received");
                buffer.bytes.to_vec()
            }
            other => self.fail(format!("receive gave {other:?}")),
        }
    }

    #[track_caller]
    fn receive_exactly(&mut self, conn: ConnId, bytes: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while all.len() < bytes {
            let more = self.receive(conn, (bytes - all.len()).min(16 * 1024));
            demand!(self, !more.is_empty(), "the connection ended early");
            all.extend_from_slice(&more);
        }
        all
    }

    /// Verifies that every operation completes, and that none completes twice.
    fn finish(mut self) {
        let left: Vec<IoTag> = self.waiting.iter().copied().collect();
        for tag in left {
            let _outcome = self.wait(tag);
        }
        let deadline = self.setup.io.clock().now.after(Duration::from_millis(2));
        while self.setup.io.clock().now < deadline {
            self.poll(Wait::Until(deadline));
        }
    }
}

fn pattern(seed: u64, at: usize) -> u8 {
    let x = (at as u64 / 8).wrapping_add(seed << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    x.to_be_bytes()[at % 8]
}
