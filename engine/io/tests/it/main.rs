//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod conformance;
mod dial;
mod guest;
mod host;
mod leaving;
mod scratch;
mod short_writes;
mod signals;
mod wake_ups;
