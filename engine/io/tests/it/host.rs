//! How the backends interact with the operating system: direct I/O, registered memory, rejected system calls, full
//! disks and locks.

#![allow(unsafe_code)] // for raw system calls on descriptors

use crate::scratch;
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

fn back_ends(sync: SyncMode) -> [Box<dyn Io>; 2] {
    let options = filled!(IoOptions { sync, ..IoOptions::small() });
    [BackEnd::Uring, BackEnd::Blocking].map(|kind| open_back_end(kind, &options).expect("the backend opens"))
}

fn open(io: &mut dyn Io, path: &Path, mode: OpenMode) -> FileId {
    match Foreground::new(io).run(Op::Open { path: path.to_path_buf(), mode }) {
        Ok(Output::Opened { file, .. }) => file,
        other => panic!("open gave {other:?}"),
    }
}

fn page(io: &dyn Io) -> Bytes {
    io.buffers().take_zeroed(4096).freeze()
}

/// The flags of this process's descriptor of `path`.
fn descriptor_flags(path: &Path) -> i32 {
    for entry in std::fs::read_dir("/proc/self/fd").expect("descriptors") {
        let entry = entry.expect("a descriptor");
        if std::fs::read_link(entry.path()).is_ok_and(|target| target == path) {
            let info = PathBuf::from("/proc/self/fdinfo").join(entry.file_name());
            let info = std::fs::read_to_string(info).expect("its flags");
            let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).expect("a line of flags");
            return i32::from_str_radix(flags.trim(), 8).expect("an octal number");
        }
    }
    panic!("{} is not open", path.display());
}

#[test]
fn files_open_with_direct_noatime_and_cloexec() {
    let scratch = scratch();
    let dir = scratch.path().canonicalize().expect("a path");
    for (number, mut io) in back_ends(SyncMode::Auto).into_iter().enumerate() {
        let path = dir.join(format!("file{number}"));
        let file = open(io.as_mut(), &path, OpenMode::Create);
        let flags = descriptor_flags(&path);
        assert_ne!(flags & libc::O_DIRECT, 0, "back-end {number}");
        assert_ne!(flags & libc::O_NOATIME, 0, "back-end {number}");
        assert_ne!(flags & libc::O_CLOEXEC, 0, "back-end {number}");
        let done = Foreground::new(io.as_mut()).run(Op::CloseFile { file });
        assert!(matches!(done, Ok(Output::Done)));
    }
}

#[test]
fn capabilities_report_disabled_features() {
    let io = UringIo::open(&IoOptions::default()).expect("a ring");
    let capabilities = io.capabilities();
    let ring = capabilities.ring.expect("a ring's features");
    let disabled =
        |name: &str| capabilities.disabled_features.iter().any(|disabled| disabled.name.contains(name));
    assert_eq!(
        ring.registered_bytes == IoOptions::default().registered_bytes,
        !disabled("registered memory")
    );
    assert_eq!(ring.registered_files, !disabled("registered files"));
    assert_eq!(ring.zero_copy_sends, !disabled("zero-copy sends"));
    assert_eq!(ring.task_work == TaskWork::Deferred, !disabled("deferred work"));
    assert_eq!(capabilities.sync, SyncMode::Dsync);
    let unregistered = UringIo::open(&IoOptions::small()).expect("a ring");
    assert_eq!(unregistered.capabilities().ring.map(|ring| ring.registered_bytes), Some(0));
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
        [(libc::EPERM, "seccomp"), (libc::ENOSYS, "is not there"), (libc::ENOMEM, "ulimit -l")]
    {
        let message = std::thread::spawn(move || {
            forbid(IO_URING_SETUP, errno);
            let error = open_back_end(BackEnd::Uring, &IoOptions::small()).err();
            let blocking = open_back_end(BackEnd::Blocking, &IoOptions::small());
            assert!(blocking.is_ok(), "the blocking backend still opens");
            error.expect("io_uring is forbidden").to_string()
        })
        .join()
        .expect("no panic");
        assert!(message.contains(expected_text), "{message}");
        assert!(message.contains("backend = \"blocking\""), "{message}");
    }
}

