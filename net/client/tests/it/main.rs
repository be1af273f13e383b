//! The integration tests of this crate. They form a single binary, because each test binary is compiled and linked
//! separately.

mod closing;
