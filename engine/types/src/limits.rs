//! Sizes on which formats and buffers agree. The compiler checks the relations between them.

/// Direct I/O's unit here: buffers, offsets and lengths of WAL writes are multiples of it.
pub const PAGE_BYTES: usize = 4096;
/// Records start at multiples of this within a batch, and their headers are this long.
pub const RECORD_ALIGN: usize = 64;
/// Largest payload of one entry: one record, or a batch of records with their lengths.
pub const PAYLOAD_BYTES_MAX: usize = 2 << 20;
/// Most records of one batch.
pub const RECORDS_MAX: u32 = 1 << 16;
/// Most records of a batch from a Kafka producer.
pub const KAFKA_RECORDS_MAX: u32 = 1 << 20;
/// Most cursors of one partition.
pub const CURSORS_MAX: usize = 64;
/// Most [holds](crate::CursorName::is_hold) of a partition. They do not count as its cursors.
pub const HOLDS_MAX: usize = 16;
/// Most fenced resources of a partition that programs number themselves.
pub const OWN_FENCES_MAX: usize = 8 << 10;
/// Largest result of a state machine that is sent to the client that appended the entry.
pub const RESULT_BYTES_MAX: usize = 32 << 10;
/// Largest batch, header and footer included. One sync makes at most this much durable.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Payloads of this size and more are received into aligned buffers of their own, and are written from there.
pub const LARGE_PAYLOAD_BYTES: usize = 16 << 10;
/// Smallest segment.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// Largest segment.
pub const SEGMENT_BYTES_MAX: u64 = 4 << 30;
/// Most record bytes that one append message carries: the rest goes into the next message.
pub const APPEND_BYTES_MAX: usize = 3 << 20;
/// Most voters of a partition.
pub const VOTERS_MAX: usize = 9;
/// Most nodes of a cluster. Each is a member of the consistent core.
pub const NODES_MAX: usize = 120;
/// Most channels of one shard to the shards of other nodes.
pub const CHANNELS_MAX: usize = 512;
/// Most shards of a node.
pub const SHARDS_MAX: u32 = 64;
/// Most members of a partition that get its log and have no vote.
pub const LEARNERS_MAX: usize = NODES_MAX;
/// Most bytes of the name of a zone, or of a host.
pub const ZONE_BYTES_MAX: usize = 64;
/// Most partitions that the logs of a cluster have together.
pub const PARTITIONS_MAX: u64 = 1 << 16;

const _: () = assert!(PAYLOAD_BYTES_MAX + 64 * 1024 <= APPEND_BYTES_MAX, "any record fits an append message");
const _: () =
    assert!(APPEND_BYTES_MAX + 256 * 1024 <= BATCH_BYTES_MAX, "any append message fits an empty batch");
const _: () = assert!(BATCH_BYTES_MAX as u64 * 4 <= SEGMENT_BYTES_MIN, "a segment holds several batches");
const _: () = assert!(PAGE_BYTES.is_multiple_of(RECORD_ALIGN));
const _: () = assert!(LARGE_PAYLOAD_BYTES.is_multiple_of(PAGE_BYTES));
