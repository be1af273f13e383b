//! [`Lease`] is an application's claim on a named resource, which lasts as long as the application stays alive and
//! reachable. Leases are granted by the consistent core. A lease's ID is also its fencing token.
//!
//! One background thread renews all leases of a client. It renews a lease after a third of its time to live (TTL), and
//! includes other leases that are due soon in the same request.

use crate::consistent_core::{ConsistentCore, long_poll, send_query};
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
use tidelog_metadata::{Command, ITEMS_MAX, LeaseView, Outcome, Query, QueryResponse};
use tidelog_protocol::{ConsistencyLevel, Reply};
use tidelog_types::{Fence, Monotonic, ResourceId};

/// A holder treats its lease as expired `1 / DRIFT_DIVISOR` of the TTL early, because the clocks of two hosts run at
/// different rates.
const DRIFT_DIVISOR: u32 = 100;
/// A lease is renewed after `1 / RENEWALS_PER_TTL` of its TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// The interval at which the revocation of a released lease is retried until it is acknowledged.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between two attempts to renew a lease.
const RENEW_RETRY_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Another application holds the resource.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the resource is held by {holder:?}")]
pub struct ResourceHeld {
    /// The name of the current holder.
    pub holder: String,
}

/// The renewer's state of one lease.
#[derive(Debug)]
struct LeaseState {
    ttl: Duration,
    /// The expiry time, by this host's clock.
    expires_at: Monotonic,
    /// The time of the next renewal, or of the next attempt to revoke a released lease.
    renew_at: Monotonic,
    /// The senders are dropped together with this state, which resolves the futures that wait for the lease to end.
    end_waiters: Vec<futures_channel::oneshot::Sender<()>>,
    /// Whether the application has dropped the lease.
    released: bool,
}

/// Returns the expiry time and the next renewal time of a lease whose grant or renewal was requested at `sent_at`.
fn expiry_and_renewal(sent_at: Monotonic, ttl: Duration) -> (Monotonic, Monotonic) {
    (sent_at.after(ttl - ttl / DRIFT_DIVISOR), sent_at.after(ttl / RENEWALS_PER_TTL))
}

/// Renews leases on its own thread, which exits when no leases are left.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewer {
    /// The leases, by token.
    leases: Mutex<BTreeMap<u64, LeaseState>>,
    thread: OnceLock<Thread>,
    /// Set when the leases have changed, so the thread must check them again.
    changed: AtomicBool,
    clock: Clock,
}

/// A renewal or revocation in flight.
pub(crate) struct PendingRenewal {
    /// The tokens of the leases that the request covers.
    leases: Vec<u64>,
    sent_at: Monotonic,
    response: Pending<Reply>,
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
    fn remaining(&self, token: u64) -> Duration {
        self.lock().get(&token).map_or(Duration::ZERO, |lease| lease.expires_at.since(self.clock.now()))
    }

