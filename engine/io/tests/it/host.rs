//! How the I/O backends interact with the operating system: direct I/O, rejected system calls, full disks and locks.
//!
//! `Foreground` runs operations synchronously on a backend. `forbid` installs a seccomp filter that makes a system call
//! fail with a given errno. The filter cannot be removed, so the tests that use it spawn a thread for it.

#![allow(unsafe_code)] // for raw system calls on descriptors

use crate::scratch_dir;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidelog_io::testing::{IO_URING_SETUP, forbid};
use tidelog_io::{
    BackEnd, BackEndError, BlockingIo, FileId, Foreground, Io, IoClass, IoErrorKind, IoOptions, IoPlan,
    IoTag, LockError, Op, OpenMode, Output, Storage, SyncMode, TaskWork, UringIo, Wait, lock_directory,
    measure_sync, open_back_end, probe,
};
use tidelog_types::filled;

/// Opens the io_uring backend and the blocking backend.
fn back_ends(sync: SyncMode) -> [Box<dyn Io>; 2] {
    let options = filled!(IoOptions { sync, ..IoOptions::small() });
    [BackEnd::Uring, BackEnd::Blocking].map(|kind| open_back_end(kind, &options).expect("the backend opens"))
}

fn open(io: &mut dyn Io, path: &Path, mode: OpenMode) -> FileId {
    match Foreground::new(io).run(Op::Open { path: path.to_path_buf(), mode }) {
        Ok(Output::Opened { file, .. }) => file,
        other => panic!("the open failed or returned no file: {other:?}"),
    }
}

fn zeroed_page(io: &dyn Io) -> Bytes {
    io.buffers().take_zeroed(4096).freeze()
}

/// The flags of this process's descriptor of `path`.
fn descriptor_flags(path: &Path) -> i32 {
    for entry in std::fs::read_dir("/proc/self/fd").expect("/proc/self/fd can be listed") {
        let entry = entry.expect("the directory entry is readable");
        if std::fs::read_link(entry.path()).is_ok_and(|target| target == path) {
            let info = PathBuf::from("/proc/self/fdinfo").join(entry.file_name());
            let info = std::fs::read_to_string(info).expect("the fdinfo file is readable");
            let flags = info
                .lines()
                .find_map(|line| line.strip_prefix("flags:"))
                .expect("fdinfo has a line with the flags");
            return i32::from_str_radix(flags.trim(), 8).expect("the flags are an octal number");
        }
    }
    panic!("{} is not open", path.display());
}

#[test]
fn files_open_with_direct_noatime_and_cloexec() {
    let scratch = scratch_dir();
    let dir = scratch.path().canonicalize().expect("the directory exists");
    for (backend_index, mut io) in back_ends(SyncMode::Auto).into_iter().enumerate() {
        let path = dir.join(format!("file{backend_index}"));
        let file = open(io.as_mut(), &path, OpenMode::Create);
        let flags = descriptor_flags(&path);
        assert_ne!(flags & libc::O_DIRECT, 0, "backend {backend_index}");
        assert_ne!(flags & libc::O_NOATIME, 0, "backend {backend_index}");
        assert_ne!(flags & libc::O_CLOEXEC, 0, "backend {backend_index}");
        let close_result = Foreground::new(io.as_mut()).run(Op::CloseFile { file });
        assert!(matches!(close_result, Ok(Output::Done)));
    }
}

#[test]
fn capabilities_report_disabled_features() {
    let io = UringIo::open(&IoOptions::default()).expect("io_uring is available");
    let capabilities = io.capabilities();
    let ring = capabilities.ring.expect("an io_uring backend reports its ring's features");
    let is_disabled =
        |name: &str| capabilities.disabled_features.iter().any(|feature| feature.name.contains(name));
    // Which features exist depends on this kernel, but each must be either active or reported as disabled.
    assert_eq!(ring.zero_copy_sends, !is_disabled("zero-copy sends"));
    assert_eq!(ring.task_work == TaskWork::Deferred, !is_disabled("deferred task work"));
    assert_eq!(capabilities.sync, SyncMode::Dsync);
}

#[test]
fn oversized_ring_is_rejected() {
    let options = filled!(IoOptions { connections_max: u16::MAX });
    let error = UringIo::open(&options).err();
    assert!(matches!(error, Some(BackEndError::Options { .. })), "{error:?}");
}

