//! [`Lease`]: a resource that a program holds, for as long as it is there.
//!
//! One thread keeps all leases of a program. It asks when a third of a lease's time is over, and names all those in one
//! request that are due soon.

use crate::consistent_core::{ConsistentCore, Steps, ask_at, await_answer, mismatched};
use crate::driver::Host;
use crate::{ClientError, ClientRequest, Pending};
use core::future::{Future, poll_fn};
use core::pin::{Pin, pin};
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::{Context, Poll};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;
use tidelog_io::wait_on_this_thread;
use tidelog_metadata::{Answer, Command, ITEMS_MAX, LeaseView, Outcome, Query};
use tidelog_protocol::{Level, Reply};
use tidelog_types::{Fence, Monotonic, ResourceId};

/// A holder counts its lease as over by this part of the lease's time earlier than it would be by its own clock: clocks of
/// two hosts do not run equally fast.
const DRIFT: u32 = 100;
/// A lease is kept after this part of its time.
const KEPT_AFTER: u32 = 3;
/// A lease that nobody needs any more is revoked again after this time, until that is acknowledged.
const REVOKED_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Shortest time between two tries to keep a lease.
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Another program holds the resource.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{holder:?} holds the resource")]
pub struct Held {
    /// The name of that program.
    pub holder: String,
}

/// What the thread that keeps leases knows of one.
#[derive(Debug)]
struct Keeping {
    time: Duration,
    /// Until then it is held, by this host's clock.
    until: Monotonic,
    /// It is kept again then.
    next: Monotonic,
    ended: Vec<futures_channel::oneshot::Sender<()>>,
    /// The program does not need it any more.
    released: bool,
}

/// How long a lease lasts that the core has granted or kept: the request was sent at `sent`.
fn lasts(sent: Monotonic, time: Duration) -> (Monotonic, Monotonic) {
    (sent.after(time - time / DRIFT), sent.after(time / KEPT_AFTER))
}

/// Keeps leases, on a thread of its own, until there are none.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    leases: Mutex<BTreeMap<u64, Keeping>>,
    thread: OnceLock<Thread>,
    /// The thread is to look at the leases.
    changed: AtomicBool,
    host: Host,
}

/// Holders were said to be there, and the answer is on its way.
pub(crate) struct Said {
    leases: Vec<u64>,
    sent: Monotonic,
    answer: Pending<Reply>,
}

