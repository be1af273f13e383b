//! The integration tests of this crate. They form a single binary, because each test binary is compiled and linked
//! separately.

mod fixtures;
mod fuzzer;
mod golden;
mod hostile;
mod model;
mod requests;
mod transcripts;
mod untrusted_peers;
mod world;