#[test]
fn auto_falls_back_to_blocking_only_without_uring() {
    let plan = || IoPlan::new(None, IoOptions::small(), &Storage::default());
    assert_eq!((plan().back_end, BackEnd::best()), (BackEnd::Uring, BackEnd::Uring));
    assert_eq!(plan().disabled_features, []);
    for (call, errno, expected_text) in [
        (IO_URING_SETUP, libc::EPERM, "seccomp"),
        (IO_URING_SETUP, libc::ENOSYS, "lacks it"),
        (IO_URING_SETUP, libc::ENOMEM, "ulimit -l"),
        (libc::SYS_io_uring_enter, libc::EPERM, "seccomp"),
        // Before Linux 5.6, a ring cannot be probed for its opcodes.
        (libc::SYS_io_uring_register, libc::EINVAL, "asking io_uring"),
    ] {
        std::thread::spawn(move || {
            forbid(call, errno);
            let plan = plan();
            assert_eq!((plan.back_end, BackEnd::best()), (BackEnd::Blocking, BackEnd::Blocking));
            assert!(plan.disabled_features[0].reason.contains(expected_text), "{plan:?}");
            assert!(plan.open().is_ok());
        })
        .join()
        .expect("no panic");
    }
    std::thread::spawn(move || {
        let (auto, explicit) =
            (plan(), IoPlan::new(Some(BackEnd::Uring), IoOptions::small(), &Storage::default()));
        forbid(IO_URING_SETUP, libc::ENOMEM);
        assert!(auto.open().is_ok(), "locked memory may run out after the plan has probed io_uring");
        assert_eq!(explicit.open().err(), Some(BackEndError::Memory));
    })
    .join()
    .expect("no panic");
}

/// tmpfs cannot be polled, so the polled ring declines each write.
#[test]
fn unpollable_write_falls_back_to_main_ring() {
    let path = PathBuf::from(format!("/dev/shm/tidelog-polled-{}", std::process::id()));
    let mut io = UringIo::open(&filled!(IoOptions { polled: true, ..IoOptions::small() })).expect("it opens");
    let file = open(&mut io, &path, OpenMode::Create);
    let data = vec![page(&io), page(&io)];
    let written = Foreground::new(&mut io).run(Op::WriteDurable { file, offset: 4096, data });
    let bytes = std::fs::metadata(&path).expect("the file").len();
    std::fs::remove_file(&path).expect("the file");
    assert!(matches!(written, Ok(Output::Done)) && bytes == 3 * 4096, "{written:?}, {bytes} bytes");
}

/// Regression test: a brief shortage of kernel memory used to cause a panic. After a longer shortage, the write fails
/// as it would on a failed device, which in turn fails its shard.
#[test]
fn writes_fail_after_kernel_out_of_memory_timeout() {
    for errno in [libc::ENOMEM, libc::EAGAIN] {
        std::thread::spawn(move || {
            let scratch = scratch();
            let out_of_memory_timeout = core::time::Duration::from_millis(300);
            let mut io = UringIo::open(&filled!(IoOptions { out_of_memory_timeout, ..IoOptions::small() }))
                .expect("it opens");
            let file = open(&mut io, &scratch.path().join("file"), OpenMode::Create);
            forbid(libc::SYS_io_uring_enter, errno);
            let (tag, data) = (IoTag { class: IoClass::Wal, value: 7 }, vec![page(&io)]);
            io.submit(tag, Op::WriteDurable { file, offset: 0, data });
            let (start, mut completions) = (io.clock().now, Vec::new());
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
            // The failure is reported once.
            let soon = io.clock().now.after(core::time::Duration::from_millis(100));
            io.poll(Wait::Until(soon), &mut completions);
            assert_eq!(completions.len(), 1, "{completions:?}");
        })
        .join()
        .expect("no panic");
    }
}

#[test]
fn poll_honours_deadline_without_epoll_pwait2() {
    std::thread::spawn(|| {
        forbid(libc::SYS_epoll_pwait2, libc::ENOSYS);
        let mut io = BlockingIo::open(&IoOptions::small()).expect("it opens");
        let deadline = io.clock().now.after(core::time::Duration::from_micros(1500));
        let mut completions = Vec::new();
        io.poll(Wait::Until(deadline), &mut completions);
        assert!(io.clock().now >= deadline && completions.is_empty());
    })
    .join()
    .expect("no panic");
}

