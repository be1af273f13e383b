//! WAL recovery: reading the log, classifying the invalid batches at its end, and starting a new epoch.
//!
//! Every successful open starts a new WAL epoch, which writes only to new segments.

pub(crate) mod epoch_replay;
pub(crate) mod epoch_tail;
pub(crate) mod epoch_writer;
pub(crate) mod find_checkpoint;
#[cfg(test)]
mod fixtures;
pub(crate) mod new_epoch;
pub(crate) mod old_files;
pub(crate) mod open;
pub(crate) mod quarantine;
pub(crate) mod report;
pub(crate) mod scan_result;
mod tail_records;
mod torn_writes;
