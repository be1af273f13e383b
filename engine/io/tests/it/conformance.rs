//! Runs the conformance suite against every backend of this crate, with each sync method.

use crate::scratch;
use tidelog_io::{BackEnd, IoOptions, SyncMode, open_back_end};
use tidelog_sim::conformance::{Setup, run_all};
use tidelog_types::filled;

fn run_conformance(kind: BackEnd, options: &IoOptions) {
    run_all(&mut || {
        let temp_dir = scratch();
        Setup {
            io: open_back_end(kind, options).unwrap_or_else(|error| panic!("{error}")),
            dir: temp_dir.path().join("data"),
            listen: Some("127.0.0.1:0".parse().expect("an address")),
            has_waker: true,
            guard: Box::new(temp_dir),
        }
    });
}

#[test]
fn uring_conforms_with_dsync() {
    run_conformance(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Dsync }));
}

#[test]
fn uring_conforms_with_fdatasync() {
    run_conformance(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Fdatasync }));
}

#[test]
fn uring_conforms_with_short_queue_and_no_registered_memory() {
    let options = filled!(IoOptions { file_operations_max: 3, ..IoOptions::small() });
    run_conformance(BackEnd::Uring, &options);
}

/// Without poll queues, the kernel either completes these writes by interrupt or declines them.
/// `bench/scripts/nvme-qemu.sh` runs this test on a device that has poll queues.
#[test]
fn uring_with_polled_writes_and_long_spins() {
    let spin = core::time::Duration::from_micros(200);
    let options = filled!(IoOptions { polled: true, spin, file_operations_max: 8, ..IoOptions::small() });
    let io = tidelog_io::UringIo::open(&options).expect("a ring");
    assert!(io.capabilities().ring.is_some_and(|ring| ring.polled), "{:?}", io.capabilities());
    run_conformance(BackEnd::Uring, &options);
}

#[test]
fn uring_conforms_with_older_task_work_modes() {
    use tidelog_io::TaskWork;
    for task_work in [TaskWork::Cooperative, TaskWork::Interrupting] {
        run_conformance(BackEnd::Uring, &filled!(IoOptions { task_work, ..IoOptions::small() }));
    }
}

#[test]
fn blocking_conforms_with_dsync() {
    run_conformance(BackEnd::Blocking, &filled!(IoOptions { sync: SyncMode::Dsync }));
}

#[test]
fn blocking_conforms_with_fdatasync() {
    run_conformance(
        BackEnd::Blocking,
        &filled!(IoOptions { sync: SyncMode::Fdatasync, ..IoOptions::small() }),
    );
}
