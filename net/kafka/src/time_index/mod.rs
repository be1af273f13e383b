//! [`TimeIndexes`] holds a gateway's indexes of record timestamps, one for each partition. They exist only in memory.
//!
//! Produce adds each batch that it appends. Whatever else is in the log is a gap, which is read when a lookup needs it:
//! by the lookup itself if the gap is small, and otherwise by a *rebuild* in the background.
//!
//! The section "Lookup by time" of `docs/internals/design/kafka.md` explains the design.

mod index;
mod scan;

pub(crate) use index::{Span, Target, TimeIndex};
pub(crate) use scan::{Match, scan_page};

use crate::lock;
use crate::node::LocalNode;
use crate::reads::read;
use crate::wire::Code;
use futures_util::future::join;
use futures_util::task::AtomicWaker;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
use tidelog_node::{ConsistencyLevel, PartitionId};
use tidelog_protocol::Start;
use tidelog_types::Monotonic;

/// The number of spans in all indexes above which some are joined. They take 32 MiB, and cover up to 1 TiB of records.
const SPANS_MAX: usize = 1 << 20;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the indexes may stay above their limit while the starts of their logs are read.
const TRIM_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause of a rebuild after a read has been rejected.
const BACKOFF: Duration = Duration::from_millis(100);
/// The CPU time after which a rebuild yields to the other tasks on its thread.
const TIME_SLICE: Duration = Duration::from_millis(1);

const _: () = assert!(SPANS_MAX * size_of::<Span>() == 32 << 20, "the reference states this size");

pub(crate) type SharedIndex = Arc<Mutex<TimeIndex>>;

#[derive(Default)]
pub(crate) struct TimeIndexes {
    partitions: Mutex<BTreeMap<PartitionId, SharedIndex>>,
    /// The partitions whose gaps are being read in the background, each with the lookup that reaches farthest.
    rebuilds: Mutex<BTreeMap<PartitionId, Target>>,
    /// Wakes [`Self::rebuild`].
    rebuilder: AtomicWaker,
}

impl TimeIndexes {
    pub(crate) fn of(&self, partition: PartitionId) -> SharedIndex {
        Arc::clone(lock(&self.partitions).entry(partition).or_default())
    }

    /// Requests a rebuild, which reads the gaps before `target` for as long as this node leads the partition.
    pub(crate) fn request_rebuild(&self, partition: PartitionId, target: Target) {
        lock(&self.rebuilds).entry(partition).and_modify(|it| *it = target.max(*it)).or_insert(target);
        self.rebuilder.wake();
    }

    pub(crate) fn is_rebuilding(&self, partition: PartitionId) -> bool {
        lock(&self.rebuilds).contains_key(&partition)
    }

    /// Runs the rebuilds, and bounds the memory of the indexes. Never returns.
    pub(crate) async fn run(&self, node: &LocalNode) {
        join(self.rebuild(node), self.limit_memory(node)).await;
    }

    /// Reads one page at a time, which bounds the memory and the load on the disk. The partitions take turns, so that a
    /// large one does not delay the others.
    async fn rebuild(&self, node: &LocalNode) {
        loop {
            let partitions = std::future::poll_fn(|cx| {
                self.rebuilder.register(cx.waker());
                let partitions = lock(&self.rebuilds).clone();
                if partitions.is_empty() { Poll::Pending } else { Poll::Ready(partitions) }
            });
            for (partition, target) in partitions.await {
                match rebuild_page(node, partition, &self.of(partition), target).await {
                    Some(Ok(())) => {}
                    Some(Err(Code::NOT_LEADER)) => node.time.sleep(BACKOFF).await,
                    // After a storage error, the next lookup reads the same page, and reports the error.
                    _ => lock(&self.rebuilds).retain(|id, newest| (*id, *newest) != (partition, target)),
                }
            }
        }
    }

