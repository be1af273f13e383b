//! Thin wrappers around system calls: clocks, randomness, files, sockets and memory mappings.
//!
//! The io_uring backend and the blocking backend both use them. Each failure is an errno, which [`file_error`] and
//! [`socket_error`] convert to the error kinds that callers distinguish.

use crate::{BUFFERS_MAX, IoError, IoErrorKind, OpenMode};
use std::ffi::CString;
use std::io;
use std::mem;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;
use tidelog_types::{Clock, Monotonic, WallMs};

pub(crate) type Errno = i32;

/// The mode of `fallocate` for [`crate::Op::Allocate`].
pub(crate) const fn allocate_mode(zeroed: bool) -> libc::c_int {
    const FALLOC_FL_WRITE_ZEROES: libc::c_int = 0x80; // linux/falloc.h
    if zeroed { FALLOC_FL_WRITE_ZEROES } else { 0 }
}

/// The last call's errno.
pub(crate) fn errno() -> Errno {
    errno_of(io::Error::last_os_error())
}

/// Extracts the errno from an `io::Error`, or returns `EIO` if it has none.
pub(crate) fn errno_of(error: io::Error) -> Errno {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Converts the result of a system call that returns -1 on failure.
pub(crate) fn check(result: libc::c_int) -> Result<libc::c_int, Errno> {
    if result < 0 { Err(errno()) } else { Ok(result) }
}

/// Like [`check`], for a call that returns a size.
pub(crate) fn check_size(result: libc::ssize_t) -> Result<usize, Errno> {
    usize::try_from(result).map_err(|_| errno())
}

/// Retries a system call for as long as it fails with `EINTR`.
pub(crate) fn retry_on_eintr<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    loop {
        match call() {
            Err(libc::EINTR) => {}
            other => return other,
        }
    }
}

/// An error with the system's message for `errno`.
fn error(kind: IoErrorKind, errno: Errno, operation: &'static str, subject: String) -> IoError {
    IoError { kind, operation, subject, message: io::Error::from_raw_os_error(errno).to_string() }
}

/// Converts the `errno` of a file operation to an error.
pub(crate) fn file_error(errno: Errno, operation: &'static str, subject: &Path) -> IoError {
    use IoErrorKind as K;
    let kind = match errno {
        libc::ENOENT | libc::ENOTDIR => K::NotFound,
        libc::EEXIST => K::Exists,
        libc::ENOSPC | libc::EDQUOT | libc::EFBIG => K::NoSpace,
        libc::EIO
        | libc::EREMOTEIO
        | libc::ENXIO
        | libc::ENODEV
        | libc::EBADMSG
        | libc::EUCLEAN
        | libc::EILSEQ
        | libc::ENODATA
        | libc::ENOLINK
        | libc::ETIMEDOUT => K::Device,
        libc::EACCES | libc::EPERM | libc::EROFS | libc::EBADF | libc::ETXTBSY => K::Denied,
        libc::EOPNOTSUPP => K::Unsupported,
        libc::ECANCELED => K::Cancelled,
        _ => K::Other,
    };
    let mut error = error(kind, errno, operation, subject.display().to_string());
    if errno == libc::EFBIG {
        error.message.push_str(
            ": the file exceeds this process's file size limit; raise it (`ulimit -f`, LimitFSIZE=)",
        );
    }
    error
}

/// Returns the error for a failed write of `bytes` bytes. `result` is either a short count or a negated errno.
pub(crate) fn write_error(path: &Path, result: i32, bytes: usize) -> IoError {
    if result < 0 {
        return file_error(-result, "write", path);
    }
    let message = format!("short write: {result} of {bytes} bytes");
    IoError { kind: IoErrorKind::ShortWrite, ..misuse("write", path.display(), message) }
}

/// Converts the `errno` of a socket operation to an error.
pub(crate) fn socket_error(errno: Errno, operation: &'static str, subject: SocketAddr) -> IoError {
    use IoErrorKind as K;
    let kind = match errno {
        libc::ECONNREFUSED => K::ConnectionRefused,
        libc::ECONNRESET
        | libc::ECONNABORTED
        | libc::EPIPE
        | libc::ETIMEDOUT
        | libc::ENOTCONN
        | libc::EHOSTUNREACH
        | libc::EHOSTDOWN
        | libc::ENETUNREACH
        | libc::ENETDOWN
        | libc::ENETRESET => K::Disconnected,
        libc::EADDRINUSE => K::AddressInUse,
        libc::EACCES | libc::EPERM => K::Denied,
        libc::ECANCELED => K::Cancelled,
        _ => K::Other,
    };
    error(kind, errno, operation, subject.to_string())
}