#[test]
fn forbidden_uring_error_gives_cause_and_fix() {
    for (errno, expected_text) in
        [(libc::EPERM, "seccomp"), (libc::ENOSYS, "is not available"), (libc::ENOMEM, "ulimit -l")]
    {
        let message = std::thread::spawn(move || {
            forbid(IO_URING_SETUP, errno);
            let error = open_back_end(BackEnd::Uring, &IoOptions::small()).err();
            let blocking = open_back_end(BackEnd::Blocking, &IoOptions::small());
            assert!(blocking.is_ok(), "the blocking backend still opens");
            error.expect("io_uring is forbidden").to_string()
        })
        .join()
        .expect("the spawned thread does not panic");
        assert!(message.contains(expected_text), "{message}");
        assert!(message.contains("backend = \"blocking\""), "{message}");
    }
}

#[test]
fn auto_falls_back_to_blocking_only_without_uring() {
    // A plan without an explicit backend (`None`) probes io_uring, and chooses the backend accordingly.
    let plan = || IoPlan::new(None, IoOptions::small(), &Storage::default());
    assert_eq!((plan().back_end, BackEnd::best()), (BackEnd::Uring, BackEnd::Uring));
    assert_eq!(plan().disabled_features, []);
    for (call, errno, expected_text) in [
        (IO_URING_SETUP, libc::EPERM, "seccomp"),
        (IO_URING_SETUP, libc::ENOSYS, "does not support it"),
        (IO_URING_SETUP, libc::ENOMEM, "ulimit -l"),
        (libc::SYS_io_uring_enter, libc::EPERM, "seccomp"),
        // Before Linux 5.6, a ring cannot be probed for its opcodes.
        (libc::SYS_io_uring_register, libc::EINVAL, "probing the supported io_uring"),
    ] {
        std::thread::spawn(move || {
            forbid(call, errno);
            let plan = plan();
            assert_eq!((plan.back_end, BackEnd::best()), (BackEnd::Blocking, BackEnd::Blocking));
            assert!(plan.disabled_features[0].reason.contains(expected_text), "{plan:?}");
            assert!(plan.open().is_ok());
        })
        .join()
        .expect("the spawned thread does not panic");
    }
    std::thread::spawn(move || {
        let auto_plan = plan();
        let explicit_plan = IoPlan::new(Some(BackEnd::Uring), IoOptions::small(), &Storage::default());
        forbid(IO_URING_SETUP, libc::ENOMEM);
        assert!(
            auto_plan.open().is_ok(),
            "an automatic plan must fall back even if io_uring fails only after the probe"
        );
        assert_eq!(explicit_plan.open().err(), Some(BackEndError::Memory));
    })
    .join()
    .expect("the spawned thread does not panic");
}

/// With `polled`, durable writes go to a second ring with `IORING_SETUP_IOPOLL`. tmpfs cannot be polled, so that ring
/// declines each write, and the backend must repeat it on the main ring.
#[test]
fn unpollable_write_falls_back_to_main_ring() {
    let path = PathBuf::from(format!("/dev/shm/tidelog-polled-{}", std::process::id()));
    let mut io =
        UringIo::open(&filled!(IoOptions { polled: true, ..IoOptions::small() })).expect("the backend opens");
    let file = open(&mut io, &path, OpenMode::Create);
    let data = vec![zeroed_page(&io), zeroed_page(&io)];
    let write_result = Foreground::new(&mut io).run(Op::WriteDurable { file, offset: 4096, data });
    let file_bytes = std::fs::metadata(&path).expect("the file exists").len();
    std::fs::remove_file(&path).expect("the file can be removed");
    assert!(
        matches!(write_result, Ok(Output::Done)) && file_bytes == 3 * 4096,
        "{write_result:?}, {file_bytes} bytes"
    );
}

/// Regression test: a brief shortage of kernel memory used to cause a panic. After a longer shortage, the write fails
/// as it would on a failed device. In a node, that in turn stops the shard.
#[test]
fn writes_fail_after_kernel_out_of_memory_timeout() {
    for errno in [libc::ENOMEM, libc::EAGAIN] {
        std::thread::spawn(move || {
            let scratch = scratch_dir();
            let out_of_memory_timeout = core::time::Duration::from_millis(300);
            let mut io = UringIo::open(&filled!(IoOptions { out_of_memory_timeout, ..IoOptions::small() }))
                .expect("the backend opens");
            let file = open(&mut io, &scratch.path().join("file"), OpenMode::Create);
            forbid(libc::SYS_io_uring_enter, errno);
            let tag = IoTag { class: IoClass::Wal, value: 7 };
            let data = vec![zeroed_page(&io)];
            io.submit(tag, Op::WriteDurable { file, offset: 0, data });
            let start = io.clock().now;
            let mut completions = Vec::new();
            let mut polls = 0;
            while completions.is_empty() {
                io.poll(Wait::Forever, &mut completions);
                polls += 1;
            }
            assert!(io.clock().now.since(start) >= out_of_memory_timeout, "after {polls} polls");
            assert_eq!((completions.len(), completions[0].tag), (1, tag));
            let error = completions[0].result.as_ref().expect_err("the write never reached the kernel");
            assert_eq!(error.kind, IoErrorKind::Device, "{error}");
            assert!(error.to_string().contains("memory"), "{error}");
            // The failure is reported once: a further poll adds no completion.
            let soon = io.clock().now.after(core::time::Duration::from_millis(100));
            io.poll(Wait::Until(soon), &mut completions);
            assert_eq!(completions.len(), 1, "{completions:?}");
        })
        .join()
        .expect("the spawned thread does not panic");
    }
}

