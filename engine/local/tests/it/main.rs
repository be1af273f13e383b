//! The integration tests of the local log.

mod calls;
mod faults;
mod hand_over;
mod kernel;
mod power;
mod rig;
mod salvage;
mod space;
mod usage;
