//! The frame of a shard heartbeat.

use super::message::{health_code, health_of};
use core::time::Duration;
use tidelog::internal::transport::{ENDED_MAX, LeaderMarks, MARKS_MAX, ShardHeartbeat};
use tidelog_consensus::DiskState;
use tidelog_protocol::frame::{FrameHeader, META_BYTES_MAX, Reader, WireError};
use tidelog_types::{Generation, Index, PartitionId, WallMs};

/// Bytes of the metadata in front of the leaderships that have ended.
const FIXED_BYTES: usize = 40;
/// Bytes of one ended leadership.
const ENDED_BYTES: usize = 16;
/// Bytes of one partition's marks. The marks follow the ended leaderships.
const MARK_BYTES: usize = 32;

const _: () =
    assert!(FIXED_BYTES + ENDED_BYTES * ENDED_MAX + MARK_BYTES * MARKS_MAX <= META_BYTES_MAX as usize);

/// Returns the fields of the frame. The first two are common to all frames between replicas.
pub fn shard_heartbeat_fields(durable: [u64; 2], heartbeat: &ShardHeartbeat) -> [u64; 5] {
    [durable[0], durable[1], heartbeat.opening, heartbeat.number, heartbeat.answers]
}

/// Writes the metadata of the frame to `meta`.
///
/// # Panics
/// If the heartbeat names more than [`ENDED_MAX`] leaderships or [`MARKS_MAX`] marks.
pub fn encode_shard_heartbeat(heartbeat: &ShardHeartbeat, meta: &mut Vec<u8>) {
    assert!(
        heartbeat.ended.len() <= ENDED_MAX && heartbeat.marks.len() <= MARKS_MAX,
        "whoever makes a shard heartbeat bounds it"
    );
    let bytes = FIXED_BYTES + ENDED_BYTES * heartbeat.ended.len() + MARK_BYTES * heartbeat.marks.len();
    meta.reserve(bytes);
    let mut put = |word: u64| meta.extend_from_slice(&word.to_le_bytes());
    put(heartbeat.wall.0);
    put(heartbeat.disk.oldest_ms);
    put(health_code(heartbeat.disk.health));
    put(u64::try_from(heartbeat.lease_promise.as_micros()).unwrap_or(0));
    put(heartbeat.ended.len() as u64);
    for (partition, generation) in &heartbeat.ended {
        put(partition.0);
        put(generation.0);
    }
    for LeaderMarks { partition, generation, high_water, replicated } in &heartbeat.marks {
        put(partition.0);
        put(generation.0);
        put(high_water.0);
        put(replicated.0);
    }
}

/// Reads the frame.
///
/// # Errors
/// If the frame is not a valid shard heartbeat.
pub fn decode_shard_heartbeat(header: &FrameHeader, meta: &[u8]) -> Result<ShardHeartbeat, WireError> {
    let [_, _, opening, number, answers] = header.fields;
    let mut r = Reader::new(meta);
    let (wall, disk) = (WallMs(r.u64()?), DiskState { oldest_ms: r.u64()?, health: health_of(r.u64()?)? });
    let lease_promise = Duration::from_micros(r.u64()?);
    let ends = usize::try_from(r.u64()?).unwrap_or(usize::MAX);
    if ends > ENDED_MAX {
        return Err(WireError::Field("leaderships of a shard heartbeat"));
    }
    let mut ended = Vec::with_capacity(ends.min(meta.len() / ENDED_BYTES));
    for _ in 0..ends {
        ended.push((PartitionId(r.u64()?), Generation(r.u64()?)));
    }
    let mut marks = Vec::new();
    while !r.is_empty() {
        marks.push(LeaderMarks {
            partition: PartitionId(r.u64()?),
            generation: Generation(r.u64()?),
            high_water: Index(r.u64()?),
            replicated: Index(r.u64()?),
        });
    }
    if marks.len() > MARKS_MAX {
        return Err(WireError::Field("marks of a shard heartbeat"));
    }
    Ok(ShardHeartbeat { opening, number, answers, wall, disk, ended, marks, lease_promise })
}