#[test]
fn poll_honours_deadline_without_epoll_pwait2() {
    std::thread::spawn(|| {
        forbid(libc::SYS_epoll_pwait2, libc::ENOSYS);
        let mut io = BlockingIo::open(&IoOptions::small()).expect("the backend opens");
        let deadline = io.clock().now.after(core::time::Duration::from_micros(1500));
        let mut completions = Vec::new();
        io.poll(Wait::Until(deadline), &mut completions);
        assert!(io.clock().now >= deadline && completions.is_empty());
    })
    .join()
    .expect("the spawned thread does not panic");
}

#[test]
fn full_device_reports_no_space_exactly_once() {
    // /dev/full does not support direct I/O, but still opens. It rejects `RWF_DSYNC`, so the test uses `fdatasync`.
    for mut io in back_ends(SyncMode::Fdatasync) {
        let file = open(io.as_mut(), Path::new("/dev/full"), OpenMode::ReadWrite);
        let data = zeroed_page(io.as_ref());
        let ops = vec![
            Op::WriteDurable { file, offset: 0, data: vec![data.clone()] },
            Op::WriteDurable { file, offset: 0, data: vec![data.clone(), data.clone()] },
            Op::Write { file, offset: 0, data: vec![data] },
        ];
        let mut foreground = Foreground::new(io.as_mut());
        for result in foreground.run_all(ops) {
            let error = result.expect_err("the device is full");
            assert_eq!(error.kind, IoErrorKind::NoSpace, "{error}");
            assert_eq!(error.subject, "/dev/full");
        }
        assert!(foreground.finish().is_empty(), "no completion is delivered twice");
    }
}

#[test]
fn exceeding_file_or_connection_limit_fails() {
    let scratch = scratch_dir();
    let options = filled!(IoOptions { files_max: 1, connections_max: 2, ..IoOptions::small() });
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        let mut io = open_back_end(kind, &options).expect("the backend opens");
        let first_file = open(io.as_mut(), &scratch.path().join(format!("{kind:?}")), OpenMode::Create);
        let mut foreground = Foreground::new(io.as_mut());
        let second_open = Op::Open { path: scratch.path().join(format!("{kind:?}")), mode: OpenMode::Read };
        assert_eq!(
            foreground.run(second_open).expect_err("`files_max` allows only one open file").kind,
            IoErrorKind::Other
        );
        assert!(foreground.run(Op::CloseFile { file: first_file }).is_ok());
        let address: std::net::SocketAddr = "127.0.0.1:0".parse().expect("the address is valid");
        let Ok(Output::Listening { listener, address }) =
            foreground.run(Op::Listen { address: address.into() })
        else {
            panic!("the listen failed")
        };
        // Both ends are in this backend, so one connection counts twice.
        let ends = foreground.run_all(vec![Op::Accept { listener }, Op::Connect { address: address.into() }]);
        let Ok(Output::Connected { conn, .. }) = &ends[0] else { panic!("the accept failed") };
        assert!(matches!(ends[1], Ok(Output::Connected { .. })));
        let error = foreground
            .run(Op::Connect { address: address.into() })
            .expect_err("`connections_max` allows only two ends");
        assert_eq!(error.kind, IoErrorKind::Other);
        // Closing a connection makes room for another.
        assert!(foreground.run(Op::Close { conn: *conn }).is_ok());
        assert!(matches!(
            foreground.run(Op::Connect { address: address.into() }),
            Ok(Output::Connected { .. })
        ));
    }
}

