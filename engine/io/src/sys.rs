//! System calls as functions: clocks, randomness, sockets and their addresses.
//!
//! Both back-ends use them. Each failure is an errno, which [`file_error`] and [`socket_error`] turn into the
//! kinds of errors that callers distinguish.

use crate::{IoError, IoErrorKind, OpenMode, PIECES_MAX};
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

/// The errno in an error of the standard library.
pub(crate) fn errno_of(error: io::Error) -> Errno {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// The result of a call that returns -1 on failure.
pub(crate) fn check(result: libc::c_int) -> Result<libc::c_int, Errno> {
    if result < 0 { Err(errno()) } else { Ok(result) }
}

/// Like [`check`], for a call that returns a size.
pub(crate) fn check_size(result: libc::ssize_t) -> Result<usize, Errno> {
    usize::try_from(result).map_err(|_| errno())
}

/// Repeats a call that a signal interrupted.
pub(crate) fn uninterrupted<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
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
            ": files of this process may not be that large, raise the limit (`ulimit -f`, LimitFSIZE=)",
        );
    }
    error
}

/// The error of a write of `bytes`, whose `result` is a smaller count or a negated errno.
pub(crate) fn write_error(path: &Path, result: i32, bytes: usize) -> IoError {
    if result < 0 {
        return file_error(-result, "write", path);
    }
    let message = format!("{result} of {bytes} bytes");
    IoError { kind: IoErrorKind::ShortWrite, ..misuse("write", path.display(), message) }
}

