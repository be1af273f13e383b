//! The integration tests of this crate. They form one binary, because each test binary is compiled and linked
//! separately.

mod reader;
mod wire;
