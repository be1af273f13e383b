#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| tidelog_fuzz::consistent_core(data));
