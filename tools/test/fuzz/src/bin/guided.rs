//! Runs the target named by the environment variable `FUZZ_TARGET` under libFuzzer. The script `run` builds and starts
//! this binary.
#![no_main]

use std::sync::LazyLock;
use tidelog_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.0 == name).expect("FUZZ_TARGET names a directory of the corpus")
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET.1(data));