/// Returns an error of kind `Other`: for a misuse of the interface, for a limit that was reached, or for a failure that
/// callers do not distinguish.
pub(crate) fn misuse(operation: &'static str, subject: impl ToString, message: impl Into<String>) -> IoError {
    IoError { kind: IoErrorKind::Other, operation, subject: subject.to_string(), message: message.into() }
}

/// Returns the error for an operation that was cancelled by a close.
pub(crate) fn cancelled(operation: &'static str, subject: impl ToString) -> IoError {
    IoError {
        kind: IoErrorKind::Cancelled,
        ..misuse(operation, subject, "closed while the operation was in progress")
    }
}

/// Converts a path to a C string.
pub(crate) fn c_path(operation: &'static str, path: &Path) -> Result<CString, IoError> {
    CString::new(path.as_os_str().as_bytes())
        .map_err(|_| misuse(operation, path.display(), "the path contains a NUL byte"))
}

fn read_clock(clock_id: libc::clockid_t) -> libc::timespec {
    // SAFETY: an all-zero timespec is a valid value.
    let mut time: libc::timespec = unsafe { mem::zeroed() };
    // SAFETY: `time` is valid for writing during the call.
    let result = unsafe { libc::clock_gettime(clock_id, &mut time) };
    assert_eq!(result, 0, "the boot and wall clocks exist on every supported kernel");
    time
}

/// Nanoseconds since boot, including time spent suspended. A thread that drives a backend should use the backend's
/// clock instead.
pub fn monotonic() -> Monotonic {
    let time = read_clock(libc::CLOCK_BOOTTIME);
    Monotonic((time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64))
}

/// Maximum time for which a backend's shutdown waits for its operations in flight.
pub(crate) const SHUTDOWN_TIMEOUT: core::time::Duration = core::time::Duration::from_secs(10);

fn timespec(duration: core::time::Duration) -> libc::timespec {
    let tv_sec = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    libc::timespec { tv_sec, tv_nsec: duration.subsec_nanos().into() }
}

/// Waits up to `timeout` until `fd` is readable, and returns whether it is. A signal ends the wait early.
pub(crate) fn is_readable(fd: std::os::fd::BorrowedFd<'_>, timeout: core::time::Duration) -> bool {
    let mut poll_fd = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let time = timespec(timeout);
    // SAFETY: `poll_fd` and `time` live in this stack frame, which outlives the call.
    unsafe { libc::ppoll(&mut poll_fd, 1, &time, std::ptr::null()) > 0 }
}

/// Sleeps for `duration`. It is used for waits that have no descriptor to poll.
pub(crate) fn pause(duration: core::time::Duration) {
    let time = timespec(duration);
    // SAFETY: no descriptors and no signal mask are passed; the time is only read.
    unsafe { libc::ppoll(ptr::null_mut(), 0, &time, ptr::null()) };
}

/// Reads the monotonic clock and the wall clock.
pub fn clock() -> Clock {
    let wall = read_clock(libc::CLOCK_REALTIME);
    let wall_ms =
        u64::try_from(wall.tv_sec).unwrap_or(0).saturating_mul(1000) + wall.tv_nsec as u64 / 1_000_000;
    Clock { now: monotonic(), wall: WallMs(wall_ms) }
}

/// Returns random bits from the kernel. It is meant for occasional use.
pub fn random() -> u64 {
    Entropy::new().next()
}

/// Random bits from the kernel, fetched in blocks.
pub(crate) struct Entropy {
    words: [u64; 32],
    /// The number of unused words at the start of `words`.
    remaining: usize,
}

impl Entropy {
    pub(crate) fn new() -> Entropy {
        Entropy { words: [0; 32], remaining: 0 }
    }

