//! [`Lease`]: a resource that a program holds for as long as it stays alive and reachable.
//!
//! One thread renews all leases of a program. It renews a lease after a third of its time, and includes the other
//! leases that are due soon in the same request.

use crate::consistent_core::{ConsistentCore, ask, await_answer};
use crate::reads::Target;
use crate::{ClientRequest, Error, Pending};
use core::future::{Future, poll_fn};
use core::pin::{Pin, pin};
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::{Context, Poll};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;
use tidelog_api::backend::Clock;
use tidelog_io::wait_on_this_thread;
use tidelog_metadata::{Answer, Command, ITEMS_MAX, LeaseView, Outcome, Query};
use tidelog_protocol::{Level, Reply};
use tidelog_types::{Fence, Monotonic, ResourceId};

/// A holder treats its lease as expired `1 / DRIFT` of the lease's time early, because the clocks of two hosts run at
/// different rates.
const DRIFT: u32 = 100;
/// A lease is renewed after `1 / KEPT_AFTER` of its time.
const KEPT_AFTER: u32 = 3;
/// The interval at which the revocation of a released lease is retried until it is acknowledged.
const REVOKED_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The shortest interval between two attempts to renew a lease.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Another program holds the resource.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{holder:?} holds the resource")]
pub struct ResourceHeld {
    /// The name of that program.
    pub holder: String,
}

/// The keeper's state of one lease.
#[derive(Debug)]
struct LeaseState {
    time: Duration,
    /// The expiry time, by this host's clock.
    until: Monotonic,
    /// The time of the next renewal.
    next: Monotonic,
    ended: Vec<futures_channel::oneshot::Sender<()>>,
    /// Whether the program has dropped the lease.
    released: bool,
}

/// Returns the expiry time and the next renewal time of a lease, whose grant or renewal was requested at `sent`.
fn expiry_and_renewal(sent: Monotonic, time: Duration) -> (Monotonic, Monotonic) {
    (sent.after(time - time / DRIFT), sent.after(time / KEPT_AFTER))
}

/// Renews leases on its own thread, until there are none.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewer {
    leases: Mutex<BTreeMap<u64, LeaseState>>,
    thread: OnceLock<Thread>,
    /// Tells the thread to check the leases again.
    changed: AtomicBool,
    clock: Clock,
}

/// A renewal or revocation in flight.
pub(crate) struct PendingRenewal {
    leases: Vec<u64>,
    sent: Monotonic,
    answer: Pending<Reply>,
}