#[test]
fn full_device_reports_no_space_exactly_once() {
    // /dev/full does not support direct I/O, but still opens. It does not accept write flags either, hence fdatasync.
    for mut io in back_ends(SyncMode::Fdatasync) {
        let file = open(io.as_mut(), Path::new("/dev/full"), OpenMode::ReadWrite);
        let data = page(io.as_ref());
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
    let scratch = scratch();
    let options = filled!(IoOptions { files_max: 1, connections_max: 2, ..IoOptions::small() });
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        let mut io = open_back_end(kind, &options).expect("it opens");
        let first = open(io.as_mut(), &scratch.path().join(format!("{kind:?}")), OpenMode::Create);
        let mut foreground = Foreground::new(io.as_mut());
        let second = Op::Open { path: scratch.path().join(format!("{kind:?}")), mode: OpenMode::Read };
        assert_eq!(foreground.run(second).expect_err("one file").kind, IoErrorKind::Other);
        assert!(foreground.run(Op::CloseFile { file: first }).is_ok());
        let address: std::net::SocketAddr = "127.0.0.1:0".parse().expect("an address");
        let Ok(Output::Listening { listener, address }) =
            foreground.run(Op::Listen { address: address.into() })
        else {
            panic!("it listens")
        };
        // Both ends are in this backend, so one connection counts twice.
        let ends = foreground.run_all(vec![Op::Accept { listener }, Op::Connect { address: address.into() }]);
        let Ok(Output::Connected { conn, .. }) = &ends[0] else { panic!("accepted") };
        assert!(matches!(ends[1], Ok(Output::Connected { .. })));
        let error = foreground.run(Op::Connect { address: address.into() }).expect_err("two connections");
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
    let scratch = scratch();
    let lock = lock_directory(scratch.path()).expect("nobody holds it");
    let error = lock_directory(scratch.path()).expect_err("held");
    let holder = Some(std::process::id());
    assert_eq!(error, LockError::Held { directory: scratch.path().to_path_buf(), holder });
    assert!(error.to_string().contains("in use by this process"), "{error}");
    assert!(
        LockError::in_use_message(Some(u32::MAX)).starts_with("in use by another process (pid 4294967295)")
    );
    // An operator may remove the file as a leftover.
    std::fs::remove_file(lock.path()).unwrap();
    assert!(matches!(lock_directory(scratch.path()), Err(LockError::Held { .. })));
    drop(lock);
    let relocked = lock_directory(scratch.path()).expect("the lock was released");
    assert!(relocked.path().ends_with("LOCK"));
    let missing_dir_error = lock_directory(&scratch.path().join("nothing")).expect_err("no directory");
    assert!(matches!(missing_dir_error, LockError::Io(error) if error.kind == IoErrorKind::NotFound));
}

/// A forked child shares the open file. This test simulates that with a duplicated descriptor.
#[test]
fn lock_is_released_despite_duplicated_descriptor() {
    let scratch = scratch();
    let lock = lock_directory(scratch.path()).expect("nobody holds it");
    let fds = std::fs::read_dir("/proc/self/fd").expect("proc").flatten();
    let is_lock = |path: &std::path::Path| std::fs::read_link(path).is_ok_and(|to| to == lock.path());
    let fd = fds.map(|entry| entry.path()).find(|path| is_lock(path)).expect("the lock's descriptor");
    let fd: i32 = fd.file_name().and_then(|n| n.to_str()).and_then(|n| n.parse().ok()).expect("a number");
    // SAFETY: no memory is passed.
    let duplicate = unsafe { libc::dup(fd) };
    assert!(duplicate >= 0);
    lock_directory(scratch.path()).expect_err("held");
    drop(lock);
    let relocked = lock_directory(scratch.path()).expect("the lock was released");
    // SAFETY: this test owns the descriptor.
    assert_eq!(unsafe { libc::close(duplicate) }, 0);
    lock_directory(scratch.path()).expect_err("closing the old duplicate must not release the new lock");
    drop(relocked);
}

#[test]
fn preflight_probes_and_measures_host() {
    let scratch = scratch();
    let preflight = probe(scratch.path(), &IoOptions::small()).expect("a usable directory");
    assert!(preflight.io_uring.is_ok(), "{preflight:?}");
    assert!(!preflight.kernel.is_empty() && !preflight.file_system.name.is_empty());
    assert!(preflight.descriptors.soft <= preflight.descriptors.hard);
    let latency = measure_sync(scratch.path(), 4096, 8).expect("a usable directory");
    for method in [latency.dsync, latency.fdatasync] {
        assert!(!method.p50.is_zero() && method.p50 <= method.p99 && method.p99 <= method.max, "{latency:?}");
    }
    let leftovers = std::fs::read_dir(scratch.path()).expect("a directory").count();
    assert_eq!(leftovers, 0, "nothing is left behind");
    let missing_dir = scratch.path().join("nothing");
    assert_eq!(
        probe(&missing_dir, &IoOptions::small()).expect_err("no directory").kind,
        IoErrorKind::NotFound
    );
    assert_eq!(measure_sync(&missing_dir, 4096, 8).expect_err("no directory").kind, IoErrorKind::NotFound);
}

#[test]
fn no_wakeup_is_lost() {
    const ROUNDS: u64 = 5_000;
    for mut io in back_ends(SyncMode::Auto) {
        let waker = io.waker();
        let requested = Arc::new(AtomicU64::new(0));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let waking_thread = {
            let (requested, acknowledged) = (Arc::clone(&requested), Arc::clone(&acknowledged));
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
        let mut seen = 0;
        while seen < ROUNDS {
            // A lost wake-up would block here forever, because the other thread waits for the acknowledgement.
            assert_eq!(io.poll(Wait::Forever, &mut Vec::new()), 0);
            seen = requested.load(Ordering::Acquire);
            acknowledged.store(seen, Ordering::Release);
        }
        waking_thread.join().expect("no panic");
    }
}
