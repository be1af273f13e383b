//! Runs the target that the variable `FUZZ_TARGET` names under libFuzzer. The script `run` builds and starts it.
#![no_main]

use std::sync::LazyLock;
use tidelog_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.0 == name).expect("FUZZ_TARGET names a folder of the corpus")
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET.1(data));
