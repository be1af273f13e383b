//! A backend that is dropped with operations in flight must not leak descriptors. The test counts descriptors, so it
//! runs in its own process.

use crate::scratch_dir;
use rusty_fork::rusty_fork_test;
use std::path::Path;
use tidelog_io::{
    BackEnd, Completion, Io, IoClass, IoOptions, IoTag, Op, OpenMode, Output, Wait, open_back_end,
};

fn open_descriptor_count() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("/proc/self/fd can be listed").count()
}

/// Submits `op`, and returns the output of the next completion.
fn run(io: &mut dyn Io, op: Op) -> Output {
    let mut completions: Vec<Completion> = Vec::new();
    io.submit(IoTag { class: IoClass::Other, value: 1 }, op);
    while completions.is_empty() {
        io.poll(Wait::Forever, &mut completions);
    }
    completions.remove(0).result.expect("the operation succeeds")
}

/// Opens a file and a connection, starts many operations, and drops the backend. With `poll_before_drop`, one poll
/// first passes the queued operations to the kernel.
fn drop_with_pending_ops(kind: BackEnd, dir: &Path, poll_before_drop: bool) {
    let mut io = open_back_end(kind, &IoOptions::default()).expect("the backend opens");
    let io = io.as_mut();
    let pool = io.buffers();
    let path = dir.join("file");
    let Output::Opened { file, .. } = run(io, Op::Open { path: path.clone(), mode: OpenMode::Create }) else {
        panic!("the open returned no file")
    };
    let address: std::net::SocketAddr = "127.0.0.1:0".parse().expect("the address is valid");
    let Output::Listening { listener, address } = run(io, Op::Listen { address: address.into() }) else {
        panic!("the listen returned no listener")
    };
    // Tags identify operations in their completions. This test ignores them, so their values are arbitrary.
    let tag = |value| IoTag { class: IoClass::Other, value };
    io.submit(tag(2), Op::Connect { address: address.into() });
    let Output::Connected { conn, .. } = run(io, Op::Accept { listener }) else {
        panic!("the accept returned no connection")
    };
    // Operations that never complete by themselves, because the peer neither connects again, nor sends, nor reads.
    io.submit(tag(3), Op::Accept { listener });
    io.submit(
        tag(4),
        Op::Recv {
            conn,
            buffer: tidelog_io::RecvBuffer {
                // The receive also holds a buffer of the pool, of which 0 bytes are filled.
                aligned: Some((pool.take(4096), 0)),
                ..tidelog_io::RecvBuffer::new(1)
            },
        },
    );
    let large_payload = pool.take_zeroed(8 << 20).freeze();
    io.submit(tag(5), Op::Send { conn, data: vec![large_payload.clone(), large_payload.clone()].into() });
    // Slow operations, more than may be in flight at once.
    for i in 0..400u64 {
        let data = vec![pool.take_zeroed(4096).freeze()];
        let offset = i * 4096;
        let write = match i % 20 {
            0 => Op::WriteDurable { file, offset, data },
            _ => Op::Write { file, offset, data },
        };
        io.submit(tag(6), write);
        io.submit(tag(7), Op::Read { file, offset: i * 4096, buffer: pool.take(4096) });
    }
    io.submit(tag(8), Op::SyncDir { path: dir.to_path_buf() });
    io.submit(tag(9), Op::Open { path: path.clone(), mode: OpenMode::Read });
    if poll_before_drop {
        io.poll(Wait::No, &mut Vec::new());
    }
    std::fs::remove_file(path).expect("the file can be removed");
}

rusty_fork_test! {
    #[test]
    fn drop_with_pending_operations_leaks_no_descriptors() {
        check_no_descriptor_leaks();
    }
}

fn check_no_descriptor_leaks() {
    let scratch = scratch_dir();
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        // Count only after a first run, so that descriptors which the process opens just once are not taken for leaks.
        let poll_before_drop = true;
        drop_with_pending_ops(kind, scratch.path(), poll_before_drop);
        let descriptors_before = open_descriptor_count();
        for round in 0..6 {
            drop_with_pending_ops(kind, scratch.path(), round % 2 == 0);
            assert_eq!(open_descriptor_count(), descriptors_before, "{kind:?}, round {round}");
        }
    }
}
