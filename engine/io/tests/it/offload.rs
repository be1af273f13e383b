//! With `IoOptions::offload`, the thread that owns a backend never enters the file system, so a hung disk cannot block
//! it.

use crate::scratch_dir;
use rusty_fork::rusty_fork_test;
use std::path::Path;
use tidelog_io::testing::forbid;
use tidelog_io::{
    BackEnd, Foreground, Io, IoOptions, Op, OpenMode, Output, SyncMode, open_back_end, simulated_hang,
};
use tidelog_types::filled;

/// The system calls behind the file operations. `close` is missing, because sockets and the ring need it too.
const FILE_SYSTEM_CALLS: &[libc::c_long] = &[
    libc::SYS_openat,
    libc::SYS_fstat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_statfs,
    libc::SYS_pread64,
    libc::SYS_pwritev2,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_fallocate,
    libc::SYS_getdents64,
    libc::SYS_mkdirat,
    libc::SYS_renameat,
    libc::SYS_unlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rmdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
];

fn open_offloading(kind: BackEnd, sync: SyncMode) -> Box<dyn Io> {
    open_back_end(kind, &filled!(IoOptions { sync, offload: true, ..IoOptions::small() }))
        .expect("the backend opens")
}

/// The blocks that this thread has read from a disk and written to one. The kernel charges them to the thread that
/// passes them to the device, so they reveal an operation that io_uring has started inside `io_uring_enter`.
#[allow(unsafe_code)]
fn blocks_of_this_thread() -> (libc::c_long, libc::c_long) {
    // SAFETY: an all-zero rusage is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid for writing during the call.
    assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_THREAD, &mut usage) }, 0);
    (usage.ru_inblock, usage.ru_oublock)
}

/// Runs every kind of file operation, one at a time, so that a single file thread suffices.
fn run_every_file_operation(io: &mut dyn Io, dir: &Path) {
    let pool = io.buffers();
    let mut foreground = Foreground::new(io);
    let mut run = |op| foreground.run(op).expect("the operation succeeds");
    let path = dir.join("file");
    let new_path = dir.join("renamed");
    run(Op::CreateDir { path: dir.into() });
    let Output::Opened { file, .. } = run(Op::Open { path: path.clone(), mode: OpenMode::Create }) else {
        panic!("the open returned no file")
    };
    let data = vec![pool.take_zeroed(4096).freeze()];
    run(Op::Allocate { file, bytes: 4096, zeroed: false });
    run(Op::Write { file, offset: 0, data: data.clone() });
    run(Op::Sync { file });
    // Overwriting is the case that io_uring would start inline.
    run(Op::WriteDurable { file, offset: 0, data });
    let short_read = run(Op::Read { file, offset: 0, buffer: pool.take(8192) });
    assert!(matches!(short_read, Output::Read { bytes: 4096, .. }), "{short_read:?}");
    run(Op::Identify { file });
    run(Op::Rename { from: path, to: new_path.clone() });
    run(Op::SyncDir { path: dir.into() });
    run(Op::List { path: dir.into() });
    run(Op::Space { path: dir.into() });
    run(Op::Remove { path: new_path });
    run(Op::CloseFile { file });
    run(Op::Remove { path: dir.into() });
}

#[test]
fn owning_thread_never_enters_file_system() {
    let scratch = scratch_dir();
    let dir = scratch.path().join("data");
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        for sync in [SyncMode::Dsync, SyncMode::Fdatasync] {
            let check = || {
                let mut io = open_offloading(kind, sync);
                // The first run starts the file thread, which would otherwise inherit the filters. It also loads the
                // pages of this program, which count as reads.
                run_every_file_operation(&mut *io, &dir);
                FILE_SYSTEM_CALLS.iter().for_each(|call| forbid(*call, libc::EDEADLK));
                let blocks_before = blocks_of_this_thread();
                run_every_file_operation(&mut *io, &dir);
                assert_eq!(blocks_of_this_thread(), blocks_before, "{kind:?} with {sync:?}");
            };
            std::thread::scope(|scope| drop(scope.spawn(check)));
        }
    }
}

rusty_fork_test! {
    /// The simulated hang affects the whole process, so this test runs in its own.
    #[test]
    fn sockets_and_name_lookups_work_while_file_operations_hang() {
        [BackEnd::Uring, BackEnd::Blocking].into_iter().for_each(check_network_during_hang);
    }
}

fn check_network_during_hang(kind: BackEnd) {
    let scratch = scratch_dir();
    let mut io = open_offloading(kind, SyncMode::Dsync);
    let page = io.buffers().take_zeroed(4096).freeze();
    let mut foreground = Foreground::new(&mut *io);
    let opened = foreground.run(Op::Open { path: scratch.path().join("file"), mode: OpenMode::Create });
    let Ok(Output::Opened { file, .. }) = opened else { panic!("{opened:?}") };
    simulated_hang::set(true);
    // These are more writes than there are file threads.
    let write = |i: u64| Op::WriteDurable { file, offset: i * 4096, data: vec![page.clone()] };
    let mut handles = Vec::from_iter((0..20).map(|i| foreground.begin(write(i))));
    handles.push(foreground.begin(Op::CloseFile { file }));

    let listening = foreground.run(Op::Listen { address: "localhost:0".parse().expect("a valid address") });
    let Ok(Output::Listening { listener, address }) = listening else { panic!("{listening:?}") };
    foreground.run(Op::Connect { address: address.into() }).expect("the connect succeeds");
    foreground.run(Op::Accept { listener }).expect("the accept succeeds");
    assert!(!handles.iter().any(|handle| foreground.has_succeeded(handle)), "{kind:?}");

    simulated_hang::set(false);
    for handle in handles {
        foreground.wait_for(handle).expect("the operation continues after the hang");
    }
}