impl LeaseRenewer {
    pub(crate) fn new(clock: Clock) -> LeaseRenewer {
        LeaseRenewer { clock, ..LeaseRenewer::default() }
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, LeaseState>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the minimum time for which a lease is still held, or zero if it has ended.
    fn left(&self, token: u64) -> Duration {
        self.lock().get(&token).map_or(Duration::ZERO, |lease| lease.until.since(self.clock.now()))
    }

    fn wake(&self) {
        self.changed.store(true, Ordering::Release);
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    /// Runs the keeper's thread. It ends when there is no lease and no handle that could add one.
    fn run(keeper: Arc<LeaseRenewer>, core: &ConsistentCore) {
        let mut said: Vec<PendingRenewal> = Vec::new();
        keeper.thread.get_or_init(std::thread::current);
        loop {
            let wait = match keeper.turn(core, &mut said) {
                Some(wait) => wait,
                None => {
                    let _known = core.client.keeper();
                    if keeper.is_finished() {
                        drop(keeper);
                        return;
                    }
                    Duration::from_secs(1)
                }
            };
            wait_on_this_thread(Some(wait), |cx| {
                if keeper.poll_answers(&mut said, cx) { Poll::Ready(()) } else { Poll::Pending }
            });
        }
    }

    /// Whether the thread may end. The caller holds the client's lock on the keeper, so no new handle can appear.
    ///
    /// A lease may have been granted and dropped since the last turn. It has no handle, and must still be revoked.
    fn is_finished(self: &Arc<LeaseRenewer>) -> bool {
        Arc::strong_count(self) == 1 && self.lock().is_empty()
    }

    /// Handles the answers that have arrived. Returns whether there were any, or the leases have changed.
    pub(crate) fn poll_answers(&self, said: &mut Vec<PendingRenewal>, cx: &mut Context<'_>) -> bool {
        let before = said.len();
        said.retain_mut(|said| {
            let answer = Pin::new(&mut said.answer).poll(cx);
            answer.map(|answer| self.hear(said, answer.ok())).is_pending()
        });
        self.changed.swap(false, Ordering::Acquire) || said.len() < before
    }

    /// Sends the renewals and revocations that are due. Returns the time until the next turn, or `None` if there are no
    /// leases.
    pub(crate) fn turn(&self, core: &ConsistentCore, said: &mut Vec<PendingRenewal>) -> Option<Duration> {
        let mut leases = self.lock();
        let now = self.clock.now();
        // The holder learns of the expiry before another program can get the lease.
        leases.retain(|_, lease| lease.until > now);
        for (id, lease) in leases.iter_mut().filter(|(_, lease)| lease.released && lease.next <= now) {
            lease.next = now.after(REVOKED_AGAIN_AFTER);
            let answer = core.client.request(ClientRequest::command(&Command::Revoke(*id)));
            said.push(PendingRenewal { leases: vec![*id], sent: now, answer });
        }
        if leases.values().any(|lease| !lease.released && lease.next <= now) {
            let mut due = Vec::new();
            let ends = leases.values().map(|lease| lease.until).min().unwrap_or(now);
            // Leases that are due soon join the same request.
            let soon = |lease: &LeaseState| {
                !lease.released && lease.next <= now.after(lease.time / (2 * KEPT_AFTER))
            };
            for (id, lease) in leases.iter_mut().filter(|(_, lease)| soon(lease)).take(ITEMS_MAX) {
                due.push(*id);
                lease.next = now.after(AGAIN_AFTER.max(lease.time / 10));
            }
            let mut keep =
                ClientRequest::command(&Command::Keep(due.clone())).within(ends.since(now).max(AGAIN_AFTER));
            // A lease is renewed after a third of its time, so an earlier attempt has failed or still waits.
            let is_late = due.iter().any(|id| leases[id].until.since(now) < leases[id].time * 3 / 5);
            keep.lane = is_late.then_some(crate::request::URGENT_LANE);
            said.push(PendingRenewal { leases: due, sent: now, answer: core.client.request(keep) });
        }
        let next = leases.values().map(|lease| lease.next.min(lease.until)).min();
        next.map(|next| next.since(now).max(Duration::from_millis(1)))
    }

    /// Handles the answer to a renewal or revocation. With `None` the outcome is unknown, and the request is repeated
    /// later.
    fn hear(&self, said: &PendingRenewal, answer: Option<Reply>) {
        let result = match answer {
            Some(Reply::Appended { result, .. }) => result.ok(),
            _ => None,
        };
        let mut leases = self.lock();
        let lost = match result.as_deref().and_then(Outcome::decode) {
            Some(Outcome::Lost(lost)) => lost,
            Some(Outcome::Done { .. }) => said.leases.clone(), // they were revoked
            _ => return,
        };
        for id in &said.leases {
            if lost.contains(id) {
                leases.remove(id);
            } else if let Some(lease) = leases.get_mut(id) {
                let (until, next) = expiry_and_renewal(said.sent, lease.time);
                (lease.until, lease.next) = (lease.until.max(until), lease.next.max(next));
            }
        }
    }
}

/// A lease that is renewed until it is dropped, or until no node of the cluster has answered for its whole time.
///
/// A lease alone is not mutual exclusion: a program can be paused, and resume after another one has got the resource.
/// So every append that relies on the lease carries [`Lease::fence`]. A partition refuses it once an append of a later
/// holder is in its log. A new holder therefore appends a record to each partition that it will rely on, before it
/// reads there.
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
/// use tidelog_client::{Client, ClientOptions, PartitionId, writes::AppendOptions};
/// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
/// let lease = client.consistent_core().lease("printer", Duration::from_secs(10)).wait()??;
/// let options = AppendOptions::new().fence(lease.fence());
/// client.partition_by_id(PartitionId(0)).append_with(options, "page 1").wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Lease {
    core: ConsistentCore,
    keeper: Arc<LeaseRenewer>,
    fence: Fence,
}

impl ConsistentCore {
    /// Acquires a lease on a resource, unless another program holds it. The lease expires when this program has been
    /// silent for `time`, which is 1 second to 1 hour.
    pub fn lease(&self, resource: impl Into<String>, time: Duration) -> Pending<Result<Lease, ResourceHeld>> {
        let (core, resource) = (self.clone(), resource.into());
        Pending::from_future(async move {
            let (holder, time_ms) = (core.client.shared.random_name(), milliseconds(time));
            core.hold(Command::Grant { resource, holder, time_ms }, time).await
        })
    }

