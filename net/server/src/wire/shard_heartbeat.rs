//! The encoding of a shard heartbeat, which is the single heartbeat that two shards exchange for all partitions that
//! they have in common.

use super::message::{decode_health, health_code};
use core::time::Duration;
use tidelog_consensus::DiskState;
use tidelog_node::internal::transport::{
    ENDED_LEADERSHIPS_MAX, LEADER_WATERMARKS_MAX, LeaderWatermarks, ShardHeartbeat,
};
use tidelog_protocol::frame::{FrameHeader, META_BYTES_MAX, Reader, WireError};
use tidelog_types::{Generation, Index, PartitionId, WallMs};

/// The bytes of metadata before the list of ended leaderships.
const FIXED_BYTES: usize = 40;
/// The bytes of one *ended leadership*: a partition and a generation in which the sender has stopped leading or
/// following the receiver.
const ENDED_LEADERSHIP_BYTES: usize = 16;
/// The bytes of one partition's `LeaderWatermarks`. These follow the ended leaderships.
const WATERMARKS_BYTES: usize = 32;

const _: () = assert!(
    FIXED_BYTES + ENDED_LEADERSHIP_BYTES * ENDED_LEADERSHIPS_MAX + WATERMARKS_BYTES * LEADER_WATERMARKS_MAX
        <= META_BYTES_MAX as usize
);

/// Returns the header fields of the frame. The first two, the sender's WAL epoch and last durable batch, are common to
/// all frames between replicas. A WAL epoch lasts from one open of the WAL to the next.
pub fn shard_heartbeat_fields(durable_position: [u64; 2], heartbeat: &ShardHeartbeat) -> [u64; 5] {
    [durable_position[0], durable_position[1], heartbeat.wal_epoch, heartbeat.number, heartbeat.acked_number]
}

/// Writes the metadata of the frame to `meta`.
///
/// # Panics
/// If the heartbeat has more than [`ENDED_LEADERSHIPS_MAX`] ended leaderships or more than [`LEADER_WATERMARKS_MAX`]
/// watermarks.
pub fn encode_shard_heartbeat(heartbeat: &ShardHeartbeat, meta: &mut Vec<u8>) {
    assert!(
        heartbeat.ended.len() <= ENDED_LEADERSHIPS_MAX && heartbeat.watermarks.len() <= LEADER_WATERMARKS_MAX,
        "the sender of a shard heartbeat must bound its size"
    );
    let bytes = FIXED_BYTES
        + ENDED_LEADERSHIP_BYTES * heartbeat.ended.len()
        + WATERMARKS_BYTES * heartbeat.watermarks.len();
    meta.reserve(bytes);
    let mut put = |word: u64| meta.extend_from_slice(&word.to_le_bytes());
    put(heartbeat.wall.0);
    put(heartbeat.disk.oldest_write_age_ms);
    put(health_code(heartbeat.disk.health));
    put(u64::try_from(heartbeat.lease_promise.as_micros()).unwrap_or(0));
    put(heartbeat.ended.len() as u64);
    for (partition, generation) in &heartbeat.ended {
        put(partition.0);
        put(generation.0);
    }
    for LeaderWatermarks { partition, generation, high_water, replicated } in &heartbeat.watermarks {
        put(partition.0);
        put(generation.0);
        put(high_water.0);
        put(replicated.0);
    }
}

/// Decodes a shard heartbeat frame.
///
/// # Errors
/// If the frame is not a valid shard heartbeat.
pub fn decode_shard_heartbeat(header: &FrameHeader, meta: &[u8]) -> Result<ShardHeartbeat, WireError> {
    let [_, _, wal_epoch, number, acked_number] = header.fields;
    let mut reader = Reader::new(meta);
    let wall = WallMs(reader.u64()?);
    let disk = DiskState { oldest_write_age_ms: reader.u64()?, health: decode_health(reader.u64()?)? };
    let lease_promise = Duration::from_micros(reader.u64()?);
    let ended_count = usize::try_from(reader.u64()?).unwrap_or(usize::MAX);
    if ended_count > ENDED_LEADERSHIPS_MAX {
        return Err(WireError::Field("leaderships of a shard heartbeat"));
    }
    let mut ended = Vec::with_capacity(ended_count.min(meta.len() / ENDED_LEADERSHIP_BYTES));
    for _ in 0..ended_count {
        ended.push((PartitionId(reader.u64()?), Generation(reader.u64()?)));
    }
    let mut watermarks = Vec::new();
    while !reader.is_empty() {
        watermarks.push(LeaderWatermarks {
            partition: PartitionId(reader.u64()?),
            generation: Generation(reader.u64()?),
            high_water: Index(reader.u64()?),
            replicated: Index(reader.u64()?),
        });
    }
    if watermarks.len() > LEADER_WATERMARKS_MAX {
        return Err(WireError::Field("watermarks of a shard heartbeat"));
    }
    Ok(ShardHeartbeat { wal_epoch, number, acked_number, wall, disk, ended, watermarks, lease_promise })
}
