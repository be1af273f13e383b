//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod workloads;
