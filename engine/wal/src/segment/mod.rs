//! The files of the WAL: their names, their table, and their preparation.

pub(crate) mod allocator;
pub(crate) mod contents;
pub(crate) mod file_writer;
pub(crate) mod name;
pub(crate) mod open_files;
pub(crate) mod owner;
pub(crate) mod preparation;
pub(crate) mod table;
