//! Preflight checks that describe the host to operators: the kernel, io_uring, direct I/O, locked memory, and the
//! latency of durable writes.
//!
//! A node does not need any of this to run.

use crate::SyncMode;
use crate::sys::{self, c_path, check, file_error};
use crate::{
    BackEndError, BlockingIo, Capabilities, Foreground, Io, IoError, IoOptions, Op, OpenMode, Output,
};
use core::time::Duration;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tidelog_types::limits::PAGE_BYTES;

/// The findings of [`probe`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preflight {
    /// The kernel's release.
    pub kernel: String,
    /// The capabilities of io_uring on this host, or an error that tells the operator what to change.
    pub io_uring: Result<Capabilities, BackEndError>,
    /// The limit on locked memory in bytes; `u64::MAX` means no limit. It does not apply to a privileged process.
    pub locked_bytes: Limit,
    /// The limit on open descriptors.
    pub descriptors: Limit,
    /// The directory's file system.
    pub file_system: FileSystem,
}

/// The soft and hard values of a resource limit (`getrlimit`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit {
    /// The soft limit, which is in force.
    pub soft: u64,
    /// The hard limit, up to which the soft limit may be raised.
    pub hard: u64,
}

/// The capabilities of a directory's file system.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileSystem {
    /// `ext4`, `xfs`, …, or `unknown`.
    pub name: String,
    /// Whether direct I/O is available. If it is not, writes go through the page cache and are then fsynced.
    pub direct: bool,
    /// The alignment in bytes that direct I/O requires, if the file system reports it: first for memory, then for
    /// offsets and lengths.
    pub alignment: Option<(u32, u32)>,
}

impl FileSystem {
    /// Whether direct I/O in units of 4096 bytes works here.
    pub fn supports_page_direct_io(&self) -> bool {
        let page = PAGE_BYTES as u32;
        self.direct && self.alignment.is_none_or(|(memory, offset)| memory <= page && offset <= page)
    }
}

/// Returns this process's limit on file descriptors. Opening a backend raises the soft limit as far as allowed.
pub fn descriptor_limit() -> Limit {
    match sys::limits(libc::RLIMIT_NOFILE) {
        Ok((soft, hard)) => Limit { soft, hard },
        // Treat an unknown limit as unlimited. A limit that is too low is then noticed only when the descriptors run
        // out.
        Err(_) => Limit { soft: u64::MAX, hard: u64::MAX },
    }
}

/// Inspects the host and the file system of `dir`. This creates and removes a temporary file in `dir`.
///
/// # Errors
/// If `dir` cannot be used.
pub fn probe(dir: &Path, options: &IoOptions) -> Result<Preflight, IoError> {
    let limit = |resource| match sys::limits(resource) {
        Ok((soft, hard)) => Limit { soft, hard },
        Err(_) => Limit { soft: 0, hard: 0 },
    };
    Ok(Preflight {
        kernel: sys::kernel_release(),
        io_uring: crate::backend::try_uring(options),
        locked_bytes: limit(libc::RLIMIT_MEMLOCK),
        descriptors: limit(libc::RLIMIT_NOFILE),
        file_system: probe_file_system(dir)?,
    })
}

fn probe_file_system(dir: &Path) -> Result<FileSystem, IoError> {
    let path = probe_path(dir, "probe");
    let to_error = |errno| file_error(errno, "probe", &path);
    let raw_path = c_path("probe", &path)?;
    let fd = sys::open(&raw_path, libc::O_RDWR | libc::O_CREAT | libc::O_EXCL).map_err(to_error)?;
    // Unlink the file at once, because the checks below need only its descriptor.
    let remove_result = std::fs::remove_file(&path);
    remove_result.map_err(|error| to_error(error.raw_os_error().unwrap_or(libc::EIO)))?;
    let direct = sys::set_direct(fd.as_raw_fd()).map_err(to_error)?;
    // SAFETY: an all-zero value is valid.
    let mut status: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: the path is an empty C string, `status` is valid for writing during the call.
    let statx_result = check(unsafe {
        libc::statx(fd.as_raw_fd(), c"".as_ptr(), libc::AT_EMPTY_PATH, libc::STATX_DIOALIGN, &mut status)
    });
    let reports_alignment = statx_result.is_ok()
        && status.stx_mask & libc::STATX_DIOALIGN != 0
        && status.stx_dio_offset_align > 0;
    Ok(FileSystem {
        name: crate::Storage::of(dir).mount.map_or("unknown".into(), |mount| mount.file_system),
        direct,
        alignment: reports_alignment.then_some((status.stx_dio_mem_align, status.stx_dio_offset_align)),
    })
}

/// Whether `name` is a temporary file that a killed process left behind in [`probe`] or [`measure_sync`]. Nothing
/// depends on such a file.
pub fn is_probe_leftover(name: &str) -> bool {
    name.starts_with(".tidelog-probe-") || name.starts_with(".tidelog-sync-")
}

fn probe_path(dir: &Path, purpose: &str) -> PathBuf {
    dir.join(format!(".tidelog-{purpose}-{}-{:016x}", std::process::id(), sys::Entropy::new().next()))
}