/// Converts the `errno` of a socket operation to an error.
pub(crate) fn socket_error(errno: Errno, operation: &'static str, subject: SocketAddr) -> IoError {
    use IoErrorKind as K;
    let kind = match errno {
        libc::ECONNREFUSED => K::Refused,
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

/// The error for a misuse of the interface, or for a limit that was reached.
pub(crate) fn misuse(operation: &'static str, subject: impl ToString, message: impl Into<String>) -> IoError {
    IoError { kind: IoErrorKind::Other, operation, subject: subject.to_string(), message: message.into() }
}

/// The error of an operation that a close has cancelled.
pub(crate) fn cancelled(operation: &'static str, subject: impl ToString) -> IoError {
    IoError { kind: IoErrorKind::Cancelled, ..misuse(operation, subject, "closed meanwhile") }
}

/// Converts a path to a C string.
pub(crate) fn c_path(operation: &'static str, path: &Path) -> Result<CString, IoError> {
    CString::new(path.as_os_str().as_bytes())
        .map_err(|_| misuse(operation, path.display(), "the path has a zero byte in it"))
}

fn read_clock(which: libc::clockid_t) -> libc::timespec {
    // SAFETY: an all-zero timespec is a valid value.
    let mut at: libc::timespec = unsafe { mem::zeroed() };
    // SAFETY: `at` is valid for writing during the call.
    let result = unsafe { libc::clock_gettime(which, &mut at) };
    assert_eq!(result, 0, "the boot and wall clocks exist on every supported kernel");
    at
}

/// Nanoseconds since boot, suspend included. A thread that drives a back-end uses the back-end's clock instead.
pub fn monotonic() -> Monotonic {
    let at = read_clock(libc::CLOCK_BOOTTIME);
    Monotonic((at.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(at.tv_nsec as u64))
}

/// Maximum time for which the end of a back-end waits for its operations.
pub(crate) const FAREWELL: core::time::Duration = core::time::Duration::from_secs(10);

/// Waits up to `time_max` until `fd` is readable, and returns whether it is. A signal ends the wait early.
pub(crate) fn is_readable(fd: std::os::fd::BorrowedFd<'_>, time_max: core::time::Duration) -> bool {
    let mut watched = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let time = libc::timespec {
        tv_sec: libc::time_t::try_from(time_max.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: time_max.subsec_nanos().into(),
    };
    // SAFETY: `watched` and `time` live in this stack frame, which outlives the call.
    unsafe { libc::ppoll(&mut watched, 1, &time, std::ptr::null()) > 0 }
}

/// Sleeps, for waits that have nothing to poll.
pub(crate) fn pause(time: core::time::Duration) {
    let time = libc::timespec {
        tv_sec: libc::time_t::try_from(time.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: libc::c_long::from(time.subsec_nanos()),
    };
    // SAFETY: no descriptors and no signal mask are passed; the time is only read.
    unsafe { libc::ppoll(ptr::null_mut(), 0, &time, ptr::null()) };
}

/// Reads the monotonic clock and the wall clock.
pub fn clock() -> Clock {
    let wall = read_clock(libc::CLOCK_REALTIME);
    let wall = u64::try_from(wall.tv_sec).unwrap_or(0).saturating_mul(1000) + wall.tv_nsec as u64 / 1_000_000;
    Clock { now: monotonic(), wall: WallMs(wall) }
}

/// Returns random bits from the kernel. It is meant for occasional use.
pub fn random() -> u64 {
    Entropy::new().next()
}

/// Random bits from the kernel, fetched in blocks.
pub(crate) struct Entropy {
    words: [u64; 32],
    left: usize,
}

impl Entropy {
    pub(crate) fn new() -> Entropy {
        Entropy { words: [0; 32], left: 0 }
    }

    pub(crate) fn next(&mut self) -> u64 {
        if self.left == 0 {
            let bytes = mem::size_of_val(&self.words);
            let got = uninterrupted(|| {
                // SAFETY: `words` is valid for writing `bytes` bytes, and any bits are valid words.
                check_size(unsafe { libc::getrandom(self.words.as_mut_ptr().cast(), bytes, 0) })
            });
            assert_eq!(got, Ok(bytes), "a request of 256 bytes or less is always met in full");
            self.left = self.words.len();
        }
        self.left -= 1;
        self.words[self.left]
    }
}

/// A socket address in the kernel's form.
pub(crate) struct RawAddress {
    pub(crate) storage: libc::sockaddr_storage,
    pub(crate) bytes: libc::socklen_t,
}

impl RawAddress {
    pub(crate) fn new(address: SocketAddr) -> RawAddress {
        // SAFETY: an all-zero sockaddr_storage is a valid value.
        let mut raw = RawAddress { storage: unsafe { mem::zeroed() }, bytes: 0 };
        let to = (&raw mut raw.storage).cast::<u8>();
        match address {
            SocketAddr::V4(v4) => {
                // SAFETY: an all-zero sockaddr_in is a valid value.
                let mut sin: libc::sockaddr_in = unsafe { mem::zeroed() };
                sin.sin_family = libc::AF_INET as libc::sa_family_t;
                sin.sin_port = v4.port().to_be();
                sin.sin_addr.s_addr = u32::from_ne_bytes(v4.ip().octets());
                raw.bytes = mem::size_of_val(&sin) as libc::socklen_t;
                // SAFETY: the storage is larger than a sockaddr_in and aligned for it.
                unsafe { to.cast::<libc::sockaddr_in>().write(sin) };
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
                unsafe { to.cast::<libc::sockaddr_in6>().write(sin) };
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

/// See [`Io::limit_unsent`](crate::Io::limit_unsent). If the call fails, the host's `tcp_wmem` remains the bound.
pub(crate) fn limit_unsent(fd: RawFd, bytes: u32) {
    _ = set_option(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes);
}

/// Creates a close-on-exec TCP socket of the address's family. `flags` is 0 or `SOCK_NONBLOCK`.
fn tcp_socket(address: SocketAddr, flags: libc::c_int) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: no memory is passed.
    let fd = check(unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC | flags, 0) })?;
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Creates a socket for a connect that gives up after a few seconds, not after the system's two minutes. An attempt
/// cannot be cancelled, and a peer that has come back must not wait for an old one.
pub(crate) fn dialling_socket(address: SocketAddr, flags: libc::c_int) -> Result<TcpStream, Errno> {
    const REPEATED_SYNS: libc::c_int = 2;
    let fd = TcpStream::from(tcp_socket(address, flags)?);
    fd.set_nodelay(true).map_err(errno_of)?;
    set_option(fd.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_SYNCNT, REPEATED_SYNS)?;
    Ok(fd)
}

/// Refuses a TCP self-connection. A socket that dials an ephemeral port on its own host may get that very port and
/// connect to itself. Nobody listens there, and nobody could while the connection lasts, so it is ended without leaving
/// the port in use.
pub(crate) fn refuse_self_connection(socket: &TcpStream, peer: SocketAddr) -> Result<(), IoError> {
    let failed = |errno| socket_error(errno, "connect", peer);
    if socket.local_addr().map_err(errno_of).map_err(failed)? != peer {
        return Ok(());
    }
    let at_once = libc::linger { l_onoff: 1, l_linger: 0 };
    set_option(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_LINGER, at_once).map_err(failed)?;
    let message = "nobody listens there: the socket had connected to itself".to_owned();
    Err(IoError { message, ..failed(libc::ECONNREFUSED) })
}

/// A listening socket and its address.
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

/// Whether the other end has closed the connection, or it broke.
pub(crate) fn is_abandoned(fd: RawFd) -> bool {
    let mut poll = libc::pollfd { fd, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: one valid entry, and the call does not wait.
    unsafe { libc::poll(&mut poll, 1, 0) };
    poll.revents != 0
}

/// Shuts down both directions, which completes everything pending on the socket. A disconnected socket has nothing
/// pending.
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

/// The file's inode number and creation time. Fails with `ENOENT` if the file has no name any more.
pub(crate) fn place(fd: RawFd) -> Result<crate::FileIdentity, Errno> {
    // SAFETY: an all-zero statx is a valid value.
    let mut stat: libc::statx = unsafe { mem::zeroed() };
    let mask = libc::STATX_INO | libc::STATX_BTIME | libc::STATX_NLINK;
    // SAFETY: the path is an empty C string, and `stat` is valid for writing during the call.
    check(unsafe { libc::statx(fd, c"".as_ptr(), libc::AT_EMPTY_PATH, mask, &mut stat) })?;
    if stat.stx_mask & libc::STATX_NLINK != 0 && stat.stx_nlink == 0 {
        return Err(libc::ENOENT);
    }
    let born = (stat.stx_mask & libc::STATX_BTIME != 0).then_some(stat.stx_btime);
    let born_ns = born.and_then(|at| {
        u64::try_from(at.tv_sec).ok()?.checked_mul(1_000_000_000)?.checked_add(u64::from(at.tv_nsec))
    });
    Ok(crate::FileIdentity { inode: stat.stx_ino, born_ns })
}

/// Turns direct I/O on, and access times off. Returns `false` if the file system has no direct I/O.
///
/// This is not a flag of `open`, because some file systems create the file and then refuse the flag.
pub(crate) fn set_direct(fd: RawFd) -> Result<bool, Errno> {
    // SAFETY: no memory is passed.
    let flags = check(unsafe { libc::fcntl(fd, libc::F_GETFL) })?;
    // SAFETY: no memory is passed.
    let set = |flags: libc::c_int| check(unsafe { libc::fcntl(fd, libc::F_SETFL, flags) }).map(|_| flags);
    // Only the file's owner may set this flag.
    let flags = set(flags | libc::O_NOATIME).unwrap_or(flags);
    match set(flags | libc::O_DIRECT) {
        Ok(_) => Ok(true),
        Err(libc::EINVAL) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Opens a file without direct I/O, which `set_direct` turns on later.
pub(crate) fn open(path: &CString, flags: libc::c_int) -> Result<OwnedFd, Errno> {
    let fd = uninterrupted(|| {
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

/// Turns direct I/O on for an opened file, or warns once that there is none. Returns the file's size.
pub(crate) fn prepare_file(fd: RawFd, path: &Path, has_warned: &mut bool) -> Result<u64, Errno> {
    if !set_direct(fd)? && !mem::replace(has_warned, true) {
        tracing::warn!(path = %path.display(), "this file system has no direct I/O: writes are buffered, then synced");
    }
    file_bytes(fd)
}

/// Describes bytes that the kernel is to read.
pub(crate) fn piece_of(piece: &impl AsRef<[u8]>) -> libc::iovec {
    libc::iovec { iov_base: piece.as_ref().as_ptr().cast_mut().cast(), iov_len: piece.as_ref().len() }
}

/// Describes `data` without its first `skip` bytes, in as many pieces as one call takes.
#[inline]
pub(crate) fn gather(data: &[bytes::Bytes], mut skip: usize, pieces: &mut Vec<libc::iovec>) {
    for piece in data {
        if skip >= piece.len() {
            skip -= piece.len();
            continue;
        }
        pieces.push(piece_of(&&piece[mem::take(&mut skip)..]));
        if pieces.len() == PIECES_MAX {
            break;
        }
    }
}

/// Permissions of new files, less the umask.
pub(crate) const FILE_MODE: libc::mode_t = 0o600;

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

/// A zeroed mapping that is aligned to a huge page, and backed by huge pages where the kernel has some.
pub(crate) fn map_huge(bytes: usize) -> Result<*mut u8, Errno> {
    let wider = bytes.checked_add(HUGE_PAGE_BYTES).ok_or(libc::ENOMEM)?;
    let mapping = map_anonymous(wider)?;
    let before = mapping.align_offset(HUGE_PAGE_BYTES);
    if before > HUGE_PAGE_BYTES {
        // SAFETY: this is the mapping made above, which has no other user.
        unsafe { unmap(mapping, wider) };
        return Err(libc::ENOMEM);
    }
    let start = mapping.wrapping_add(before);
    let (behind, tail) = (start.wrapping_add(bytes), HUGE_PAGE_BYTES - before);
    for (part, len) in [(mapping, before), (behind, tail)] {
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

/// Unmaps a mapping of [`map_anonymous`] or [`map_huge`], or whole pages of it.
///
/// # Safety
/// `start` and `bytes` must describe memory that is no longer in use.
pub(crate) unsafe fn unmap(start: *mut u8, bytes: usize) {
    // SAFETY: the caller guarantees that the memory is unused.
    unsafe { libc::munmap(start.cast(), bytes) };
}

/// Keeps the kernel from making new huge pages in a mapping of [`map_huge`].
pub(crate) fn forbid_huge_pages(start: *mut u8, bytes: usize) {
    // SAFETY: this advice changes no content.
    unsafe { libc::madvise(start.cast(), bytes, libc::MADV_NOHUGEPAGE) };
}

/// The kernel's page size. Some ARM systems have 16 or 64 KiB.
pub(crate) fn memory_page_bytes() -> usize {
    // SAFETY: the call takes no pointer, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Returns the whole pages of a part of a mapping to the kernel. Does nothing unless `start` begins a page.
///
/// # Safety
/// `start` and `bytes` must describe memory that is no longer in use.
pub(crate) unsafe fn discard(start: *mut u8, bytes: usize) {
    // SAFETY: the caller guarantees that the memory is unused. The kernel would round the length up.
    unsafe { libc::madvise(start.cast(), bytes - bytes % memory_page_bytes(), libc::MADV_DONTNEED) };
}

/// The soft and hard limit of a resource.
pub(crate) fn limits(resource: libc::__rlimit_resource_t) -> Result<(u64, u64), Errno> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writing during the call.
    check(unsafe { libc::getrlimit(resource, &mut limit) })?;
    Ok((limit.rlim_cur, limit.rlim_max))
}

/// Raises this process's soft limit on descriptors to the hard limit, up to a sensible maximum.
pub(crate) fn raise_descriptor_limit() -> Result<u64, Errno> {
    const ENOUGH: u64 = 1 << 20;
    let (soft, hard) = limits(libc::RLIMIT_NOFILE)?;
    let wanted = hard.min(ENOUGH);
    if soft < wanted {
        let limit = libc::rlimit { rlim_cur: wanted, rlim_max: hard };
        // SAFETY: `limit` is valid for reading during the call.
        check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) })?;
    }
    Ok(soft.max(wanted))
}

/// The kernel's release, as `uname -r` says it.
pub(crate) fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease")
        .map_or_else(|_| "unknown".into(), |release| release.trim().to_owned())
}
