//! The files of the WAL: their names, their table, and their preparation.

pub(crate) mod allocator;
pub(crate) mod name;
pub(crate) mod preparation;
pub(crate) mod table;
pub(crate) mod usage;
