//! The integration tests of the local log.

mod calls;
mod faults;
mod kernel;
mod power;
mod rig;
mod space;