impl Keeper {
    pub(crate) fn new(host: Host) -> Keeper {
        Keeper { host, ..Keeper::default() }
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Keeping>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For how long a lease is held at least; zero: it is over.
    fn left(&self, token: u64) -> Duration {
        self.lock().get(&token).map_or(Duration::ZERO, |lease| lease.until.since(self.host.now()))
    }

    fn wake(&self) {
        self.changed.store(true, Ordering::Release);
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    /// The thread. It ends when there is no lease, and nobody who could add one.
    fn run(keeper: Arc<Keeper>, core: &ConsistentCore) {
        let mut said: Vec<Said> = Vec::new();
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
                if keeper.take_news(&mut said, cx) { Poll::Ready(()) } else { Poll::Pending }
            });
        }
    }

    /// Whether the thread may end. The caller holds the client's lock on the keeper, so no new handle can appear.
    ///
    /// A lease may have been granted and dropped since the last turn. It has no handle, and must still be revoked.
    fn is_finished(self: &Arc<Keeper>) -> bool {
        Arc::strong_count(self) == 1 && self.lock().is_empty()
    }

    /// Takes the answers that have come. Returns whether there were any, or the leases have changed.
    pub(crate) fn take_news(&self, said: &mut Vec<Said>, cx: &mut Context<'_>) -> bool {
        let before = said.len();
        said.retain_mut(|said| {
            let answer = Pin::new(&mut said.answer).poll(cx);
            answer.map(|answer| self.hear(said, answer.ok())).is_pending()
        });
        self.changed.swap(false, Ordering::Acquire) || said.len() < before
    }

    /// Sends what is due. Returns when there is something to do again; none: there are no leases.
    pub(crate) fn turn(&self, core: &ConsistentCore, said: &mut Vec<Said>) -> Option<Duration> {
        let mut leases = self.lock();
        let now = self.host.now();
        // Whoever holds a lease hears that it is over before anybody else can get it.
        leases.retain(|_, lease| lease.until > now);
        for (id, lease) in leases.iter_mut().filter(|(_, lease)| lease.released && lease.next <= now) {
            lease.next = now.after(REVOKED_AGAIN_AFTER);
            let answer = core.client.request(ClientRequest::command(&Command::Revoke(*id)));
            said.push(Said { leases: vec![*id], sent: now, answer });
        }
        if leases.values().any(|lease| !lease.released && lease.next <= now) {
            let mut due = Vec::new();
            let ends = leases.values().map(|lease| lease.until).min().unwrap_or(now);
            // Those that are due soon go with them.
            let soon =
                |lease: &Keeping| !lease.released && lease.next <= now.after(lease.time / (2 * KEPT_AFTER));
            for (id, lease) in leases.iter_mut().filter(|(_, lease)| soon(lease)).take(ITEMS_MAX) {
                due.push(*id);
                lease.next = now.after(AGAIN_AFTER.max(lease.time / 10));
            }
            let keep =
                ClientRequest::command(&Command::Keep(due.clone())).within(ends.since(now).max(AGAIN_AFTER));
            said.push(Said { leases: due, sent: now, answer: core.client.request(keep) });
        }
        let next = leases.values().map(|lease| lease.next.min(lease.until)).min();
        next.map(|next| next.since(now).max(Duration::from_millis(1)))
    }

    /// What came of it. None: that is not known, and is said again.
    fn hear(&self, said: &Said, answer: Option<Reply>) {
        let result = match answer {
            Some(Reply::Appended { result, .. }) => result,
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
                let (until, next) = lasts(said.sent, lease.time);
                (lease.until, lease.next) = (lease.until.max(until), lease.next.max(next));
            }
        }
    }
}

/// A lease that is kept until it is dropped, or until no node of the cluster has answered for its whole time.
///
/// A lease alone is not mutual exclusion: a program can stand still, and go on when another one has the resource. So every
/// append that relies on the lease names [`Lease::fence`]. A partition refuses it once an append of a later holder is in its log.
/// A new holder therefore appends a record to each partition that it will rely on, before it reads there.
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
/// use tidelog_client::{AppendOptions, Client, ClientOptions, PartitionId};
/// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
/// let lease = client.consistent_core().lease("printer", Duration::from_secs(10)).wait()??;
/// let options = AppendOptions::new().fence(lease.fence());
/// client.append_with(PartitionId(0), options, "page 1").wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Lease {
    core: ConsistentCore,
    keeper: Arc<Keeper>,
    fence: Fence,
}

impl ConsistentCore {
    /// Gets a lease of a resource, if nobody else holds it. It ends by itself when the program was not heard for `time`: 1
    /// second to 1 hour.
    pub fn lease(&self, resource: impl Into<String>, time: Duration) -> Steps<Result<Lease, Held>> {
        let (core, resource) = (self.clone(), resource.into());
        Steps::new(async move {
            let (holder, time_ms) = (core.client.shared.host.random_name(), milliseconds(time));
            core.hold(Command::Grant { resource, holder, time_ms }, time).await
        })
    }

    /// The same once the resource is free: waits for as long as others hold it, also while no node answers.
    pub fn lease_when_free(&self, resource: impl Into<String>, time: Duration) -> Steps<Lease> {
        let (core, resource) = (self.clone(), resource.into());
        Steps::new(async move {
            let mut has_waited = false;
            loop {
                match core.lease(resource.clone(), time).await {
                    Ok(Ok(lease)) => return Ok(lease),
                    Ok(Err(_)) => {}
                    Err(error) if error.is_passing() && has_waited => {}
                    Err(error) => return Err(error),
                }
                has_waited = true;
                core.wait_until_free(resource.clone()).await?;
            }
        })
    }