/// The latency of durable writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncLatency {
    /// One write with `RWF_DSYNC`.
    pub dsync: Latency,
    /// A write followed by `fdatasync`.
    pub fdatasync: Latency,
}

/// Latency percentiles of a series of writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Latency {
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The maximum.
    pub max: Duration,
}

impl SyncLatency {
    /// Returns the faster method. `Fdatasync` must be more than 10% faster to be chosen, because `Dsync` takes less CPU
    /// time.
    #[must_use]
    pub fn faster(&self) -> SyncMode {
        if self.fdatasync.p50 < self.dsync.p50.mul_f64(0.9) { SyncMode::Fdatasync } else { SyncMode::Dsync }
    }
}

/// Measures `count` durable writes of `bytes` bytes (rounded up to pages) with each method, alternating between them.
/// The temporary file in `dir` is first filled with zeros and fsynced, as a WAL segment is before its use, and removed
/// afterwards.
///
/// # Errors
/// If `dir` cannot be written to.
pub fn measure_sync(dir: &Path, bytes: usize, count: usize) -> Result<SyncLatency, IoError> {
    const FILE_BYTES: usize = 4 << 20;
    let bytes = bytes.clamp(1, FILE_BYTES).next_multiple_of(PAGE_BYTES);
    let path = probe_path(dir, "sync");
    let open_backend = |sync| {
        let options = IoOptions { sync, ..IoOptions::small() };
        BlockingIo::open(&options).map_err(|error| sys::misuse("measure", dir.display(), error.to_string()))
    };
    let mut dsync_io = open_backend(SyncMode::Dsync)?;
    let mut fdatasync_io = open_backend(SyncMode::Fdatasync)?;
    let result = (|| {
        let dsync_file = open_file(&mut dsync_io, &path, OpenMode::Create)?;
        let zeros = dsync_io.buffers().take_zeroed(FILE_BYTES).freeze();
        timed_write(&mut dsync_io, dsync_file, 0, &zeros)?;
        let data = zeros.slice(..bytes);
        let fdatasync_file = open_file(&mut fdatasync_io, &path, OpenMode::ReadWrite)?;
        let mut dsync_times = Vec::new();
        let mut fdatasync_times = Vec::new();
        let offset_count = FILE_BYTES / bytes;
        // The two methods write consecutive ranges in turn, and wrap around at the end of the file.
        for round in 0..count.max(1) {
            let offset = ((2 * round) % offset_count * bytes) as u64;
            dsync_times.push(timed_write(&mut dsync_io, dsync_file, offset, &data)?);
            let offset = ((2 * round + 1) % offset_count * bytes) as u64;
            fdatasync_times.push(timed_write(&mut fdatasync_io, fdatasync_file, offset, &data)?);
        }
        Ok(SyncLatency { dsync: percentiles(dsync_times), fdatasync: percentiles(fdatasync_times) })
    })();
    if result.is_ok() || path.exists() {
        Foreground::new(&mut dsync_io).run(Op::Remove { path })?;
    }
    result
}

fn open_file(io: &mut BlockingIo, path: &Path, mode: OpenMode) -> Result<crate::FileId, IoError> {
    match Foreground::new(io).run(Op::Open { path: path.to_path_buf(), mode })? {
        Output::Opened { file, .. } => Ok(file),
        _ => Err(sys::misuse("open", path.display(), "no file")),
    }
}

fn timed_write(
    io: &mut BlockingIo,
    file: crate::FileId,
    offset: u64,
    data: &bytes::Bytes,
) -> Result<Duration, IoError> {
    let start = sys::monotonic();
    Foreground::new(io).run(Op::WriteDurable { file, offset, data: vec![data.clone()] })?;
    Ok(io.clock().now.since(start))
}

fn percentiles(mut times: Vec<Duration>) -> Latency {
    times.sort_unstable();
    let percentile = |percent: usize| {
        let rank = (times.len() * percent).div_ceil(100).max(1);
        times.get(rank - 1).copied().unwrap_or_default()
    };
    Latency { p50: percentile(50), p99: percentile(99), max: percentile(100) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn latency(micros: u64) -> Latency {
        let time = Duration::from_micros(micros);
        Latency { p50: time, p99: time, max: time }
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let times: Vec<Duration> = (1..=200).rev().map(Duration::from_micros).collect();
        let result = percentiles(times);
        assert_eq!((result.p50.as_micros(), result.p99.as_micros(), result.max.as_micros()), (100, 198, 200));
        assert_eq!(percentiles(vec![Duration::from_micros(7)]), latency(7));
    }

    #[test]
    fn fdatasync_wins_only_if_clearly_faster() {
        let faster_method = |dsync_us, fdatasync_us| {
            SyncLatency { dsync: latency(dsync_us), fdatasync: latency(fdatasync_us) }.faster()
        };
        assert_eq!(faster_method(100, 95), SyncMode::Dsync);
        assert_eq!(faster_method(100, 80), SyncMode::Fdatasync);
        assert_eq!(faster_method(80, 100), SyncMode::Dsync);
    }
}