    async fn limit_memory(&self, node: &LocalNode) {
        loop {
            node.time.sleep(MEMORY_CHECK_INTERVAL).await;
            let map = node.catalog().map;
            let is_local = |id| map.entry(id).is_some_and(|entry| entry.members.contains(node.id));
            let (ids, indexes): (Vec<_>, Vec<_>) = {
                let mut partitions = lock(&self.partitions);
                // An index that a connection still holds may grow again, so it must stay counted.
                partitions.retain(|id, index| is_local(*id) || Arc::strong_count(index) > 1);
                partitions.iter().map(|(id, index)| (*id, Arc::clone(index))).unzip()
            };
            if total_spans(&indexes) > SPANS_MAX {
                // Only lookups report trims to an index, so most spans may be of records that have long expired.
                let trim = async {
                    for (id, index) in ids.iter().zip(&indexes).filter(|(id, _)| !node.is_hung(**id)) {
                        let replica = node.handles.replica(*id);
                        if let Ok(page) = read(&replica, Start::End, 0, ConsistencyLevel::Local).await {
                            lock(index).observe(page.bounds);
                        }
                    }
                };
                node.with_timeout(TRIM_TIMEOUT, trim).await;
                coarsen_largest(indexes, SPANS_MAX / 4 * 3);
            }
        }
    }
}

/// Reads the first page of a partition's first gap. Returns `None` if there is none before `target`, or this node is
/// not the leader.
async fn rebuild_page(
    node: &LocalNode,
    partition: PartitionId,
    index: &Mutex<TimeIndex>,
    target: Target,
) -> Option<Result<(), Code>> {
    let replica = node.handles.replica(partition);
    let from = lock(index).first_gap(target)?;
    node.leader_generation(&replica)?;
    let slice_start = std::cell::Cell::new(node.now());
    let pause = async |_: Monotonic| {
        if node.now().since(slice_start.get()) >= TIME_SLICE {
            node.time.sleep(Duration::ZERO).await;
            slice_start.set(node.now());
        }
    };
    let scan = scan_page(node, &replica, index, (from, None), pause);
    Some(node.while_leader(&replica, Duration::MAX, scan).await?.map(drop))
}

fn total_spans(indexes: &[SharedIndex]) -> usize {
    indexes.iter().map(|index| lock(index).span_count()).sum()
}

/// Coarsens the indexes with the most spans until at most `spans_max` are left, or each has been coarsened once. A
/// client that fragments its own partitions' indexes therefore slows down its own lookups first.
fn coarsen_largest(mut indexes: Vec<SharedIndex>, spans_max: usize) {
    indexes.sort_by_cached_key(|index| std::cmp::Reverse(lock(index).span_count()));
    let mut excess = total_spans(&indexes).saturating_sub(spans_max);
    for index in &indexes {
        if excess == 0 {
            break;
        }
        let mut index = lock(index);
        let count_before = index.span_count();
        index.coarsen();
        excess = excess.saturating_sub(count_before - index.span_count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batches::Summary;
    use tidelog_types::{Offset, Offsets, RecoveryEpoch};

    #[test]
    fn only_the_largest_indexes_are_coarsened() {
        let indexes = Vec::from_iter([100, 800, 100].map(|count| {
            let mut index = TimeIndex::default();
            let summary = Summary { max_ms: 0, bytes: index::SPAN_BYTES };
            for offset in 0..count {
                index.add_appended(
                    RecoveryEpoch(0),
                    Span { offsets: Offsets::new(Offset(offset), 1), summary },
                );
            }
            Arc::new(Mutex::new(index))
        }));
        for (spans_max, expected) in [(1000, [100, 800, 100]), (750, [100, 200, 100]), (1, [25, 50, 25])] {
            coarsen_largest(indexes.clone(), spans_max);
            assert_eq!(Vec::from_iter(indexes.iter().map(|index| lock(index).span_count())), expected);
        }
    }
}