    fn wake(&self) {
        self.changed.store(true, Ordering::Release);
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    /// Runs the renewer's thread, which exits when there is no lease and no handle that could add one.
    fn run(renewer: Arc<LeaseRenewer>, core: &ConsistentCore) {
        let mut pending: Vec<PendingRenewal> = Vec::new();
        renewer.thread.get_or_init(std::thread::current);
        loop {
            let wait = match renewer.tick(core, &mut pending) {
                Some(wait) => wait,
                None => {
                    // There are no leases. Unless a handle could still add one, exit while holding the lock that new
                    // handles need.
                    let _guard = core.client.lock_renewer();
                    if renewer.is_finished() {
                        drop(renewer);
                        return;
                    }
                    Duration::from_secs(1)
                }
            };
            wait_on_this_thread(Some(wait), |cx| {
                if renewer.poll_responses(&mut pending, cx) { Poll::Ready(()) } else { Poll::Pending }
            });
        }
    }

    /// Whether the thread may exit. The caller holds the client's lock on the renewer, so no new handle can appear.
    ///
    /// A lease may have been granted and dropped since the last call of `tick`. Such a lease has no handle, but must
    /// still be revoked.
    fn is_finished(self: &Arc<LeaseRenewer>) -> bool {
        Arc::strong_count(self) == 1 && self.lock().is_empty()
    }

    /// Handles the responses that have arrived. Returns `true` if there were any, or if the leases have changed.
    pub(crate) fn poll_responses(&self, pending: &mut Vec<PendingRenewal>, cx: &mut Context<'_>) -> bool {
        let pending_before = pending.len();
        pending.retain_mut(|renewal| {
            let response = Pin::new(&mut renewal.response).poll(cx);
            response.map(|response| self.on_response(renewal, response.ok())).is_pending()
        });
        self.changed.swap(false, Ordering::Acquire) || pending.len() < pending_before
    }

    /// Sends the renewals and revocations that are due. Returns the time until this must be called again, or `None` if
    /// there are no leases.
    pub(crate) fn tick(&self, core: &ConsistentCore, pending: &mut Vec<PendingRenewal>) -> Option<Duration> {
        let mut leases = self.lock();
        let now = self.clock.now();
        // Remove expired leases first, so that the holder learns of the expiry before another application can get the
        // lease.
        leases.retain(|_, lease| lease.expires_at > now);
        for (token, lease) in leases.iter_mut().filter(|(_, lease)| lease.released && lease.renew_at <= now) {
            lease.renew_at = now.after(REVOKE_RETRY_INTERVAL);
            let response = core.client.request(ClientRequest::command(&Command::Revoke(*token)));
            pending.push(PendingRenewal { leases: vec![*token], sent_at: now, response });
        }
        if leases.values().any(|lease| !lease.released && lease.renew_at <= now) {
            let mut due_tokens = Vec::new();
            let first_expiry = leases.values().map(|lease| lease.expires_at).min().unwrap_or(now);
            // Leases that are due soon join the same request.
            let is_due_soon = |lease: &LeaseState| {
                !lease.released && lease.renew_at <= now.after(lease.ttl / (2 * RENEWALS_PER_TTL))
            };
            for (token, lease) in leases.iter_mut().filter(|(_, lease)| is_due_soon(lease)).take(ITEMS_MAX) {
                due_tokens.push(*token);
                // This is the time of the retry. A successful response postpones it.
                lease.renew_at = now.after(RENEW_RETRY_INTERVAL_MIN.max(lease.ttl / 10));
            }
            let mut renewal = ClientRequest::command(&Command::Renew(due_tokens.clone()))
                .within(first_expiry.since(now).max(RENEW_RETRY_INTERVAL_MIN));
            // The first renewal is sent after a third of the TTL, so with less than 60% left an earlier attempt has
            // failed or is still pending. A late renewal uses the urgent lane, where other requests cannot delay it.
            let is_late = due_tokens
                .iter()
                .any(|token| leases[token].expires_at.since(now) < leases[token].ttl * 3 / 5);
            renewal.lane = is_late.then_some(crate::request::URGENT_LANE);
            pending.push(PendingRenewal {
                leases: due_tokens,
                sent_at: now,
                response: core.client.request(renewal),
            });
        }
        let next_event_at = leases.values().map(|lease| lease.renew_at.min(lease.expires_at)).min();
        next_event_at.map(|next_event_at| next_event_at.since(now).max(Duration::from_millis(1)))
    }

    /// Handles the response to a renewal or revocation. With `None` the outcome is unknown, and the request is retried
    /// later.
    fn on_response(&self, renewal: &PendingRenewal, response: Option<Reply>) {
        let result = match response {
            Some(Reply::Appended { results, .. }) => results.last().ok(),
            _ => None,
        };
        let mut leases = self.lock();
        let ended_tokens = match result.as_deref().and_then(Outcome::decode) {
            Some(Outcome::LostLeases(ended_tokens)) => ended_tokens,
            Some(Outcome::Done { .. }) => renewal.leases.clone(), // they were revoked
            _ => return,
        };
        for token in &renewal.leases {
            if ended_tokens.contains(token) {
                leases.remove(token);
            } else if let Some(lease) = leases.get_mut(token) {
                let (expires_at, renew_at) = expiry_and_renewal(renewal.sent_at, lease.ttl);
                (lease.expires_at, lease.renew_at) =
                    (lease.expires_at.max(expires_at), lease.renew_at.max(renew_at));
            }
        }
    }
}

/// A lease that is renewed until it is dropped, or until no node of the cluster has responded for its entire TTL.
///
/// A lease alone does not provide mutual exclusion, because an application can be paused and resume after another one
/// has acquired the resource. So every append that relies on the lease carries the fencing token from [`Lease::fence`].
/// A partition rejects such an append once its log contains an append of a later holder. A new holder therefore appends
/// a record to each partition that it will rely on before it reads from that partition.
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
    renewer: Arc<LeaseRenewer>,
    fence: Fence,
}

impl ConsistentCore {
    /// Acquires a lease on a resource, unless another application holds it. The lease expires when this application has
    /// not renewed it for `ttl`, which must be between 1 second and 1 hour.
    pub fn lease(&self, resource: impl Into<String>, ttl: Duration) -> Pending<Result<Lease, ResourceHeld>> {
        let core = self.clone();
        let resource = resource.into();
        Pending::from_future(async move {
            let holder = core.client.shared.random_name();
            let ttl_ms = milliseconds(ttl);
            core.acquire_and_renew(Command::Grant { resource, holder, ttl_ms }, ttl).await
        })
    }