#[test]
fn directory_lock_is_exclusive() {
    let scratch = scratch_dir();
    let lock = lock_directory(scratch.path()).expect("the directory is not locked yet");
    let error = lock_directory(scratch.path()).expect_err("the directory is already locked");
    let holder = Some(std::process::id());
    assert_eq!(error, LockError::Held { directory: scratch.path().to_path_buf(), holder });
    assert!(error.to_string().contains("in use by this process"), "{error}");
    assert!(
        LockError::in_use_message(Some(u32::MAX)).starts_with("in use by another process (pid 4294967295)")
    );
    // An operator may mistake the lock file for a leftover and remove it. The directory must stay locked.
    std::fs::remove_file(lock.path()).unwrap();
    assert!(matches!(lock_directory(scratch.path()), Err(LockError::Held { .. })));
    drop(lock);
    let relocked = lock_directory(scratch.path()).expect("the lock was released");
    assert!(relocked.path().ends_with("LOCK"));
    let missing_dir_error =
        lock_directory(&scratch.path().join("nothing")).expect_err("the directory does not exist");
    assert!(matches!(missing_dir_error, LockError::Io(error) if error.kind == IoErrorKind::NotFound));
}

/// A forked child inherits the lock's descriptor, which must not keep the directory locked once the owner has dropped
/// the lock. This test simulates the child with a duplicated descriptor.
#[test]
fn lock_is_released_despite_duplicated_descriptor() {
    let scratch = scratch_dir();
    let lock = lock_directory(scratch.path()).expect("the directory is not locked yet");
    let fds = std::fs::read_dir("/proc/self/fd").expect("/proc/self/fd can be listed").flatten();
    let is_lock = |path: &std::path::Path| std::fs::read_link(path).is_ok_and(|target| target == lock.path());
    let fd_path = fds
        .map(|entry| entry.path())
        .find(|path| is_lock(path))
        .expect("a descriptor refers to the lock file");
    let fd: i32 = fd_path
        .file_name()
        .and_then(|n| n.to_str())
        .and_then(|n| n.parse().ok())
        .expect("the name is the descriptor's number");
    // SAFETY: no memory is passed.
    let duplicate = unsafe { libc::dup(fd) };
    assert!(duplicate >= 0);
    lock_directory(scratch.path()).expect_err("the directory is already locked");
    drop(lock);
    let relocked = lock_directory(scratch.path()).expect("the lock was released");
    // SAFETY: this test owns the descriptor.
    assert_eq!(unsafe { libc::close(duplicate) }, 0);
    lock_directory(scratch.path()).expect_err("closing the old duplicate must not release the new lock");
    drop(relocked);
}

/// The preflight check inspects the kernel, the file system and the limits, and measures the latency of durable writes.
#[test]
fn preflight_probes_and_measures_host() {
    let scratch = scratch_dir();
    let preflight = probe(scratch.path(), &IoOptions::small()).expect("the directory is usable");
    assert!(preflight.io_uring.is_ok(), "{preflight:?}");
    assert!(!preflight.kernel.is_empty() && !preflight.file_system.name.is_empty());
    assert!(preflight.descriptors.soft <= preflight.descriptors.hard);
    let write_bytes = 4096;
    let write_count = 8;
    let latency = measure_sync(scratch.path(), write_bytes, write_count).expect("the directory is usable");
    for method in [latency.dsync, latency.fdatasync] {
        assert!(!method.p50.is_zero() && method.p50 <= method.p99 && method.p99 <= method.max, "{latency:?}");
    }
    let leftovers = std::fs::read_dir(scratch.path()).expect("the directory can be listed").count();
    assert_eq!(leftovers, 0, "the checks must remove their temporary files");
    let missing_dir = scratch.path().join("nothing");
    assert_eq!(
        probe(&missing_dir, &IoOptions::small()).expect_err("the directory does not exist").kind,
        IoErrorKind::NotFound
    );
    assert_eq!(
        measure_sync(&missing_dir, write_bytes, write_count).expect_err("the directory does not exist").kind,
        IoErrorKind::NotFound
    );
}

#[test]
fn no_wakeup_is_lost() {
    const ROUNDS: u64 = 5_000;
    for mut io in back_ends(SyncMode::Auto) {
        let waker = io.waker();
        let requested = Arc::new(AtomicU64::new(0));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let waking_thread = {
            let requested = Arc::clone(&requested);
            let acknowledged = Arc::clone(&acknowledged);
            std::thread::spawn(move || {
                for round in 1..=ROUNDS {
                    requested.store(round, Ordering::Release);
                    waker.wake();
                    while acknowledged.load(Ordering::Acquire) < round {
                        std::thread::yield_now();
                    }
                }
            })
        };
        let mut last_seen_round = 0;
        while last_seen_round < ROUNDS {
            // A lost wake-up would block here forever, because the other thread waits for the acknowledgement.
            assert_eq!(io.poll(Wait::Forever, &mut Vec::new()), 0);
            last_seen_round = requested.load(Ordering::Acquire);
            acknowledged.store(last_seen_round, Ordering::Release);
        }
        waking_thread.join().expect("the spawned thread does not panic");
    }
}
