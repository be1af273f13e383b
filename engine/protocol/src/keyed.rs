//! The *keyed batch*: the form in which a client of the native protocol appends records with keys and headers.
//!
//! It is a [Kafka batch](crate::kafka) that a shard can validate by itself. It is not compressed, so the work is linear
//! in its size. It has `LogAppendTime` and no producer, so no reader depends on the timestamps in it, or on the state
//! of a producer. `docs/internals/design/kafka.md` gives the reasons.

use crate::Batch;
use crate::carried::RECORD_BYTES_MAX;
use crate::kafka::{KafkaBatch, KafkaBatchError};
use tidelog_types::limits::RECORDS_MAX;

/// The reason why a Kafka batch is not a valid keyed batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyedBatchError {
    /// The batch cannot be decoded.
    #[error(transparent)]
    Decode(#[from] KafkaBatchError),
    /// The batch uses a feature that only the Kafka gateway accepts.
    #[error(
        "a Kafka batch from a native client must be uncompressed, with LogAppendTime and without a producer"
    )]
    Unsupported,
    /// The batch has more records than any other native batch may have.
    #[error("a batch must have at most {RECORDS_MAX} records")]
    TooManyRecords,
    /// A record could stop the compaction of its log.
    #[error("a record's key, value and headers exceed {RECORD_BYTES_MAX} bytes")]
    RecordTooLarge,
}

/// Validates every length in a batch of the format `BatchHead::KAFKA`, and returns the size of the key, value and
/// headers of its largest record.
///
/// # Errors
/// If the batch is not a valid keyed batch.
pub fn check(batch: &Batch) -> Result<usize, KeyedBatchError> {
    let parsed = KafkaBatch::parse(batch.payload().clone())?;
    let producer = (parsed.producer_id, parsed.producer_epoch, parsed.first_sequence);
    if parsed.attributes != KafkaBatch::APPEND_TIME || producer != (-1, -1, -1) {
        return Err(KeyedBatchError::Unsupported);
    } else if parsed.count != batch.head().count {
        return Err(KafkaBatchError::Malformed.into());
    } else if parsed.count > RECORDS_MAX {
        return Err(KeyedBatchError::TooManyRecords);
    }
    let mut largest_bytes = 0;
    parsed.visit(|_, record| largest_bytes = largest_bytes.max(record.content_bytes()))?;
    if largest_bytes > RECORD_BYTES_MAX { Err(KeyedBatchError::RecordTooLarge) } else { Ok(largest_bytes) }
}
