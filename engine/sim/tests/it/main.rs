//! The integration tests of this crate. They form a single test binary, because each binary has to be compiled and
//! linked separately.

mod conformance;
mod disk;
mod network;
mod world;
