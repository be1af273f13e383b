//! Reads of a partition's stored batches, for fetches, offset lookups and committed offsets.

use crate::wire::Code;
use std::time::Duration;
use tidelog_node::{ConsistencyLevel, Error, Partition, Pending};
use tidelog_protocol::{Read, Records, Reply, Request, Start, WaitPolicy};
use tidelog_types::limits::APPEND_BYTES_MAX;

/// The timeout of a read, which may have to wait for a quorum or for the disk.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the records that exist now, without waiting for new ones. The first entry is returned whatever its size.
pub(crate) fn read(
    partition: &Partition,
    from: Start,
    bytes_max: usize,
    consistency: ConsistencyLevel,
) -> Pending<Box<Records>> {
    submit(partition, from, (bytes_max, false), consistency)
}

/// Like [`read`], but fails with `TooLarge` instead of exceeding `bytes_max`, unless that is the size of any entry.
pub(crate) fn read_within(
    partition: &Partition,
    from: Start,
    bytes_max: usize,
    consistency: ConsistencyLevel,
) -> Pending<Box<Records>> {
    submit(partition, from, (bytes_max, bytes_max < APPEND_BYTES_MAX), consistency)
}

fn submit(
    partition: &Partition,
    from: Start,
    (bytes_max, is_strict): (usize, bool),
    consistency: ConsistencyLevel,
) -> Pending<Box<Records>> {
    let bytes_max = bytes_max.clamp(1, APPEND_BYTES_MAX) as u32;
    let request = Request::Read(Read::Records {
        partition: partition.id(),
        from,
        to: None,
        bytes_max,
        is_strict,
        consistency,
        wait_policy: WaitPolicy::of(READ_TIMEOUT),
    });
    partition.request(request, |reply| match reply {
        Reply::Records(records) => Ok(records),
        _ => Err(Error::unexpected_reply()),
    })
}

/// Returns the error code for a failed read. Only codes that Kafka itself would send are used, because consumers treat
/// any other as fatal.
pub(crate) fn read_error_code(error: Error) -> Code {
    let reportable_codes = [Code::OFFSET_OUT_OF_RANGE, Code::STORAGE_ERROR];
    Some(error.into()).filter(|code| reportable_codes.contains(code)).unwrap_or(Code::NOT_LEADER)
}
