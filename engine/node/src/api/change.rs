//! Futures that wait for a change of the node's state: a leader becomes known, the node starts serving, or it ends.
//!
//! Each wait is a future that any executor can run or spawn. A thread without an executor calls `wait`, or
//! `wait_timeout` with a bound. A wait that is dropped, or whose time is up, leaves nothing behind.

use crate::api::backend::EmbeddedBackend;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::life_cycle::LifeCycle;
use crate::mailbox::own_thread::assert_may_wait;
use crate::model::error::Error;
use crate::request::{RequestError, UnavailableReason};
use atomic_waker::AtomicWaker;
use core::pin::Pin;
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_api::Pending;
use tidelog_io::wait_on_this_thread;
use tidelog_types::NodeId;

/// Waits until this node knows the leader of a partition.
pub(crate) fn leader_known(replica: Arc<EmbeddedBackend>) -> Pending<NodeId> {
    let waker = Arc::<AtomicWaker>::default();
    let known = std::future::poll_fn(move |cx| {
        let life_cycle = replica.inbox.life_cycle();
        // Register before checking, so that a change in between is not missed.
        life_cycle.wake_at_change(&waker, cx);
        let leader = replica.marks.leadership().and_then(|known| known.leader);
        match (leader, life_cycle.outcome()) {
            (_, Some(_)) => Poll::Ready(Err(replica.inbox.ended().into())),
            (Some(leader), None) => Poll::Ready(Ok(leader)),
            (None, None) => Poll::Pending,
        }
    });
    Pending::from_future(known).with_timeout_error(|time_max| {
        let why = format!(
            "this node has not learned the leader of the partition within {time_max:?}: a majority of the partition's nodes must run and be connected"
        );
        RequestError::unavailable(UnavailableReason::Late, why).into()
    })
}

/// The wait for the node to serve its log, from [`crate::Engine::wait_serving`]. It does not keep the engine
/// open.
#[must_use = "it waits when it is awaited, or by its wait()"]
pub struct WaitServing<F> {
    inbox: Inbox,
    waker: Arc<AtomicWaker>,
    told: F,
    /// The last obstacle that was passed to `told`.
    why: Option<String>,
}

// No field is structurally pinned.
impl<F> Unpin for WaitServing<F> {}

impl<F: FnMut(&str)> WaitServing<F> {
    pub(crate) fn new(inbox: Inbox, told: F) -> WaitServing<F> {
        WaitServing { inbox, waker: Arc::default(), told, why: None }
    }

    /// Blocks this thread until the node serves its log.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if the node has ended: [`crate::Engine::join`] returns the reason.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(self) -> Result<(), tidelog_api::Error> {
        self.wait_timeout(Duration::MAX)
    }

    /// Blocks this thread until the node serves its log, for `time_max` at most.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if the node does not serve its log by then, or has ended.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(mut self, time_max: Duration) -> Result<(), tidelog_api::Error> {
        assert_may_wait("WaitServing::wait");
        wait_on_this_thread(Some(time_max), |cx| Pin::new(&mut self).poll(cx)).unwrap_or_else(|| {
            let why = self.why.as_deref().unwrap_or("it is starting");
            let why = format!("this node has not served its log within {time_max:?}: {why}");
            Err(RequestError::unavailable(UnavailableReason::Late, why).into())
        })
    }
}

impl<F: FnMut(&str)> Future for WaitServing<F> {
    type Output = Result<(), tidelog_api::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let WaitServing { inbox, waker, told, why } = &mut *self;
        let life_cycle = inbox.life_cycle();
        // Register before checking, so that a change in between is not missed.
        life_cycle.wake_at_change(waker, cx);
        match (life_cycle.serving(), life_cycle.outcome()) {
            (_, Some(_)) => Poll::Ready(Err(inbox.ended().into())),
            (Some(Ok(())), None) => Poll::Ready(Ok(())),
            (Some(Err(now)), None) => {
                if why.as_ref() != Some(&now) {
                    told(&now);
                    *why = Some(now);
                }
                Poll::Pending
            }
            (None, None) => Poll::Pending,
        }
    }
}

/// The wait for the node's end, from [`crate::Engine::ended`]. It does not keep the engine open.
#[derive(Debug)]
#[must_use = "it waits when it is awaited, or by its wait_timeout()"]
pub struct Ended {
    life_cycle: Arc<LifeCycle>,
    waker: Arc<AtomicWaker>,
}

impl Ended {
    pub(crate) fn new(life_cycle: Arc<LifeCycle>) -> Ended {
        Ended { life_cycle, waker: Arc::default() }
    }

    /// Blocks this thread until the node has ended, for at most `time_max`. Returns `None` on a timeout.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait_timeout(mut self, time_max: Duration) -> Option<Result<(), Error>> {
        assert_may_wait("Ended::wait_timeout");
        wait_on_this_thread(Some(time_max), |cx| Pin::new(&mut self).poll(cx))
    }
}

impl Future for Ended {
    /// The same outcome that [`crate::Engine::join`] returns.
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.life_cycle.wake_at_change(&self.waker, cx);
        self.life_cycle.outcome().map_or(Poll::Pending, Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::inbox::inbox;
    use std::sync::Mutex;
    use std::task::Waker;
    use tidelog_io::{BackEnd, IoOptions, open_back_end};

    #[test]
    fn each_obstacle_is_told_once_until_the_log_is_served() {
        let io = open_back_end(BackEnd::Blocking, &IoOptions::small()).unwrap();
        let life_cycle = Arc::<LifeCycle>::default();
        let (inbox, _commands) = inbox(1, io.waker(), Arc::clone(&life_cycle));
        let told = Mutex::new(Vec::new());
        let serves =
            || WaitServing::new(inbox.clone(), |why: &str| told.lock().unwrap().push(why.to_owned()));
        let mut waiting = serves();
        let mut poll = || Pin::new(&mut waiting).poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        for why in ["not formed", "not formed", "refused"] {
            life_cycle.publish_serving(Err(why.into()));
            assert!(poll().is_pending() && poll().is_pending());
        }
        assert_eq!(*told.lock().unwrap(), ["not formed", "refused"]);
        let late = serves().wait_timeout(Duration::from_millis(1)).unwrap_err();
        assert!(late.to_string().ends_with(": refused"), "{late}");

        std::thread::scope(|scope| {
            let waits = scope.spawn(|| serves().wait());
            life_cycle.publish_serving(Ok(()));
            waits.join().unwrap().unwrap();
            assert_eq!(poll(), Poll::Ready(Ok(())));
            scope.spawn(|| life_cycle.end(Ok(()))).join().unwrap();
        });
        let ended = serves().wait().unwrap_err();
        assert!(matches!(
            ended.refusal(),
            Some(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. })
        ));
    }
}
