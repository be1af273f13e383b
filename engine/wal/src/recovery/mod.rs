//! Opening a WAL: reading it, judging its end, and beginning a new epoch.

pub(crate) mod find_checkpoint;
pub(crate) mod new_epoch;
pub(crate) mod old_files;
pub(crate) mod open;
pub(crate) mod quarantine;
