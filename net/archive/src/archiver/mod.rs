//! [`Archiver`] gives turns to the partitions that this node leads, if they are tiered or have objects in the bucket.
//!
//! A partition gets a turn when it has changed, or when its last turn has asked for one. An idle partition therefore
//! costs no requests, and its replicas stay quiescent. The leader of the consistent core also deletes the objects of
//! deleted logs.

mod turn;

use crate::Failure;
use crate::bucket::Buckets;
use crate::collector::Collector;
use crate::node::LocalNode;
use crate::reader::Reader;
use futures_util::future::{join, join_all};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tidelog_metadata::{PartitionLifecycle, PartitionMap};
use tidelog_types::{Generation, Index, Monotonic, PartitionId};
use tokio::sync::Notify;
use turn::{LogFacts, Memory, Turn};

/// The interval at which the node looks for partitions that have changed, and that interval while it has none.
const TICK: Duration = Duration::from_millis(200);
const IDLE_TICK: Duration = Duration::from_secs(1);
/// The number of partitions that have their turns at once.
const TURNS_MAX: usize = 4;
/// The bounds on the pause after a failed turn, which doubles each time.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);
/// A turn may fail after an election or a trim, so only this many failures in a row are reported.
const FAILURES_MAX: u32 = 3;
/// The longest time between two turns of a partition.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The number of times that the bucket's prefixes are listed within the deletion delay.
const SURVEYS_PER_DELAY: u32 = 144;
/// A backlog is reported if it has more than this many chunks, and has not shrunk within this time.
const BACKLOG_CHUNKS_MAX: u64 = 32;
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The sizes of partitions in bytes. See [`tidelog_protocol::ArchiveReport`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) archived: u64,
    pub(crate) local: u64,
    pub(crate) backlog: u64,
}

/// A partition that this node leads.
struct Led {
    generation: Generation,
    /// The state of the partition when its last turn was queued.
    seen: (LogFacts, Index),
    /// `None` from then until the end of that turn.
    memory: Option<Memory>,
    sizes: Sizes,
    next_turn_at: Monotonic,
    /// The number of turns in a row that have failed.
    failure_count: u32,
    last_failure: Failure,
}

/// A turn that waits until fewer than [`TURNS_MAX`] others run.
struct QueuedTurn {
    id: PartitionId,
    generation: Generation,
    log: LogFacts,
    memory: Memory,
}

pub(crate) struct Archiver<'a> {
    node: &'a LocalNode,
    buckets: &'a Buckets<'a>,
    reader: &'a Reader<'a>,
    /// The partitions that are or were tiered, as far as this node knows.
    candidates: RefCell<BTreeSet<PartitionId>>,
    led: RefCell<BTreeMap<PartitionId, Led>>,
    queue: RefCell<VecDeque<QueuedTurn>>,
    queued: Notify,
    /// The lowest backlog since it has exceeded its limit, and the time at which it was that low.
    lowest_backlog: Cell<Option<(u64, Monotonic)>>,
}

fn log_facts(map: &PartitionMap, id: PartitionId) -> Option<LogFacts> {
    let entry = map.entry(id)?;
    let log = map.log(entry.log)?;
    let has_state_machine = entry.state_machines.has_state_machine;
    let bucket_id = map.archive().and_then(|bucket| bucket.id);
    Some(LogFacts {
        settings_version: log.version,
        retention: log.local_retention(),
        has_state_machine,
        bucket_id,
    })
}

