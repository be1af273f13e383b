//! The files of the WAL: their names, the table that tracks them, and their preallocation.

pub(crate) mod allocation_policy;
pub(crate) mod allocator;
pub(crate) mod end_mark;
pub(crate) mod file_writer;
pub(crate) mod name;
pub(crate) mod open_files;
pub(crate) mod owner;
pub(crate) mod sizing;
pub(crate) mod stats;
mod surplus;
pub(crate) mod table;