    pub(crate) fn next(&mut self) -> u64 {
        if self.remaining == 0 {
            let bytes = mem::size_of_val(&self.words);
            let result = retry_on_eintr(|| {
                // SAFETY: `words` is valid for writing `bytes` bytes, and any bits are valid words.
                check_size(unsafe { libc::getrandom(self.words.as_mut_ptr().cast(), bytes, 0) })
            });
            assert_eq!(result, Ok(bytes), "getrandom always fills a request of up to 256 bytes");
            self.remaining = self.words.len();
        }
        self.remaining -= 1;
        self.words[self.remaining]
    }
}

/// A socket address in the kernel's form.
pub(crate) struct RawAddress {
    pub(crate) storage: libc::sockaddr_storage,
    /// The length of the address in `storage`.
    pub(crate) bytes: libc::socklen_t,
}

impl RawAddress {
    pub(crate) fn new(address: SocketAddr) -> RawAddress {
        // SAFETY: an all-zero sockaddr_storage is a valid value.
        let mut raw = RawAddress { storage: unsafe { mem::zeroed() }, bytes: 0 };
        let storage = (&raw mut raw.storage).cast::<u8>();
        match address {
            SocketAddr::V4(v4) => {
                // SAFETY: an all-zero sockaddr_in is a valid value.
                let mut sin: libc::sockaddr_in = unsafe { mem::zeroed() };
                sin.sin_family = libc::AF_INET as libc::sa_family_t;
                sin.sin_port = v4.port().to_be();
                sin.sin_addr.s_addr = u32::from_ne_bytes(v4.ip().octets());
                raw.bytes = mem::size_of_val(&sin) as libc::socklen_t;
                // SAFETY: the storage is larger than a sockaddr_in and aligned for it.
                unsafe { storage.cast::<libc::sockaddr_in>().write(sin) };
            }
            SocketAddr::V6(v6) => {
                // SAFETY: an all-zero sockaddr_in6 is a valid value.
                let mut sin: libc::sockaddr_in6 = unsafe { mem::zeroed() };
                sin.sin6_family = libc::AF_INET6 as libc::sa_family_t;
                sin.sin6_port = v6.port().to_be();
                sin.sin6_addr.s6_addr = v6.ip().octets();
                sin.sin6_flowinfo = v6.flowinfo();
                sin.sin6_scope_id = v6.scope_id();
                raw.bytes = mem::size_of_val(&sin) as libc::socklen_t;
                // SAFETY: the storage is larger than a sockaddr_in6 and aligned for it.
                unsafe { storage.cast::<libc::sockaddr_in6>().write(sin) };
            }
        }
        raw
    }

    pub(crate) fn as_ptr(&self) -> *const libc::sockaddr {
        (&raw const self.storage).cast()
    }
}

fn set_option<T: Copy>(fd: RawFd, level: libc::c_int, name: libc::c_int, value: T) -> Result<(), Errno> {
    let bytes = mem::size_of_val(&value) as libc::socklen_t;
    // SAFETY: `value` is valid for reading `bytes` bytes during the call.
    check(unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), bytes) }).map(drop)
}

/// Disables Nagle's algorithm on an accepted connection, so that small frames are sent at once. Returns the peer's
/// address, or `None` if it has already disconnected.
pub(crate) fn prepare_accepted(socket: &TcpStream) -> Option<SocketAddr> {
    socket.set_nodelay(true).and_then(|()| socket.peer_addr()).ok()
}

/// See [`Io::limit_unsent`](crate::Io::limit_unsent). A failure is ignored, because the system's `tcp_wmem` setting
/// then still limits the send buffer.
///
/// Returns the flags that the connection's sends need from now on. The kernel checks the limit only when it begins a
/// new buffer, and first fills the previous one up to 64 KiB. That would defeat a small limit, so `MSG_EOR` then makes
/// each send begin a new buffer.
pub(crate) fn limit_unsent(fd: RawFd, bytes: u32) -> libc::c_int {
    const SMALL_LIMIT_BYTES: u32 = 16 << 10;
    _ = set_option(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes);
    if bytes < SMALL_LIMIT_BYTES { libc::MSG_EOR } else { 0 }
}

