//! A durable write that stores only a part of its bytes must fail: the backend neither writes the rest nor reports
//! success after the fsync. The test provokes a short write with the file size limit (`RLIMIT_FSIZE`). That limit is
//! process-wide, so the test runs in its own process.

#![allow(unsafe_code)] // to set that limit

use crate::scratch_dir;
use rusty_fork::rusty_fork_test;
use tidelog_io::{
    BackEnd, Foreground, IoErrorKind, IoOptions, Op, OpenMode, Output, SyncMode, open_back_end,
};
use tidelog_types::filled;

const FILE_BYTES_MAX: u64 = 16 * 4096;

rusty_fork_test! {
    #[test]
    fn short_write_is_reported_and_not_continued() {
        write_beyond_the_limit();
    }
}

fn write_beyond_the_limit() {
    let limit = libc::rlimit { rlim_cur: FILE_BYTES_MAX, rlim_max: FILE_BYTES_MAX };
    // SAFETY: the limit is valid for reading during the call; ignoring a signal touches no memory.
    unsafe {
        assert_eq!(libc::setrlimit(libc::RLIMIT_FSIZE, &limit), 0);
        assert_ne!(libc::signal(libc::SIGXFSZ, libc::SIG_IGN), libc::SIG_ERR);
    }
    let scratch = scratch_dir();
    for kind in [BackEnd::Uring, BackEnd::Blocking] {
        for sync in [SyncMode::Dsync, SyncMode::Fdatasync] {
            for buffer_count in [1usize, 4] {
                let options = filled!(IoOptions { sync, ..IoOptions::small() });
                let mut io = open_back_end(kind, &options).expect("the backend opens");
                let path = scratch.path().join(format!("{kind:?}-{sync:?}-{buffer_count}"));
                // Eight pages, split evenly into `buffer_count` buffers.
                let data = io.buffers().take_zeroed(8 * 4096).freeze();
                let data: Vec<_> = (0..buffer_count)
                    .map(|i| data.slice(i * data.len() / buffer_count..(i + 1) * data.len() / buffer_count))
                    .collect();
                let mut foreground = Foreground::new(io.as_mut());
                let Ok(Output::Opened { file, .. }) =
                    foreground.run(Op::Open { path: path.clone(), mode: OpenMode::Create })
                else {
                    panic!("the file cannot be created")
                };
                let short_write_error = foreground
                    .run(Op::WriteDurable { file, offset: FILE_BYTES_MAX - 4 * 4096, data: data.clone() })
                    .expect_err("only four of the eight pages fit below the limit");
                assert_eq!(
                    short_write_error.kind,
                    IoErrorKind::ShortWrite,
                    "{kind:?} {sync:?}: {short_write_error}"
                );
                assert!(short_write_error.message.contains("16384 of 32768"), "{short_write_error}");
                let size = std::fs::metadata(&path).expect("the file exists").len();
                assert_eq!(
                    size, FILE_BYTES_MAX,
                    "the part that fit was written, and the rest was not retried"
                );
                let no_space_error = foreground
                    .run(Op::WriteDurable { file, offset: FILE_BYTES_MAX, data: data.clone() })
                    .expect_err("the write begins at the limit");
                assert_eq!(no_space_error.kind, IoErrorKind::NoSpace, "{kind:?} {sync:?}: {no_space_error}");
                let write_within_limit = foreground.run(Op::WriteDurable { file, offset: 0, data });
                assert!(write_within_limit.is_ok(), "{write_within_limit:?}");
                assert!(foreground.finish().is_empty(), "no completion is delivered twice");
            }
        }
    }
}
