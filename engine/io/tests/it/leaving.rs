//! A back-end that is dropped with operations in flight leaks nothing. The test counts descriptors, so it runs in its
//! own process.

use crate::scratch;
use rusty_fork::rusty_fork_test;
use std::path::Path;
use tidelog_io::{
    BackEnd, Completion, Io, IoClass, IoOptions, IoTag, Op, OpenMode, Output, Wait, open_back_end,
};

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("descriptors").count()
}

fn run(io: &mut dyn Io, op: Op) -> Output {
    let mut got: Vec<Completion> = Vec::new();
    io.submit(IoTag { class: IoClass::Other, value: 1 }, op);
    while got.is_empty() {
        io.poll(Wait::Forever, &mut got);
    }
    got.remove(0).result.expect("it works")
}

/// Opens a file and a connection, starts many operations, and drops the back-end.
fn leave(kind: BackEnd, dir: &Path, polled: bool) {
    let mut io = open_back_end(kind, &IoOptions::default()).expect("it opens");
    let io = io.as_mut();
    let pool = io.buffers();
    let path = dir.join("file");
    let Output::Opened { file, .. } = run(io, Op::Open { path: path.clone(), mode: OpenMode::Create }) else {
        panic!("opened")
    };
    let address: std::net::SocketAddr = "127.0.0.1:0".parse().expect("an address");
    let Output::Listening { listener, address } = run(io, Op::Listen { address: address.into() }) else {
        panic!("listening")
    };
    let tag = |value| IoTag { class: IoClass::Other, value };
    io.submit(tag(2), Op::Connect { address: address.into() });
    let Output::Connected { conn, .. } = run(io, Op::Accept { listener }) else { panic!("accepted") };
    // operations that never end by themselves
    io.submit(tag(3), Op::Accept { listener });
    io.submit(
        tag(4),
        Op::Recv {
            conn,
            buffer: tidelog_io::RecvBuffer {
                aligned: Some((pool.take(4096), 0)),
                ..tidelog_io::RecvBuffer::new(1)
            },
        },
    );
    let flood = pool.take_zeroed(8 << 20).freeze();
    io.submit(tag(5), Op::Send { conn, data: vec![flood.clone(), flood.clone()].into() });
    // slow operations, more than may be in flight
    for at in 0..400u64 {
        let data = vec![pool.take_zeroed(4096).freeze()];
        let offset = at * 4096;
        let write = match at % 20 {
            0 => Op::WriteDurable { file, offset, data },
            _ => Op::Write { file, offset, data },
        };
        io.submit(tag(6), write);
        io.submit(tag(7), Op::Read { file, offset: at * 4096, buffer: pool.take(4096) });
    }
    io.submit(tag(8), Op::SyncDir { path: dir.to_path_buf() });
    io.submit(tag(9), Op::Open { path: path.clone(), mode: OpenMode::Read });
    if polled {
        io.poll(Wait::No, &mut Vec::new());
    }
    std::fs::remove_file(path).expect("the file");
}

rusty_fork_test! {
    #[test]
    fn nothing_is_left_behind() {
        count_descriptors();
    }
}

fn count_descriptors() {
    let scratch = scratch();
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        leave(kind, scratch.path(), true);
        let before = descriptors();
        for round in 0..6 {
            leave(kind, scratch.path(), round % 2 == 0);
            assert_eq!(descriptors(), before, "{kind:?}, round {round}");
        }
    }
}
