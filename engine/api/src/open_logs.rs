//! [`OpenLogs`]: keeps the handles of logs informed of added partitions.
//!
//! While a program has a [`Log`](crate::Log), its back-end asks the consistent core once a second whether any log has
//! grown. Only then does it ask for each open log. The timers of the back-end's clock drive this, so it needs no executor.

use crate::clock::Timer;
use crate::{Cluster, Error, Pending};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tidelog_metadata::{Answer, LogInfo, PartitionIds, Query};
use tidelog_types::LogId;

/// The pause between two rounds of questions, and between two looks for the answers of a round.
const ASK_EVERY: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The most logs that are asked for at a time.
const ASKED_AT_ONCE: usize = 256;

/// The open logs of one back-end. It does not keep them, or the back-end, alive.
#[derive(Debug, Default)]
pub struct OpenLogs(Mutex<Weak<Refresher>>);

/// The partitions of one log. All handles of the log share them.
#[derive(Debug)]
pub(crate) struct Layout {
    log: LogId,
    /// The partitions, and a version of the map in which the log had no others.
    known: Mutex<(PartitionIds, u64)>,
    refresher: Arc<Refresher>,
}

#[derive(Debug)]
struct Refresher {
    cluster: Cluster,
    layouts: Arc<Layouts>,
    /// The next turn, and the round that is under way.
    next: Mutex<(Option<Timer>, Option<Pending<()>>)>,
}

type Layouts = Mutex<BTreeMap<LogId, Weak<Layout>>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpenLogs {
    /// Returns the shared layout of a log, which learns from `info`.
    pub(crate) fn layout(&self, cluster: &Cluster, info: &LogInfo) -> Arc<Layout> {
        let mut shared = lock(&self.0);
        let refresher = shared.upgrade().unwrap_or_else(|| {
            let cluster = cluster.clone().within(ASK_EVERY);
            let refresher = Arc::new(Refresher { cluster, layouts: Arc::default(), next: Mutex::default() });
            refresher.turn_after(ASK_EVERY, None);
            refresher
        });
        *shared = Arc::downgrade(&refresher);
        let known = lock(&refresher.layouts).get(&info.id).and_then(Weak::upgrade);
        let layout =
            known.unwrap_or_else(|| Arc::new(Layout { log: info.id, known: Mutex::default(), refresher }));
        layout.learn(Some(info), info.version);
        lock(&layout.refresher.layouts).insert(info.id, Arc::downgrade(&layout));
        layout
    }
}

impl Layout {
    pub(crate) fn with<T>(&self, look: impl FnOnce(&PartitionIds) -> T) -> T {
        look(&lock(&self.known).0)
    }

    /// Takes the state of the log in this version of the map, unless a later one is known.
    pub(crate) fn learn(&self, info: Option<&LogInfo>, version: u64) {
        let (partitions, known) = &mut *lock(&self.known);
        // The number never falls, because callers rely on one that they were told.
        let is_news = |info: &&LogInfo| (info.partitions.len(), version) > (partitions.len(), *known);
        if let Some(info) = info.filter(is_news) {
            partitions.clone_from(&info.partitions);
        }
        *known = version.max(*known);
    }
}

impl Drop for Layout {
    fn drop(&mut self) {
        let mut layouts = lock(&self.refresher.layouts);
        // The log may have been opened again meanwhile.
        if layouts.get(&self.log).is_some_and(|layout| layout.strong_count() == 0) {
            layouts.remove(&self.log);
        }
    }
}

impl Refresher {
    fn turn(self: &Arc<Self>) {
        let begun = lock(&self.next).1.take();
        let mut round = begun.unwrap_or_else(|| {
            Pending::from_future(refresh(self.cluster.clone(), Arc::clone(&self.layouts)))
        });
        match Pin::new(&mut round).poll(&mut Context::from_waker(Waker::noop())) {
            // The next round makes up for one that has failed.
            Poll::Ready(_) => self.turn_after(ASK_EVERY, None),
            Poll::Pending => self.turn_after(LOOK_EVERY, Some(round)),
        }
    }

    fn turn_after(self: &Arc<Self>, pause: Duration, round: Option<Pending<()>>) {
        let (clock, mut next) = (self.cluster.backend().clock(), lock(&self.next));
        let waker = Arc::new(TurnWaker(Arc::downgrade(self))).into();
        *next = (Some(clock.wake_at(clock.now().after(pause), waker)), round);
    }
}

struct TurnWaker(Weak<Refresher>);

impl Wake for TurnWaker {
    fn wake(self: Arc<Self>) {
        self.0.upgrade().iter().for_each(Refresher::turn);
    }
}

/// One round. It holds no layout while it waits, so the drop of the last handle ends it.
async fn refresh(cluster: Cluster, layouts: Arc<Layouts>) -> Result<(), Error> {
    let Answer::Growth(grown) = cluster.ask(Query::Growth).await? else { return Err(Error::mismatched()) };
    let mut behind = Vec::from_iter(lock(&layouts).iter().map(|(log, layout)| (*log, layout.clone())));
    behind.retain(|(_, layout)| layout.upgrade().is_some_and(|layout| lock(&layout.known).1 < grown));
    for some in behind.chunks(ASKED_AT_ONCE) {
        let asked =
            Vec::from_iter(some.iter().map(|(log, layout)| (cluster.ask(Query::LogById(*log)), layout)));
        for (answer, layout) in asked {
            let info = match answer.await {
                Ok(Answer::Log(view)) => view.map(|view| view.info),
                Err(error) if error.is_denied() => None,
                _ => continue,
            };
            layout.upgrade().inspect(|layout| layout.learn(info.as_ref(), grown));
        }
    }
    Ok(())
}
