//! [`OpenLogs`]: keeps log handles up to date when partitions are added to their logs.
//!
//! While an application holds a [`Log`](crate::Log), its backend (the embedded node or the network client) runs a
//! *refresh round* once a second. A round asks the consistent core when any log last gained partitions. It then queries
//! only the open logs whose list of partitions is older than that. The timers of the backend's clock drive the rounds,
//! so they need no executor.

use crate::clock::Timer;
use crate::{Cluster, Error, Pending};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tidelog_metadata::{LogInfo, PartitionIds, Query, QueryResponse};
use tidelog_types::LogId;

/// The interval between two refresh rounds.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a round in progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of logs that are queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 256;

/// The open logs of one backend. It keeps neither the logs nor the backend alive.
#[derive(Debug, Default)]
pub struct OpenLogs(Mutex<Weak<Refresher>>);

/// The list of partitions of one log, shared by all handles of that log.
#[derive(Debug)]
pub(crate) struct Layout {
    log: LogId,
    state: Mutex<LayoutState>,
    /// The number of partitions in `state`, which a writer needs for every record.
    partition_count: AtomicU32,
    /// Keeps the refresh rounds running while this layout exists.
    refresher: Arc<Refresher>,
}

#[derive(Debug, Default)]
struct LayoutState {
    partitions: PartitionIds,
    /// The version of the core's partition map as of which `partitions` is known to be complete.
    known_version: u64,
}

/// Runs the refresh rounds of one backend.
#[derive(Debug)]
struct Refresher {
    cluster: Cluster,
    layouts: Arc<Layouts>,
    schedule: Mutex<Schedule>,
}

#[derive(Debug, Default)]
struct Schedule {
    /// The timer for the next call of `Refresher::tick`. Dropping it would cancel that call.
    _timer: Option<Timer>,
    /// The refresh round in progress.
    round: Option<Pending<()>>,
}

type Layouts = Mutex<BTreeMap<LogId, Weak<Layout>>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpenLogs {
    /// Returns the shared layout of a log, after updating it from `info`.
    pub(crate) fn layout(&self, cluster: &Cluster, info: &LogInfo) -> Arc<Layout> {
        let mut current_refresher = lock(&self.0);
        let refresher = current_refresher.upgrade().unwrap_or_else(|| {
            let cluster = cluster.clone().within(REFRESH_INTERVAL);
            let refresher =
                Arc::new(Refresher { cluster, layouts: Arc::default(), schedule: Mutex::default() });
            refresher.schedule_tick(REFRESH_INTERVAL, None);
            refresher
        });
        *current_refresher = Arc::downgrade(&refresher);
        let existing = lock(&refresher.layouts).get(&info.id).and_then(Weak::upgrade);
        let layout = existing.unwrap_or_else(|| {
            Arc::new(Layout {
                log: info.id,
                state: Mutex::default(),
                partition_count: AtomicU32::new(0),
                refresher,
            })
        });
        layout.update(Some(info), info.version);
        lock(&layout.refresher.layouts).insert(info.id, Arc::downgrade(&layout));
        layout
    }
}

impl Layout {
    #[inline]
    pub(crate) fn partition_count(&self) -> u32 {
        self.partition_count.load(Ordering::Acquire)
    }

    pub(crate) fn with_partitions<T>(&self, f: impl FnOnce(&PartitionIds) -> T) -> T {
        f(&lock(&self.state).partitions)
    }

    /// Records the state of the log as of this version of the partition map, unless a later state is already known.
    /// Without `info`, because the log is deleted or may not be read, only the version advances.
    pub(crate) fn update(&self, info: Option<&LogInfo>, version: u64) {
        let LayoutState { partitions, known_version } = &mut *lock(&self.state);
        // The number of partitions never decreases, because callers rely on a count that they have already seen.
        let is_newer =
            |info: &&LogInfo| (info.partitions.len(), version) > (partitions.len(), *known_version);
        if let Some(info) = info.filter(is_newer) {
            partitions.clone_from(&info.partitions);
            self.partition_count.store(partitions.len(), Ordering::Release);
        }
        *known_version = version.max(*known_version);
    }
}

impl Drop for Layout {
    fn drop(&mut self) {
        let mut layouts = lock(&self.refresher.layouts);
        // The log may have been opened again meanwhile, in which case the entry belongs to a new layout and must stay.
        if layouts.get(&self.log).is_some_and(|layout| layout.strong_count() == 0) {
            layouts.remove(&self.log);
        }
    }
}

impl Refresher {
    /// Polls the round in progress, or starts a new round, and sets the timer for the next call.
    fn tick(self: &Arc<Self>) {
        let in_progress = lock(&self.schedule).round.take();
        let mut round = in_progress.unwrap_or_else(|| {
            Pending::from_future(refresh(self.cluster.clone(), Arc::clone(&self.layouts)))
        });
        match Pin::new(&mut round).poll(&mut Context::from_waker(Waker::noop())) {
            // Errors are ignored, because the next round retries.
            Poll::Ready(_) => self.schedule_tick(REFRESH_INTERVAL, None),
            Poll::Pending => self.schedule_tick(POLL_INTERVAL, Some(round)),
        }
    }

    fn schedule_tick(self: &Arc<Self>, delay: Duration, round: Option<Pending<()>>) {
        let clock = self.cluster.backend().clock();
        let mut schedule = lock(&self.schedule);
        let waker = Arc::new(TickWaker(Arc::downgrade(self))).into();
        *schedule = Schedule { _timer: Some(clock.wake_at(clock.now().after(delay), waker)), round };
    }
}

/// Calls `Refresher::tick` when its timer fires, if the refresher still exists.
struct TickWaker(Weak<Refresher>);

impl Wake for TickWaker {
    fn wake(self: Arc<Self>) {
        self.0.upgrade().iter().for_each(Refresher::tick);
    }
}

/// Runs one refresh round. It holds no strong reference to a layout while it waits, so dropping the last log handle
/// cancels the round.
async fn refresh(cluster: Cluster, layouts: Arc<Layouts>) -> Result<(), Error> {
    // The version of the partition map in which any log last gained partitions.
    let QueryResponse::LastGrowthVersion(growth_version) =
        cluster.query_core(Query::LastGrowthVersion).await?
    else {
        return Err(Error::unexpected_reply());
    };
    let mut stale_layouts = Vec::from_iter(lock(&layouts).iter().map(|(log, layout)| (*log, layout.clone())));
    stale_layouts.retain(|(_, layout)| {
        layout.upgrade().is_some_and(|layout| lock(&layout.state).known_version < growth_version)
    });
    for chunk in stale_layouts.chunks(CONCURRENT_QUERIES_MAX) {
        let queries = Vec::from_iter(
            chunk.iter().map(|(log, layout)| (cluster.query_core(Query::LogById(*log)), layout)),
        );
        for (response, layout) in queries {
            let info = match response.await {
                Ok(QueryResponse::Log(view)) => view.map(|view| view.info),
                Err(error) if error.is_denied() => None,
                _ => continue,
            };
            layout.upgrade().inspect(|layout| layout.update(info.as_ref(), growth_version));
        }
    }
    Ok(())
}