/// See [`Io::congestion_window`](crate::Io::congestion_window). Sandboxes that emulate TCP may report zeros.
pub(crate) fn congestion_window(fd: RawFd) -> Option<crate::CongestionWindow> {
    // SAFETY: an all-zero `tcp_info` is a valid value.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    let mut bytes = mem::size_of_val(&info) as libc::socklen_t;
    // SAFETY: `info` is valid for writing `bytes` bytes during the call.
    check(unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut bytes)
    })
    .ok()?;
    let window = crate::CongestionWindow {
        bytes: u64::from(info.tcpi_snd_cwnd) * u64::from(info.tcpi_snd_mss),
        segment_bytes: info.tcpi_snd_mss,
        round_trip: core::time::Duration::from_micros(info.tcpi_rtt.into()),
    };
    (window.bytes > 0).then_some(window)
}

/// Creates a close-on-exec TCP socket of the address's family. `flags` is 0 or `SOCK_NONBLOCK`.
fn tcp_socket(address: SocketAddr, flags: libc::c_int) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: no memory is passed.
    let fd = check(unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC | flags, 0) })?;
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Creates a socket whose connect times out after a few seconds instead of the system's default of two minutes. A
/// connect cannot be cancelled, so a peer that has come back would otherwise have to wait for an old attempt to time
/// out.
pub(crate) fn connecting_socket(address: SocketAddr, flags: libc::c_int) -> Result<TcpStream, Errno> {
    const SYN_RETRIES: libc::c_int = 2;
    let fd = TcpStream::from(tcp_socket(address, flags)?);
    fd.set_nodelay(true).map_err(errno_of)?;
    set_option(fd.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_SYNCNT, SYN_RETRIES)?;
    Ok(fd)
}

/// Rejects a TCP self-connection. A socket that connects to an ephemeral port on its own host may be assigned that same
/// port and connect to itself. Nothing is listening there, and nothing could while the connection lasts. So the socket
/// is set to reset when it is closed, which skips `TIME_WAIT` and frees the port at once.
pub(crate) fn reject_self_connection(socket: &TcpStream, peer: SocketAddr) -> Result<(), IoError> {
    let to_error = |errno| socket_error(errno, "connect", peer);
    if socket.local_addr().map_err(errno_of).map_err(to_error)? != peer {
        return Ok(());
    }
    let reset_on_close = libc::linger { l_onoff: 1, l_linger: 0 };
    set_option(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_LINGER, reset_on_close).map_err(to_error)?;
    let message =
        "connection refused: nothing listens on this port, and the socket connected to itself".to_owned();
    Err(IoError { message, ..to_error(libc::ECONNREFUSED) })
}

/// Creates a listening socket, and returns it with its bound address.
pub(crate) fn listening_socket(
    address: SocketAddr,
    flags: libc::c_int,
) -> Result<(OwnedFd, SocketAddr), Errno> {
    const BACKLOG: libc::c_int = 1024;
    let fd = tcp_socket(address, flags)?;
    set_option(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, 1_i32)?;
    let raw = RawAddress::new(address);
    // SAFETY: the address is valid for reading during the call.
    check(unsafe { libc::bind(fd.as_raw_fd(), raw.as_ptr(), raw.bytes) })?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::listen(fd.as_raw_fd(), BACKLOG) })?;
    let listener = TcpListener::from(fd);
    let address = listener.local_addr().map_err(errno_of)?;
    Ok((listener.into(), address))
}

