//! Every back-end of this crate passes the conformance suite with each sync method.

use crate::scratch;
use tidelog_io::{BackEnd, IoOptions, SyncMode, open_back_end};
use tidelog_sim::conformance::{Setup, run_all};
use tidelog_types::filled;

fn check(kind: BackEnd, options: &IoOptions) {
    run_all(&mut || {
        let keep = scratch();
        Setup {
            io: open_back_end(kind, options).unwrap_or_else(|error| panic!("{error}")),
            dir: keep.path().join("data"),
            listen: Some("127.0.0.1:0".parse().expect("an address")),
            wakes: true,
            keep: Box::new(keep),
        }
    });
}

#[test]
fn uring_with_dsync() {
    check(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Dsync }));
}

#[test]
fn uring_with_fdatasync() {
    check(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Fdatasync }));
}

#[test]
fn uring_without_registered_memory_and_with_a_short_queue() {
    let options = filled!(IoOptions { file_operations_max: 3, ..IoOptions::small() });
    check(BackEnd::Uring, &options);
}

/// Without poll queues the kernel either ends these writes by interrupts or declines them. `bench/scripts/nvme-qemu.sh`
/// runs this test on a device that has such queues.
#[test]
fn uring_with_polled_writes_and_long_spins() {
    let spin = core::time::Duration::from_micros(200);
    let options = filled!(IoOptions { polled: true, spin, file_operations_max: 8, ..IoOptions::small() });
    let io = tidelog_io::UringIo::open(&options).expect("a ring");
    assert!(io.capabilities().ring.is_some_and(|ring| ring.polled), "{:?}", io.capabilities());
    check(BackEnd::Uring, &options);
}

#[test]
fn uring_as_on_older_kernels() {
    use tidelog_io::TaskWork;
    for task_work in [TaskWork::Cooperative, TaskWork::Interrupting] {
        check(BackEnd::Uring, &filled!(IoOptions { task_work, ..IoOptions::small() }));
    }
}

#[test]
fn blocking_with_dsync() {
    check(BackEnd::Blocking, &filled!(IoOptions { sync: SyncMode::Dsync }));
}

#[test]
fn blocking_with_fdatasync() {
    check(BackEnd::Blocking, &filled!(IoOptions { sync: SyncMode::Fdatasync, ..IoOptions::small() }));
}
