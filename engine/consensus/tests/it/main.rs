//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod amnesia;
mod fixtures;
mod golden;
mod hostile;
mod model;
mod random;
mod run;
mod transcripts;
mod world;
