//! Runs the conformance suite, which checks the contract of the `Io` trait, against both backends of this crate
//! (io_uring and blocking system calls). Each is tested with both ways of making a write durable: `RWF_DSYNC` and
//! `fdatasync`.

use crate::scratch_dir;
use tidelog_io::{BackEnd, IoOptions, SyncMode, open_back_end};
use tidelog_sim::conformance::{Setup, run_all};
use tidelog_types::filled;

/// Runs each test of the suite on a new backend of this kind, in a new directory.
fn run_conformance(kind: BackEnd, options: &IoOptions) {
    run_all(&mut || {
        let temp_dir = scratch_dir();
        Setup {
            io: open_back_end(kind, options).unwrap_or_else(|error| panic!("{error}")),
            dir: temp_dir.path().join("data"),
            listen: Some("127.0.0.1:0".parse().expect("the address is valid")),
            has_waker: true,
            // The directory is deleted when the test drops its guard.
            guard: Box::new(temp_dir),
        }
    });
}

// `filled!` builds a struct from the given fields, and uses defaults for the rest.
#[test]
fn uring_conforms_with_dsync() {
    run_conformance(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Dsync }));
}

#[test]
fn uring_conforms_with_fdatasync() {
    run_conformance(BackEnd::Uring, &filled!(IoOptions { sync: SyncMode::Fdatasync }));
}

#[test]
fn uring_conforms_with_short_queue() {
    let options = filled!(IoOptions { file_operations_max: 3, ..IoOptions::small() });
    run_conformance(BackEnd::Uring, &options);
}

/// Polled writes go through a second ring with `IORING_SETUP_IOPOLL`, and `spin` is how long the backend busy-waits
/// before it sleeps. On a device without poll queues, the kernel either completes polled writes by interrupt or
/// declines them. `bench/scripts/nvme-qemu.sh` runs this test on a device that has poll queues.
#[test]
fn uring_with_polled_writes_and_long_spins() {
    let spin = core::time::Duration::from_micros(200);
    let options = filled!(IoOptions { polled: true, spin, file_operations_max: 8, ..IoOptions::small() });
    let io = tidelog_io::UringIo::open(&options).expect("io_uring is available");
    assert!(io.capabilities().ring.is_some_and(|ring| ring.polled), "{:?}", io.capabilities());
    run_conformance(BackEnd::Uring, &options);
}

/// Kernels before Linux 6.1 lack `IORING_SETUP_DEFER_TASKRUN`, so the backend falls back to one of these modes.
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

#[test]
fn uring_conforms_with_offload() {
    for (sync, polled) in [(SyncMode::Fdatasync, false), (SyncMode::Dsync, true)] {
        run_conformance(BackEnd::Uring, &filled!(IoOptions { sync, polled, offload: true }));
    }
}

#[test]
fn uring_conforms_with_inline_writes() {
    run_conformance(BackEnd::Uring, &filled!(IoOptions { offload: true, inline_writes: true }));
}

#[test]
fn blocking_conforms_with_offload() {
    run_conformance(BackEnd::Blocking, &filled!(IoOptions { offload: true, ..IoOptions::small() }));
}
