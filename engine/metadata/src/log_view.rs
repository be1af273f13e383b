//! The description of a log in query responses and in the outcomes of commands.

use crate::catalog::LogInfo;
use serde::{Deserialize, Serialize};

/// A log in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogView {
    /// The log's entry in the catalog.
    pub info: LogInfo,
    /// The numbers of the log's first 64 pending partitions, which have not yet reported the log's settings or its
    /// deletion as committed. Omitted when logs are listed.
    pub pending_numbers: Vec<u32>,
}

impl LogView {
    /// Describes a log without listing its pending partitions.
    pub(crate) fn new(log: &LogInfo) -> LogView {
        LogView { info: log.clone(), pending_numbers: Vec::new() }
    }
}
