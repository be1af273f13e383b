//! A batch: the records of one WAL write, and the footer that lists them.

pub(crate) mod builder;
mod chunk;
pub(crate) mod frozen;
mod headers;
pub(crate) mod layout;
pub(crate) mod spans;
