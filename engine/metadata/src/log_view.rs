//! The description of a log in query responses and in the outcomes of commands, and its encoding.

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

/// Encodes a message, followed by an extension tail (optional fields after the body) with the Kafka properties of its
/// logs.
pub(crate) fn encode_with_tail(message: &impl Serialize, logs: &[LogView]) -> Vec<u8> {
    let tail = Vec::from_iter(logs.iter().map(|log| &log.info.properties));
    let bytes = if logs.is_empty() {
        postcard::to_allocvec(message)
    } else {
        postcard::to_allocvec(&(message, tail))
    };
    bytes.expect("responses and outcomes always serialize")
}

/// Sets the properties of `logs` from the extension tail of their message.
pub(crate) fn decode_tail(tail: &[u8], logs: &mut [LogView]) {
    for (log, properties) in logs.iter_mut().zip(postcard::from_bytes::<Vec<_>>(tail).unwrap_or_default()) {
        log.info.properties = properties;
    }
}
