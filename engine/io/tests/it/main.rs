//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod conformance;
mod dial;
mod guest;
mod host;
mod leaving;
mod short_writes;
mod signals;
mod wake_ups;

/// An empty directory under Cargo's directory for test files, which is on a real disk.
fn scratch() -> tempfile::TempDir {
    let parent = env!("CARGO_TARGET_TMPDIR");
    std::fs::create_dir_all(parent).and_then(|()| tempfile::tempdir_in(parent)).expect("a scratch directory")
}