    /// Waits until nobody holds a resource, also while no node answers. Another program may be faster to get it.
    pub fn wait_until_free(&self, resource: impl Into<String>) -> Steps<()> {
        let (core, resource) = (self.clone(), resource.into());
        Steps::new(async move {
            loop {
                match await_answer(&core.client, Query::Free(resource.clone())).await {
                    Ok(Some(_)) => return Ok(()),
                    Ok(None) => {}
                    Err(error) if error.is_passing() => {}
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Sends a command that grants a lease, and keeps the lease from then on.
    pub(crate) async fn hold(
        &self,
        command: Command,
        time: Duration,
    ) -> Result<Result<Lease, Held>, ClientError> {
        let sent = self.client.shared.host.now();
        let fence = match self.granted(command).await? {
            Ok((resource, token)) => Fence { resource, token },
            Err(held) => return Ok(Err(held)),
        };
        let (until, next) = lasts(sent, time);
        let keeper = self.keeper()?;
        keeper.lock().insert(fence.token, Keeping { time, until, next, ended: Vec::new(), released: false });
        keeper.wake();
        Ok(Ok(Lease { core: self.clone(), keeper, fence }))
    }

    /// Sends a command that grants a lease. Returns the number of the resource, and the lease. Nobody keeps it.
    ///
    /// The same command gets the same lease, so it is sent again if its outcome is unknown.
    async fn granted(&self, command: Command) -> Result<Result<(ResourceId, u64), Held>, ClientError> {
        match self.outcome(command).await? {
            Outcome::Granted { lease, resource } => Ok(Ok((resource, lease))),
            Outcome::Held { holder } => Ok(Err(Held { holder })),
            _ => Err(mismatched()),
        }
    }

    /// Gets a lease that nobody keeps: for programs that do so themselves, with [`ConsistentCore::keep`]. `holder` is a name
    /// that no other program uses: whoever asks again under the same name gets the same lease. Returns its fence.
    pub fn grant(
        &self,
        resource: impl Into<String>,
        holder: impl Into<String>,
        time: Duration,
    ) -> Steps<Result<Fence, Held>> {
        let (resource, holder, time_ms) = (resource.into(), holder.into(), milliseconds(time));
        let core = self.clone();
        Steps::new(async move {
            let granted = core.granted(Command::Grant { resource, holder, time_ms }).await?;
            Ok(granted.map(|(resource, token)| Fence { resource, token }))
        })
    }

    /// Gives leases their whole time again. `tokens`: their tokens. Returns those that have ended.
    pub fn keep(&self, tokens: impl Into<Vec<u64>>) -> Steps<Vec<u64>> {
        let (core, tokens) = (self.clone(), tokens.into());
        Steps::new(async move {
            let mut ended = Vec::new();
            for tokens in tokens.chunks(ITEMS_MAX) {
                match core.outcome(Command::Keep(tokens.to_vec())).await? {
                    Outcome::Lost(lost) => ended.extend(lost),
                    _ => return Err(mismatched()),
                }
            }
            Ok(ended)
        })
    }

    /// Ends a lease, and deletes the keys that go with it. `token`: its token. Nothing happens if it has ended.
    pub fn revoke(&self, token: u64) -> Steps<u64> {
        self.command(Command::Revoke(token))
    }

    /// Every lease that has not ended.
    pub fn leases(&self) -> Steps<Vec<LeaseView>> {
        self.all(Query::Leases(0), |answer| match answer {
            Answer::Leases { leases, more } => {
                let last = leases.last().filter(|_| more).map(|last| Query::Leases(last.lease));
                Some((leases, last))
            }
            _ => None,
        })
    }

    /// The number of a resource in fences, by its name; none if the core does not know it. `jobs#3` is task 3 of the group `jobs`.
    ///
    /// A node that knows the name answers alone, also while the core has no leader: numbers never change.
    pub fn resource(&self, name: impl Into<String>) -> Steps<Option<ResourceId>> {
        let (client, query) = (self.client.clone(), Query::Resource(name.into()));
        Steps::new(async move {
            for level in [Level::Local, Level::Linearizable] {
                match ask_at(&client, &query, level).await? {
                    Answer::Resource { number: None, .. } => {}
                    Answer::Resource { number, .. } => return Ok(number),
                    _ => return Err(mismatched()),
                }
            }
            Ok(None)
        })
    }

    /// The thread that keeps the leases of this client.
    fn keeper(&self) -> Result<Arc<Keeper>, ClientError> {
        let mut known = self.client.keeper();
        if let Some(keeper) = known.upgrade() {
            return Ok(keeper);
        }
        let keeper = Arc::new(Keeper::new(self.client.shared.host.clone()));
        let (own, core) = (Arc::clone(&keeper), self.clone());
        *known = Arc::downgrade(&keeper);
        std::thread::Builder::new()
            .name("tidelog-leases".into())
            .spawn(move || Keeper::run(own, &core))
            .map_err(|error| ClientError::Unavailable {
                why: format!("starting the thread that keeps leases: {error}"),
            })?;
        Ok(keeper)
    }
}

pub(crate) fn milliseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

impl Lease {
    /// The condition for appends that rely on this lease.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// The token: higher than that of every lease before.
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// For how long it is held at least, by the clock of this host; zero: it is over. It grows whenever the lease is kept.
    pub fn left(&self) -> Duration {
        self.keeper.left(self.fence.token)
    }

    /// The same for something that outlives the lease.
    pub(crate) fn watch_left(&self) -> impl Fn() -> Duration + Send + use<> {
        let (keeper, token) = (Arc::downgrade(&self.keeper), self.fence.token);
        move || keeper.upgrade().map_or(Duration::ZERO, |keeper| keeper.left(token))
    }

    /// Ends the lease now. Without this it ends when it is dropped, in the background.
    pub fn release(self) -> Steps<()> {
        let (core, token) = (self.core.clone(), self.token());
        self.keeper.lock().remove(&token);
        Steps::new(async move { core.revoke(token).await.map(|_| ()) })
    }

    /// What comes of it; none: the lease is over first.
    pub(crate) async fn while_held<T>(&self, what: impl Future<Output = T>) -> Option<T> {
        let (mut what, mut ended) = (pin!(what), self.ended());
        poll_fn(|cx| match what.as_mut().poll(cx) {
            Poll::Ready(came) => Poll::Ready(Some(came)),
            Poll::Pending => Pin::new(&mut ended).poll(cx).map(|_| None),
        })
        .await
    }

    /// Resolves when the lease is over, before another program can have the resource.
    pub fn ended(&self) -> Steps<()> {
        let (sender, over) = futures_channel::oneshot::channel();
        if let Some(lease) = self.keeper.lock().get_mut(&self.fence.token) {
            lease.ended.retain(|sender| !sender.is_canceled());
            lease.ended.push(sender);
        }
        // The sender goes with the lease.
        Steps::new(async move {
            _ = over.await;
            Ok(())
        })
    }
}

impl Drop for Lease {
    /// The lease ends, in the background.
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
        let keeper = Arc::new(Keeper::default());
        assert!(keeper.is_finished());
        let (time, until, next) = (Duration::from_secs(3600), Monotonic(u64::MAX), Monotonic(0));
        keeper.lock().insert(7, Keeping { time, until, next, ended: Vec::new(), released: true });
        assert!(!keeper.is_finished());
    }
}