/// Whether the peer has closed the connection, or the connection has failed.
pub(crate) fn is_peer_closed(fd: RawFd) -> bool {
    let mut poll = libc::pollfd { fd, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: one valid entry, and the call does not wait.
    unsafe { libc::poll(&mut poll, 1, 0) };
    poll.revents != 0
}

/// Shuts down both directions, which completes all pending operations on the socket. Errors are ignored, because a
/// disconnected socket has nothing pending.
pub(crate) fn shut_down(fd: RawFd) {
    // SAFETY: no memory is passed.
    unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
}

/// The file's size.
pub(crate) fn file_bytes(fd: RawFd) -> Result<u64, Errno> {
    // SAFETY: an all-zero stat is a valid value.
    let mut stat: libc::stat = unsafe { mem::zeroed() };
    // SAFETY: `stat` is valid for writing during the call.
    check(unsafe { libc::fstat(fd, &mut stat) })?;
    u64::try_from(stat.st_size).map_err(|_| libc::EOVERFLOW)
}

/// Returns the file's inode number and creation time. Fails with `ENOENT` if the file has been unlinked.
pub(crate) fn file_identity(fd: RawFd) -> Result<crate::FileIdentity, Errno> {
    // SAFETY: an all-zero statx is a valid value.
    let mut stat: libc::statx = unsafe { mem::zeroed() };
    let mask = libc::STATX_INO | libc::STATX_BTIME | libc::STATX_NLINK;
    // SAFETY: the path is an empty C string, and `stat` is valid for writing during the call.
    check(unsafe { libc::statx(fd, c"".as_ptr(), libc::AT_EMPTY_PATH, mask, &mut stat) })?;
    if stat.stx_mask & libc::STATX_NLINK != 0 && stat.stx_nlink == 0 {
        return Err(libc::ENOENT);
    }
    let birth_time = (stat.stx_mask & libc::STATX_BTIME != 0).then_some(stat.stx_btime);
    let created_ns = birth_time.and_then(|time| {
        u64::try_from(time.tv_sec).ok()?.checked_mul(1_000_000_000)?.checked_add(u64::from(time.tv_nsec))
    });
    Ok(crate::FileIdentity { inode: stat.stx_ino, created_ns })
}

/// Enables direct I/O and disables access time updates. Returns `false` if the file system does not support direct I/O.
///
/// `O_DIRECT` is not passed to `open`, because some file systems create the file and only then reject the flag.
pub(crate) fn set_direct(fd: RawFd) -> Result<bool, Errno> {
    // SAFETY: no memory is passed.
    let flags = check(unsafe { libc::fcntl(fd, libc::F_GETFL) })?;
    // SAFETY: no memory is passed.
    let set_flags =
        |flags: libc::c_int| check(unsafe { libc::fcntl(fd, libc::F_SETFL, flags) }).map(|_| flags);
    // Only the file's owner may set `O_NOATIME`, so a failure is ignored.
    let flags = set_flags(flags | libc::O_NOATIME).unwrap_or(flags);
    match set_flags(flags | libc::O_DIRECT) {
        Ok(_) => Ok(true),
        Err(libc::EINVAL) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Opens a file without direct I/O, which `set_direct` turns on later.
pub(crate) fn open(path: &CString, flags: libc::c_int) -> Result<OwnedFd, Errno> {
    let fd = retry_on_eintr(|| {
        // SAFETY: the path is a C string that outlives the call.
        check(unsafe { libc::open(path.as_ptr(), flags | libc::O_CLOEXEC, FILE_MODE) })
    })?;
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The flags of `open` for a mode.
pub(crate) const fn open_flags(mode: OpenMode) -> libc::c_int {
    match mode {
        OpenMode::Read => libc::O_RDONLY,
        OpenMode::ReadWrite => libc::O_RDWR,
        OpenMode::Create => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
    }
}

/// Returns an iovec for bytes that the kernel will read.
pub(crate) fn iovec_of(buffer: &impl AsRef<[u8]>) -> libc::iovec {
    libc::iovec { iov_base: buffer.as_ref().as_ptr().cast_mut().cast(), iov_len: buffer.as_ref().len() }
}

/// Appends iovecs for `data` without its first `skip` bytes, up to the number that one system call accepts.
#[inline]
pub(crate) fn gather(data: &[bytes::Bytes], mut skip: usize, iovecs: &mut Vec<libc::iovec>) {
    for buffer in data {
        if skip >= buffer.len() {
            skip -= buffer.len();
            continue;
        }
        iovecs.push(iovec_of(&&buffer[mem::take(&mut skip)..]));
        if iovecs.len() == BUFFERS_MAX {
            break;
        }
    }
}

/// The permissions of new files, before the umask is applied.
const FILE_MODE: libc::mode_t = 0o600;

/// A page-aligned, zeroed mapping of `bytes` bytes.
pub(crate) fn map_anonymous(bytes: usize) -> Result<*mut u8, Errno> {
    // SAFETY: a new private mapping, at no particular address, touches no existing memory.
    let start = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            bytes,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if start == libc::MAP_FAILED { Err(errno()) } else { Ok(start.cast()) }
}

/// The size of a huge page.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Creates a zeroed mapping that is aligned to a huge page, and backed by huge pages if the kernel has any available.
pub(crate) fn map_huge(bytes: usize) -> Result<*mut u8, Errno> {
    // Map one huge page more than needed, and unmap the excess before and after the aligned range.
    let padded_bytes = bytes.checked_add(HUGE_PAGE_BYTES).ok_or(libc::ENOMEM)?;
    let mapping = map_anonymous(padded_bytes)?;
    let head_bytes = mapping.align_offset(HUGE_PAGE_BYTES);
    // `align_offset` returns `usize::MAX` if it cannot align the pointer.
    if head_bytes > HUGE_PAGE_BYTES {
        // SAFETY: this is the mapping made above, which has no other user.
        unsafe { unmap(mapping, padded_bytes) };
        return Err(libc::ENOMEM);
    }
    let start = mapping.wrapping_add(head_bytes);
    let end = start.wrapping_add(bytes);
    let tail_bytes = HUGE_PAGE_BYTES - head_bytes;
    for (part, len) in [(mapping, head_bytes), (end, tail_bytes)] {
        if len > 0 {
            // SAFETY: this part of the mapping made above lies before or after the returned range. It consists of whole
            // pages, because `bytes` does.
            unsafe { unmap(part, len) };
        }
    }
    // SAFETY: this is advice on our own mapping, and changes no content. Without huge pages it has no effect.
    unsafe { libc::madvise(start.cast(), bytes, libc::MADV_HUGEPAGE) };
    Ok(start)
}

/// Unmaps a mapping created by [`map_anonymous`] or [`map_huge`], or whole pages of it.
///
/// # Safety
/// `start` and `bytes` must describe memory that is no longer in use.
pub(crate) unsafe fn unmap(start: *mut u8, bytes: usize) {
    // SAFETY: the caller guarantees that the memory is unused.
    unsafe { libc::munmap(start.cast(), bytes) };
}

/// Prevents the kernel from forming new huge pages in a mapping created by [`map_huge`].
pub(crate) fn forbid_huge_pages(start: *mut u8, bytes: usize) {
    // SAFETY: this advice changes no content.
    unsafe { libc::madvise(start.cast(), bytes, libc::MADV_NOHUGEPAGE) };
}

/// The kernel's page size. Some ARM systems have 16 or 64 KiB.
pub(crate) fn memory_page_bytes() -> usize {
    // SAFETY: the call takes no pointer, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Releases the whole pages in this range of a mapping to the kernel (`MADV_DONTNEED`). Does nothing unless `start` is
/// page-aligned.
///
/// # Safety
/// `start` and `bytes` must describe memory that is no longer in use.
pub(crate) unsafe fn discard(start: *mut u8, bytes: usize) {
    // SAFETY: the caller guarantees that the memory is unused. The length is rounded down here, because the kernel
    // would round it up.
    unsafe { libc::madvise(start.cast(), bytes - bytes % memory_page_bytes(), libc::MADV_DONTNEED) };
}

#[cfg(target_env = "gnu")]
type Resource = libc::__rlimit_resource_t;
#[cfg(not(target_env = "gnu"))]
type Resource = libc::c_int;

/// The soft and hard limit of a resource.
pub(crate) fn limits(resource: Resource) -> Result<(u64, u64), Errno> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writing during the call.
    check(unsafe { libc::getrlimit(resource, &mut limit) })?;
    Ok((limit.rlim_cur, limit.rlim_max))
}

/// Raises this process's soft limit on descriptors to the hard limit, but at most to 2^20. Returns the resulting soft
/// limit.
pub(crate) fn raise_descriptor_limit() -> Result<u64, Errno> {
    const DESCRIPTORS_MAX: u64 = 1 << 20;
    let (soft, hard) = limits(libc::RLIMIT_NOFILE)?;
    let target = hard.min(DESCRIPTORS_MAX);
    if soft < target {
        let limit = libc::rlimit { rlim_cur: target, rlim_max: hard };
        // SAFETY: `limit` is valid for reading during the call.
        check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) })?;
    }
    Ok(soft.max(target))
}

/// The kernel release, as printed by `uname -r`.
pub(crate) fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease")
        .map_or_else(|_| "unknown".into(), |release| release.trim().to_owned())
}
