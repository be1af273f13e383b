//! The integration tests of this crate. They form a single binary, because each test binary has to be compiled and
//! linked separately.

mod conformance;
mod guest;
mod host;
mod offload;
mod self_connection;
mod short_writes;
mod shutdown;
mod signals;
mod unsent_bytes;
mod wake_ups;

/// Creates an empty directory under Cargo's temporary directory for tests, which is on a real disk.
fn scratch_dir() -> tempfile::TempDir {
    let parent = env!("CARGO_TARGET_TMPDIR");
    std::fs::create_dir_all(parent)
        .and_then(|()| tempfile::tempdir_in(parent))
        .expect("the temporary directory can be created")
}