    /// Acquires a lease as soon as the resource is free. Keeps waiting while others hold it, and while no node answers.
    pub fn lease_when_free(&self, resource: impl Into<String>, time: Duration) -> Pending<Lease> {
        let (core, resource) = (self.clone(), resource.into());
        Pending::from_future(async move {
            let mut has_waited = false;
            loop {
                match core.lease(resource.clone(), time).await {
                    Ok(Ok(lease)) => return Ok(lease),
                    Ok(Err(_)) => {}
                    Err(error) if error.is_transient() && has_waited => {}
                    Err(error) => return Err(error),
                }
                has_waited = true;
                core.wait_until_free(resource.clone()).await?;
            }
        })
    }

    /// Waits until a resource is free, even while no node answers. Another program may still acquire it first.
    pub fn wait_until_free(&self, resource: impl Into<String>) -> Pending<()> {
        let (core, resource) = (self.clone(), resource.into());
        Pending::from_future(async move {
            loop {
                match await_answer(&core.client, Query::Free(resource.clone())).await {
                    Ok(Some(_)) => return Ok(()),
                    Ok(None) => {}
                    Err(error) if error.is_transient() => {}
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Sends a command that grants a lease, and renews the lease from then on.
    pub(crate) async fn hold(
        &self,
        command: Command,
        time: Duration,
    ) -> Result<Result<Lease, ResourceHeld>, Error> {
        let sent = self.client.shared.clock.now();
        let fence = match self.granted(command).await? {
            Ok((resource, token)) => Fence { resource, token },
            Err(held) => return Ok(Err(held)),
        };
        let (until, next) = expiry_and_renewal(sent, time);
        let keeper = self.keeper()?;
        keeper
            .lock()
            .insert(fence.token, LeaseState { time, until, next, ended: Vec::new(), released: false });
        keeper.wake();
        Ok(Ok(Lease { core: self.clone(), keeper, fence }))
    }

    /// Sends a command that grants a lease, without starting renewals. Returns the resource's number and the lease's
    /// token.
    ///
    /// The same command gets the same lease, so it is sent again if its outcome is unknown.
    async fn granted(&self, command: Command) -> Result<Result<(ResourceId, u64), ResourceHeld>, Error> {
        match self.outcome(command).await? {
            Outcome::Granted { lease, resource } => Ok(Ok((resource, lease))),
            Outcome::Held { holder } => Ok(Err(ResourceHeld { holder })),
            _ => Err(Error::mismatched()),
        }
    }

    /// Acquires a lease that the caller renews itself, with [`ConsistentCore::keep`]. Returns its fence. `holder` must
    /// be unique to this program: another request under the same name gets the same lease.
    pub fn grant(
        &self,
        resource: impl Into<String>,
        holder: impl Into<String>,
        time: Duration,
    ) -> Pending<Result<Fence, ResourceHeld>> {
        let (resource, holder, time_ms) = (resource.into(), holder.into(), milliseconds(time));
        let core = self.clone();
        Pending::from_future(async move {
            let granted = core.granted(Command::Grant { resource, holder, time_ms }).await?;
            Ok(granted.map(|(resource, token)| Fence { resource, token }))
        })
    }

    /// Renews the leases with these tokens for their full time. Returns the tokens of those that have ended.
    pub fn keep(&self, tokens: impl Into<Vec<u64>>) -> Pending<Vec<u64>> {
        let (core, tokens) = (self.clone(), tokens.into());
        Pending::from_future(async move {
            let mut ended = Vec::new();
            for tokens in tokens.chunks(ITEMS_MAX) {
                match core.outcome(Command::Keep(tokens.to_vec())).await? {
                    Outcome::Lost(lost) => ended.extend(lost),
                    _ => return Err(Error::mismatched()),
                }
            }
            Ok(ended)
        })
    }

    /// Ends the lease with this token, and deletes the keys attached to it. Does nothing if the lease has ended.
    pub fn revoke(&self, token: u64) -> Pending<u64> {
        self.command(Command::Revoke(token))
    }

    /// Every lease that has not ended.
    pub fn leases(&self) -> Pending<Vec<LeaseView>> {
        self.all(Query::Leases(0), |answer| match answer {
            Answer::Leases { leases, more } => {
                let last = leases.last().filter(|_| more).map(|last| Query::Leases(last.lease));
                Some((leases, last))
            }
            _ => None,
        })
    }

    /// Returns the number that fences use for the named resource, or `None` if the core does not know it. `jobs#3` is
    /// task 3 of the group `jobs`.
    ///
    /// Numbers never change, so a node that knows the name answers locally, even while the core has no leader.
    pub fn resource(&self, name: impl Into<String>) -> Pending<Option<ResourceId>> {
        let (client, query) = (self.client.clone(), Query::Resource(name.into()));
        Pending::from_future(async move {
            for level in [Level::Local, Level::Linearizable] {
                match ask(&client, &query, level, Target::Leader).await? {
                    Answer::Resource { number: None, .. } => {}
                    Answer::Resource { number, .. } => return Ok(number),
                    _ => return Err(Error::mismatched()),
                }
            }
            Ok(None)
        })
    }

    /// Returns this client's lease keeper, and starts its thread if there is none.
    fn keeper(&self) -> Result<Arc<LeaseRenewer>, Error> {
        let mut known = self.client.keeper();
        if let Some(keeper) = known.upgrade() {
            return Ok(keeper);
        }
        let keeper = Arc::new(LeaseRenewer::new(self.client.shared.clock.clone()));
        let (own, core) = (Arc::clone(&keeper), self.clone());
        *known = Arc::downgrade(&keeper);
        std::thread::Builder::new()
            .name("tidelog-leases".into())
            .spawn(move || LeaseRenewer::run(own, &core))
            .map_err(|error| Error::Unavailable {
                why: format!("starting the thread that keeps leases: {error}"),
            })?;
        Ok(keeper)
    }
}

pub(crate) fn milliseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

impl Lease {
    /// Returns the fence for appends that rely on this lease.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Returns the fencing token, which is higher than that of every earlier lease.
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// Returns the minimum time for which the lease is still held, by this host's clock, or zero if it has ended. Each
    /// renewal extends it.
    pub fn left(&self) -> Duration {
        self.keeper.left(self.fence.token)
    }

    /// Returns a function that works like `left` and may outlive the lease.
    pub(crate) fn watch_left(&self) -> impl Fn() -> Duration + Send + use<> {
        let (keeper, token) = (Arc::downgrade(&self.keeper), self.fence.token);
        move || keeper.upgrade().map_or(Duration::ZERO, |keeper| keeper.left(token))
    }

    /// Ends the lease now. Without this it ends when it is dropped, in the background.
    pub fn release(self) -> Pending<()> {
        let (core, token) = (self.core.clone(), self.token());
        self.keeper.lock().remove(&token);
        Pending::from_future(async move { core.revoke(token).await.map(|_| ()) })
    }

    /// Awaits `what`. Returns `None` if the lease ends first.
    pub(crate) async fn while_held<T>(&self, what: impl Future<Output = T>) -> Option<T> {
        let (mut what, mut ended) = (pin!(what), self.ended());
        poll_fn(|cx| match what.as_mut().poll(cx) {
            Poll::Ready(came) => Poll::Ready(Some(came)),
            Poll::Pending => Pin::new(&mut ended).poll(cx).map(|_| None),
        })
        .await
    }

    /// Resolves when the lease is over, before another program can have the resource.
    pub fn ended(&self) -> Pending<()> {
        let (sender, over) = futures_channel::oneshot::channel();
        if let Some(lease) = self.keeper.lock().get_mut(&self.fence.token) {
            lease.ended.retain(|sender| !sender.is_canceled());
            lease.ended.push(sender);
        }
        // The sender is dropped when the lease ends.
        Pending::from_future(async move {
            _ = over.await;
            Ok(())
        })
    }
}

impl Drop for Lease {
    /// Revokes the lease in the background.
    fn drop(&mut self) {
        if let Some(lease) = self.keeper.lock().get_mut(&self.fence.token) {
            (lease.released, lease.next) = (true, Monotonic(0));
            self.keeper.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The thread ended after a turn without leases, although a lease had been granted and dropped since that turn.
    #[test]
    fn the_thread_stays_for_a_lease_that_was_dropped_before_its_first_turn() {
        let keeper = Arc::new(LeaseRenewer::default());
        assert!(keeper.is_finished());
        let (time, until, next) = (Duration::from_secs(3600), Monotonic(u64::MAX), Monotonic(0));
        keeper.lock().insert(7, LeaseState { time, until, next, ended: Vec::new(), released: true });
        assert!(!keeper.is_finished());
    }
}