    /// Acquires a lease as soon as the resource is free. Keeps waiting while others hold it, and while no node
    /// responds.
    pub fn lease_when_free(&self, resource: impl Into<String>, ttl: Duration) -> Pending<Lease> {
        let core = self.clone();
        let resource = resource.into();
        Pending::from_future(async move {
            // A transient error is returned only from the first attempt.
            let mut has_waited = false;
            loop {
                match core.lease(resource.clone(), ttl).await {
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

    /// Waits until a resource is free, even while no node responds. Another application may still acquire it first.
    pub fn wait_until_free(&self, resource: impl Into<String>) -> Pending<()> {
        let core = self.clone();
        let resource = resource.into();
        Pending::from_future(async move {
            loop {
                match long_poll(&core.client, Query::WaitUntilFree(resource.clone())).await {
                    Ok(Some(_)) => return Ok(()),
                    Ok(None) => {}
                    Err(error) if error.is_transient() => {}
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Sends a command that grants a lease, and renews the lease from then on.
    pub(crate) async fn acquire_and_renew(
        &self,
        command: Command,
        ttl: Duration,
    ) -> Result<Result<Lease, ResourceHeld>, Error> {
        let sent_at = self.client.shared.clock.now();
        let fence = match self.request_grant(command).await? {
            Ok((resource, token)) => Fence { resource, token },
            Err(held_by_other) => return Ok(Err(held_by_other)),
        };
        let (expires_at, renew_at) = expiry_and_renewal(sent_at, ttl);
        let renewer = self.renewer()?;
        renewer.lock().insert(
            fence.token,
            LeaseState { ttl, expires_at, renew_at, end_waiters: Vec::new(), released: false },
        );
        renewer.wake();
        Ok(Ok(Lease { core: self.clone(), renewer, fence }))
    }

    /// Sends a command that grants a lease, without starting renewals. Returns the resource's ID and the lease's token.
    ///
    /// Repeating the command yields the same lease, so it is retried if its outcome is unknown.
    async fn request_grant(
        &self,
        command: Command,
    ) -> Result<Result<(ResourceId, u64), ResourceHeld>, Error> {
        match self.execute(command).await? {
            Outcome::Granted { lease, resource } => Ok(Ok((resource, lease))),
            Outcome::AlreadyHeld { holder } => Ok(Err(ResourceHeld { holder })),
            _ => Err(Error::unexpected_reply()),
        }
    }

    /// Acquires a lease that the caller renews itself, with [`ConsistentCore::renew`]. Returns its resource ID and
    /// fencing token. `holder` must be unique to this application, because another request with the same name gets the
    /// same lease.
    pub fn grant(
        &self,
        resource: impl Into<String>,
        holder: impl Into<String>,
        ttl: Duration,
    ) -> Pending<Result<Fence, ResourceHeld>> {
        let resource = resource.into();
        let holder = holder.into();
        let ttl_ms = milliseconds(ttl);
        let core = self.clone();
        Pending::from_future(async move {
            let granted = core.request_grant(Command::Grant { resource, holder, ttl_ms }).await?;
            Ok(granted.map(|(resource, token)| Fence { resource, token }))
        })
    }

    /// Renews the leases with these tokens for their full TTL. Returns the tokens of the leases that have already
    /// ended.
    pub fn renew(&self, tokens: impl Into<Vec<u64>>) -> Pending<Vec<u64>> {
        let core = self.clone();
        let tokens = tokens.into();
        Pending::from_future(async move {
            let mut ended = Vec::new();
            for tokens in tokens.chunks(ITEMS_MAX) {
                match core.execute(Command::Renew(tokens.to_vec())).await? {
                    Outcome::LostLeases(lost) => ended.extend(lost),
                    _ => return Err(Error::unexpected_reply()),
                }
            }
            Ok(ended)
        })
    }

    /// Ends the lease with this token, and deletes the keys attached to it. Does nothing if the lease has ended.
    pub fn revoke(&self, token: u64) -> Pending<u64> {
        self.command(Command::Revoke(token))
    }

    /// Returns every lease that has not ended.
    pub fn leases(&self) -> Pending<Vec<LeaseView>> {
        self.query_all(Query::Leases(0), |response| match response {
            QueryResponse::Leases { leases, more } => {
                let next_query = leases.last().filter(|_| more).map(|last| Query::Leases(last.lease));
                Some((leases, next_query))
            }
            _ => None,
        })
    }

    /// Returns the ID that identifies the named resource in a `Fence`, or `None` if the core does not know the name.
    /// The name `jobs#3` means task 3 of the task group `jobs`.
    ///
    /// IDs never change, so a node that knows the name responds from its local state, even while the core has no
    /// leader.
    pub fn resource(&self, name: impl Into<String>) -> Pending<Option<ResourceId>> {
        let client = self.client.clone();
        let query = Query::Resource(name.into());
        Pending::from_future(async move {
            for consistency in [ConsistencyLevel::Local, ConsistencyLevel::Linearizable] {
                match send_query(&client, &query, consistency, Target::Leader).await? {
                    QueryResponse::Resource { id: None, .. } => {}
                    QueryResponse::Resource { id, .. } => return Ok(id),
                    _ => return Err(Error::unexpected_reply()),
                }
            }
            Ok(None)
        })
    }

    /// Returns this client's lease renewer, and starts its thread if none is running.
    fn renewer(&self) -> Result<Arc<LeaseRenewer>, Error> {
        let mut shared_renewer = self.client.lock_renewer();
        if let Some(renewer) = shared_renewer.upgrade() {
            return Ok(renewer);
        }
        let renewer = Arc::new(LeaseRenewer::new(self.client.shared.clock.clone()));
        let thread_renewer = Arc::clone(&renewer);
        let core = self.clone();
        *shared_renewer = Arc::downgrade(&renewer);
        std::thread::Builder::new()
            .name("tidelog-leases".into())
            .spawn(move || LeaseRenewer::run(thread_renewer, &core))
            .map_err(|error| Error::Unavailable {
                reason: format!("cannot start the thread that renews leases: {error}"),
            })?;
        Ok(renewer)
    }
}

pub(crate) fn milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

impl Lease {
    /// Returns the resource ID and fencing token for appends that rely on this lease.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Returns the fencing token, which is higher than that of every earlier lease.
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// Returns the minimum time for which the lease is still held, by this host's clock, or zero if it has ended. Each
    /// renewal extends it.
    pub fn remaining(&self) -> Duration {
        self.renewer.remaining(self.fence.token)
    }

    /// Returns a function that works like `remaining` and may outlive the lease.
    pub(crate) fn remaining_fn(&self) -> impl Fn() -> Duration + Send + use<> {
        let renewer = Arc::downgrade(&self.renewer);
        let token = self.fence.token;
        move || renewer.upgrade().map_or(Duration::ZERO, |renewer| renewer.remaining(token))
    }

    /// Revokes the lease now. Otherwise it is revoked in the background when it is dropped.
    pub fn release(self) -> Pending<()> {
        let core = self.core.clone();
        let token = self.token();
        self.renewer.lock().remove(&token);
        Pending::from_future(async move { core.revoke(token).await.map(|_| ()) })
    }

    /// Awaits `future`. Returns `None` if the lease ends first.
    pub(crate) async fn while_held<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let mut ended = self.ended();
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => Pin::new(&mut ended).poll(cx).map(|_| None),
        })
        .await
    }

    /// Resolves when the lease has ended, which is before another application can acquire the resource.
    pub fn ended(&self) -> Pending<()> {
        let (sender, receiver) = futures_channel::oneshot::channel();
        if let Some(lease) = self.renewer.lock().get_mut(&self.fence.token) {
            lease.end_waiters.retain(|sender| !sender.is_canceled());
            lease.end_waiters.push(sender);
        }
        // The sender is dropped when the lease ends.
        Pending::from_future(async move {
            _ = receiver.await;
            Ok(())
        })
    }
}

impl Drop for Lease {
    /// Revokes the lease in the background.
    fn drop(&mut self) {
        if let Some(lease) = self.renewer.lock().get_mut(&self.fence.token) {
            (lease.released, lease.renew_at) = (true, Monotonic(0));
            self.renewer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the thread exited after `tick` had found no leases, although a lease had been granted and
    /// dropped since then.
    #[test]
    fn renewer_keeps_running_until_dropped_lease_is_revoked() {
        let renewer = Arc::new(LeaseRenewer::default());
        assert!(renewer.is_finished());
        let ttl = Duration::from_secs(3600);
        let expires_at = Monotonic(u64::MAX);
        let renew_at = Monotonic(0);
        renewer
            .lock()
            .insert(7, LeaseState { ttl, expires_at, renew_at, end_waiters: Vec::new(), released: true });
        assert!(!renewer.is_finished());
    }
}
