//! Size limits shared by formats and buffers. The relations between them are asserted at compile time.
//!
//! Some limits apply to a WAL batch, and others to the batch of records that a client appends as one log entry.

/// The alignment for direct I/O: the buffers, offsets and lengths of WAL writes are multiples of it.
pub const PAGE_BYTES: usize = 4096;
/// The alignment of WAL records within a WAL batch, and the size of a record header.
pub const RECORD_ALIGN: usize = 64;
/// Maximum payload size of one entry: a single record, or a batch of records including their length prefixes.
pub const PAYLOAD_BYTES_MAX: usize = 2 << 20;
/// Maximum number of user records in one appended batch.
pub const RECORDS_MAX: u32 = 1 << 16;
/// Maximum number of records in a batch from a Kafka producer.
pub const KAFKA_RECORDS_MAX: u32 = 1 << 20;
/// Maximum number of cursors per partition.
pub const CURSORS_MAX: usize = 64;
/// Maximum number of [holds](crate::CursorName::is_hold), the cursors of running backups, per partition. They do not
/// count towards the cursor limit.
pub const HOLDS_MAX: usize = 16;
/// Maximum number of resources with application-chosen ids whose fencing tokens a partition tracks.
pub const NUMBERED_FENCES_MAX: usize = 8 << 10;
/// Maximum size of a state machine's result for one record.
pub const RESULT_BYTES_MAX: usize = 32 << 10;
/// Maximum total size of the results from one call of a state machine, and so of those in one response.
pub const RESULTS_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a WAL batch, including its header and footer. One fsync makes at most this many bytes durable.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Payloads of at least this size are received into dedicated aligned buffers, and written to disk from there without a
/// copy.
pub const LARGE_PAYLOAD_BYTES: usize = 16 << 10;
/// Minimum size of a WAL segment.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// Maximum size of a WAL segment.
pub const SEGMENT_BYTES_MAX: u64 = 4 << 30;
/// Maximum record bytes in one append message between replicas. Further records go into the next message.
pub const APPEND_BYTES_MAX: usize = 3 << 20;
/// Maximum number of voters per partition.
pub const VOTERS_MAX: usize = 9;
/// Maximum number of nodes in a cluster. Every node is a voter or learner of the consistent core.
pub const NODES_MAX: usize = 120;
/// Maximum number of channels from one shard to the shards of other nodes.
pub const CHANNELS_MAX: usize = 512;
/// Maximum number of shards per node.
pub const SHARDS_MAX: u32 = 64;
/// Maximum number of learners per partition.
pub const LEARNERS_MAX: usize = NODES_MAX;
/// Maximum length of a zone name or host name in bytes.
pub const ZONE_BYTES_MAX: usize = 64;
/// Maximum number of partitions across all logs of a cluster.
pub const PARTITIONS_MAX: u64 = 1 << 16;

// The added 64 KiB and 256 KiB leave room for headers.
const _: () = assert!(PAYLOAD_BYTES_MAX + 64 * 1024 <= APPEND_BYTES_MAX, "any record fits an append message");
const _: () =
    assert!(APPEND_BYTES_MAX + 256 * 1024 <= BATCH_BYTES_MAX, "any append message fits an empty batch");
const _: () = assert!(BATCH_BYTES_MAX as u64 * 4 <= SEGMENT_BYTES_MIN, "a segment holds several batches");
const _: () = assert!(PAGE_BYTES.is_multiple_of(RECORD_ALIGN));
const _: () = assert!(LARGE_PAYLOAD_BYTES.is_multiple_of(PAGE_BYTES));