impl<'a> Archiver<'a> {
    pub(crate) fn new(node: &'a LocalNode, buckets: &'a Buckets<'a>, reader: &'a Reader<'a>) -> Archiver<'a> {
        Archiver {
            node,
            buckets,
            reader,
            candidates: RefCell::default(),
            led: RefCell::default(),
            queue: RefCell::default(),
            queued: Notify::new(),
            lowest_backlog: Cell::new(None),
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        join(
            join(self.queue_turns(), self.survey_bucket()),
            join_all((0..TURNS_MAX).map(|_| self.take_turns())),
        )
        .await;
    }

    pub(crate) fn sizes(&self) -> Sizes {
        self.led.borrow().values().fold(Sizes::default(), |total, Led { sizes, .. }| Sizes {
            archived: total.archived.saturating_add(sizes.archived),
            local: total.local + sizes.local,
            backlog: total.backlog + sizes.backlog,
        })
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let led = self.led.borrow();
        if let Some((id, led)) = led.iter().find(|(_, led)| led.failure_count >= FAILURES_MAX) {
            return Some(format!("{} cannot be archived: {}", self.node.subject(*id), led.last_failure));
        }
        let (_, since) = self.lowest_backlog.get()?;
        (self.node.now().since(since) >= BACKLOG_TIMEOUT).then(|| {
            format!(
                "the bucket is slower than the appends: {} MiB await their upload",
                self.sizes().backlog >> 20
            )
        })
    }

    async fn queue_turns(&self) {
        let mut catalog_version = None;
        loop {
            let map = self.node.catalog();
            if catalog_version.replace(map.version()) != Some(map.version()) {
                let mut candidates = self.candidates.borrow_mut();
                candidates.retain(|id| map.entry(*id).is_some());
                let tiered_logs = map.logs().filter(|log| log.local_retention().is_some());
                candidates.extend(tiered_logs.flat_map(|log| log.partitions.iter()));
            }
            let is_idle = self.queue_changed(&map);
            self.watch_backlog();
            self.node.sleep(if is_idle { IDLE_TICK } else { TICK }).await;
        }
    }

    /// Queues the partitions that need a turn. Returns whether the node leads no candidate.
    fn queue_changed(&self, map: &PartitionMap) -> bool {
        let now = self.node.now();
        let mut all_led = self.led.borrow_mut();
        all_led.retain(|id, led| {
            map.entry(*id).is_some() && self.node.leader_generation(*id) == Some(led.generation)
        });
        for &id in &*self.candidates.borrow() {
            let Some(generation) = self.node.leader_generation(id) else { continue };
            let Some(log) = log_facts(map, id) else { continue };
            let seen = (log, self.node.handles.replica(id).watermarks().high_water);
            let led = all_led.entry(id).or_insert_with(|| Led {
                generation,
                seen,
                memory: Some(Memory::default()),
                sizes: Sizes::default(),
                next_turn_at: now,
                failure_count: 0,
                last_failure: Failure::new(),
            });
            let has_log_changed = led.seen.0 != log;
            let is_backing_off = led.failure_count > 0;
            let has_changed = has_log_changed || (led.seen != seen && !is_backing_off);
            if let Some(memory) = led.memory.take_if(|_| has_changed || led.next_turn_at <= now) {
                led.seen = seen;
                self.queue.borrow_mut().push_back(QueuedTurn { id, generation, log, memory });
                self.queued.notify_one();
            }
        }
        all_led.is_empty()
    }

    fn watch_backlog(&self) {
        let backlog = self.sizes().backlog;
        // Each partition may hold back one chunk in any case.
        let chunks_max = BACKLOG_CHUNKS_MAX + self.led.borrow().len() as u64;
        let lowest = self.lowest_backlog.get().filter(|(lowest, _)| *lowest <= backlog);
        let is_large = backlog > chunks_max * self.node.options.chunk_bytes as u64;
        self.lowest_backlog.set(is_large.then(|| lowest.unwrap_or((backlog, self.node.now()))));
    }

    async fn take_turns(&self) {
        loop {
            let Some(QueuedTurn { id, generation, log, mut memory }) = self.queue.borrow_mut().pop_front()
            else {
                self.queued.notified().await;
                continue;
            };
            let turn = Turn { node: self.node, buckets: self.buckets, reader: self.reader, id, log };
            let outcome = turn.run(&mut memory).await;
            let mut all_led = self.led.borrow_mut();
            let Some(led) = all_led.get_mut(&id).filter(|led| led.generation == generation) else { continue };
            let pause = match outcome {
                Ok(pause) => {
                    led.failure_count = 0;
                    pause.min(PAUSE_MAX)
                }
                Err(failure) => {
                    tracing::debug!(partition = %id, failure, "a turn of the archive has failed");
                    led.failure_count = led.failure_count.saturating_add(1);
                    led.last_failure = failure;
                    (RETRY_PAUSE_MIN * (1 << led.failure_count.min(16))).min(RETRY_PAUSE_MAX)
                }
            };
            led.sizes = memory.sizes;
            led.next_turn_at = self.node.now().after(pause);
            // The uploads of a backlog must not wait for the next tick.
            if pause.is_zero() && memory.sizes.backlog >= self.node.options.chunk_bytes as u64 {
                self.queue.borrow_mut().push_back(QueuedTurn { id, generation, log, memory });
            } else {
                led.memory = Some(memory);
            }
        }
    }

    /// Finds the partitions that have objects although their logs are no longer tiered, or were deleted.
    async fn survey_bucket(&self) {
        let mut pause = IDLE_TICK;
        let mut reported_orphans = BTreeSet::new();
        loop {
            self.node.sleep(pause).await;
            if self.node.catalog().archive().is_some() {
                // The regular check of the bucket reports a failure.
                let interval = self.node.options.deletion_delay / SURVEYS_PER_DELAY;
                let result = self.survey(&mut reported_orphans).await;
                pause = result.map_or(RETRY_PAUSE_MAX.min(interval), |()| interval).max(IDLE_TICK);
            }
        }
    }

    async fn survey(&self, reported_orphans: &mut BTreeSet<PartitionId>) -> Result<(), Failure> {
        let bucket = self.buckets.get().await?;
        for id in bucket.partitions().await? {
            match self.node.catalog().lifecycle(id) {
                PartitionLifecycle::Live if id != PartitionId::CORE => {
                    _ = self.candidates.borrow_mut().insert(id)
                }
                PartitionLifecycle::Deleted if self.node.leader_generation(PartitionId::CORE).is_some() => {
                    Collector { node: self.node, bucket: &bucket, id }.delete_all().await?;
                }
                // The consistent core has lost the creation of an orphan, which an operator can give a name again.
                PartitionLifecycle::Orphan if reported_orphans.insert(id) => tracing::warn!(
                    partition = %id,
                    "the bucket has objects of an orphaned partition under the prefix {id}, and keeps them"
                ),
                _ => {}
            }
        }
        Ok(())
    }
}
