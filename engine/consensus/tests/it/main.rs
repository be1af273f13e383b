//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod amnesia;
mod fixtures;
mod golden;
mod hostile;
mod model;
mod transcripts;
mod world;
