//! A short write is an error, and so is the fsync after it. The test runs in its own process, because the file size
//! limit is process-wide.

#![allow(unsafe_code)] // to set that limit

use crate::scratch;
use rusty_fork::rusty_fork_test;
use tidelog_io::{
    BackEnd, Foreground, IoErrorKind, IoOptions, Op, OpenMode, Output, SyncMode, open_back_end,
};
use tidelog_types::filled;

const LIMIT: u64 = 16 * 4096;

rusty_fork_test! {
    #[test]
    fn short_write_is_reported_and_not_continued() {
        write_beyond_the_limit();
    }
}

fn write_beyond_the_limit() {
    let limit = libc::rlimit { rlim_cur: LIMIT, rlim_max: LIMIT };
    // SAFETY: the limit is valid for reading during the call; ignoring a signal touches no memory.
    unsafe {
        assert_eq!(libc::setrlimit(libc::RLIMIT_FSIZE, &limit), 0);
        assert_ne!(libc::signal(libc::SIGXFSZ, libc::SIG_IGN), libc::SIG_ERR);
    }
    let scratch = scratch();
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        for sync in [SyncMode::Dsync, SyncMode::Fdatasync] {
            for buffer_count in [1usize, 4] {
                let options = filled!(IoOptions { sync, ..IoOptions::small() });
                let mut io = open_back_end(kind, &options).expect("it opens");
                let path = scratch.path().join(format!("{kind:?}-{sync:?}-{buffer_count}"));
                let data = io.buffers().take_zeroed(8 * 4096).freeze();
                let data: Vec<_> = (0..buffer_count)
                    .map(|i| data.slice(i * data.len() / buffer_count..(i + 1) * data.len() / buffer_count))
                    .collect();
                let mut foreground = Foreground::new(io.as_mut());
                let Ok(Output::Opened { file, .. }) =
                    foreground.run(Op::Open { path: path.clone(), mode: OpenMode::Create })
                else {
                    panic!("it opens")
                };
                let partial = foreground
                    .run(Op::WriteDurable { file, offset: LIMIT - 4 * 4096, data: data.clone() })
                    .expect_err("half of it fits");
                assert_eq!(partial.kind, IoErrorKind::ShortWrite, "{kind:?} {sync:?}: {partial}");
                assert!(partial.message.contains("16384 of 32768"), "{partial}");
                let size = std::fs::metadata(&path).expect("the file").len();
                assert_eq!(size, LIMIT, "the part that fit was written, and the rest was not retried");
                let beyond = foreground
                    .run(Op::WriteDurable { file, offset: LIMIT, data: data.clone() })
                    .expect_err("nothing fits");
                assert_eq!(beyond.kind, IoErrorKind::NoSpace, "{kind:?} {sync:?}: {beyond}");
                let within_limit = foreground.run(Op::WriteDurable { file, offset: 0, data });
                assert!(within_limit.is_ok(), "{within_limit:?}");
                assert!(foreground.finish().is_empty(), "no completion is delivered twice");
            }
        }
    }
}
