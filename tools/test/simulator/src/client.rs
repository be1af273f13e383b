//! A simulated client: its requests, and its reaction to each answer.

mod keys;
mod leases;
mod operator;
mod reads;
mod sessions;

use crate::checkers::{AwaitedAppend, AwaitedRead, Checkers, Verdict, Violation, broken, ensure};
use crate::payload::AppendId;
use sessions::Session;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::request::{AdminReply, Appended, Reply, RequestError};
use tidelog_io::Wait;
use tidelog_net::client::wire::FinishedRequest;
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::{Random, World};
use tidelog_testing::internal::BareClient;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The number of a session's acknowledged appends that are kept for repeats.
const REPEATS_KEPT: usize = 64;

/// A request that awaits its answer.
#[derive(Clone, Debug)]
enum SentRequest {
    /// An append, and whether all its earlier attempts had a definite outcome.
    Append(AwaitedAppend, bool),
    Open {
        partition: u64,
        key: u128,
    },
    Read(AwaitedRead),

    /// A membership change.
    Change,
    /// A leadership transfer, to this node if one is named. The transfer may fail.
    Transfer(Option<NodeId>),
    /// A request to drain or undrain a node.
    Drain,
    /// A request to raise the feature level.
    Raise,
    /// An operator's trim.
    Trim,
    /// A command to the consistent core.
    Core,
    /// A lease request to the consistent core.
    Lease(leases::PendingLeaseRequest),
    /// A key operation on the consistent core.
    Key(keys::PendingKeyRequest),
}

pub(crate) struct Client {
    id: u64,
    net: BareClient,
    random: Random,
    /// Mean time between two operations.
    interval_ns: u64,
    in_flight_max: usize,
    only_appends: bool,
    /// The minimum payload length.
    pub(crate) payload_min: usize,
    /// Whether the client requests leadership transfers.
    pub(crate) transfers: bool,
    /// Whether the client sends operator commands about nodes and moves to the consistent core.
    pub(crate) tells_core: bool,
    /// The lease that the client holds.
    holding: Option<leases::HeldLease>,
    /// The number of leases revoked so far. It is part of the holder's name, so that no name is reused.
    revoked: u64,
    /// Whether every second linearizable read is a lease read.
    pub(crate) leases: bool,
    timeout: Duration,
    next_at: Monotonic,
    parked_until: Monotonic,
    number: u64,
    tag: u64,
    asked: BTreeMap<u64, SentRequest>,
    sessions: BTreeMap<u64, Session>,
}

impl Client {
    fn new(id: u64, world: &World, known: Vec<SocketAddr>, random: Random) -> Client {
        let options = ClientOptions::new(known).cluster("simulated");
        Client {
            id,
            net: BareClient::new(Box::new(world.node(id)), options),
            interval_ns: 0,
            in_flight_max: 0,
            only_appends: false,
            payload_min: 0,
            transfers: false,
            tells_core: false,
            holding: None,
            revoked: 0,
            leases: false,
            timeout: Duration::ZERO,
            next_at: Monotonic(0),
            parked_until: Monotonic(0),
            number: 0,
            tag: 0,
            asked: BTreeMap::new(),

            sessions: BTreeMap::new(),
            random,
        }
    }

    /// Creates a client with random settings that sends every kind of request.
    pub(crate) fn draw(id: u64, world: &World, addresses: &[SocketAddr], random: &mut Random) -> Client {
        let mut random = Random::new(random.bits());
        // A client may know only one node at first, and learns of the others.
        let known = if random.coin() {
            addresses.to_vec()
        } else {
            random.pick(addresses).copied().into_iter().collect()
        };
        let in_flight_max = usize::try_from(random.between((1, 32))).unwrap_or(1);
        let interval_ns = random.between((4_000_000, 20_000_000));
        let timeout = Duration::from_millis(random.between((500, 5_000)));
        Client { in_flight_max, interval_ns, timeout, ..Client::new(id, world, known, random) }
    }

    /// Creates a client that only appends, to every partition in turn.
    pub(crate) fn appender(
        id: u64,
        world: &World,
        known: SocketAddr,
        partitions: u64,
        timeout: Duration,
        random: &mut Random,
    ) -> Client {
        let client = Client::new(id, world, vec![known], Random::new(random.bits()));
        let next_at = client.net.io.clock().now;
        let in_flight_max = usize::try_from(4 * partitions).unwrap_or(4);
        let interval_ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX) / (4 * partitions);
        Client { in_flight_max, interval_ns, only_appends: true, timeout, next_at, ..client }
    }

    pub(crate) fn rest_if_appender(&mut self) {
        if self.only_appends {
            self.in_flight_max = 0;
        }
    }

    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) const fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    pub(crate) const fn only_appends(&self) -> bool {
        self.only_appends
    }

    /// Whether no request is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.asked.is_empty() && self.sessions.values().all(|session| session.open.is_empty())
    }

    /// Whether the client may submit one more request.
    pub(crate) fn has_place(&self) -> bool {
        self.net.core.in_flight() < self.in_flight_max
    }

    /// Returns the partition, id and next sequence of each session.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (u64, tidelog_types::SessionId, u64)> {
        self.sessions.iter().filter_map(|(partition, session)| Some((*partition, session.id?, session.next)))
    }

    /// Returns the partitions in which the client has a session that can append now.
    pub(crate) fn usable_sessions(&self) -> Vec<u64> {
        self.sessions.keys().copied().filter(|partition| self.uses_at_once(*partition)).collect()
    }

    /// Describes the pending requests, for reports.
    pub(crate) fn describe(&self) -> String {
        format!(
            "client {}: {} of {}: {:?}",
            self.id,
            self.asked.len(),
            self.in_flight_max,
            self.asked.values()
        )
    }

    /// Processes the answers that have arrived. Returns the partition of each acknowledged append.
    pub(crate) fn take_answers(
        &mut self,
        checkers: &mut Checkers,
        expiry_ms: u64,
        refusals: &mut [u64; 5],
    ) -> Result<Vec<u64>, Violation> {
        self.net.turn(Wait::No);
        let mut acknowledged = Vec::new();
        for done in std::mem::take(&mut self.net.done) {
            acknowledged.extend(self.done(done, checkers, expiry_ms, refusals)?);
        }

        let now = self.net.io.clock().now;
        if now >= self.parked_until {
            self.resume(now);
        }
        Ok(acknowledged)
    }

    /// Returns whether the next request is due. If so, schedules the one after it.
    pub(crate) fn is_due(&mut self) -> bool {
        let now = self.net.io.clock().now;
        let due = now >= self.next_at;
        if due {
            let pause = Duration::from_nanos(self.random.between((0, 2 * self.interval_ns)));
            self.next_at = self.next_at.max(now).after(pause);
        }
        due
    }

    /// Sends the submitted requests and returns the time of the next turn. `asks` says whether new requests will
    /// follow.
    pub(crate) fn end_turn(&mut self, asks: bool) -> Option<Monotonic> {
        let deadline = self.net.flush();
        let own = asks.then_some(self.next_at);
        let parked = self.sessions.values().any(|s| !s.parked.is_empty()).then_some(self.parked_until);
        [own, parked, deadline].into_iter().flatten().min()
    }

    fn submit(&mut self, request: ClientRequest, asked: SentRequest) -> bool {
        self.tag += 1;
        let taken = self.net.submit(request.within(self.timeout), self.tag);
        if taken {
            self.asked.insert(self.tag, asked);
        }
        taken
    }

    fn ident(&mut self) -> AppendId {
        self.number += 1;
        AppendId { client: self.id, number: self.number, random: self.random.bits() }
    }

    fn payload_len(&mut self, payload_max: usize) -> usize {
        let most = match self.random.below(200) {
            0 => payload_max as u64,
            1..=3 => 72 << 10,
            4..=15 => 16 << 10,
            _ => 800,
        };
        usize::try_from(self.random.between((0, most))).unwrap_or(0).min(payload_max).max(self.payload_min)
    }

    /// Submits a plain append to the next partition in turn.
    pub(crate) fn append(&mut self, partitions: u64, payload_max: usize, checkers: &Checkers) {
        let partition = self.number % partitions;
        let (ident, len) = (self.ident(), self.payload_len(payload_max));
        let append = AwaitedAppend::plain(partition, ident, &checkers.history);
        let request = ClientRequest::append(PartitionId(partition), ident.batch(len));
        self.submit(request, SentRequest::Append(append, true));
    }

    /// Submits a random new request.
    pub(crate) fn ask(
        &mut self,
        partitions: u64,
        nodes: &[u64],
        payload_max: usize,
        quiet: Option<u64>,
        checkers: &mut Checkers,
    ) {
        let partition = self.random.below(partitions);
        if self.random.below(400) == 0
            && self.transfers
            && let Some(node) = self.random.pick(nodes).copied()
        {
            let drained = self.random.coin();
            self.submit(ClientRequest::drain(NodeId(node), drained), SentRequest::Drain);
            if !drained {
                self.raise(node); // All nodes run the same version, so this changes nothing.
            }
            return;
        }
        match self.random.below(40) {
            0 => return self.ask_lease(checkers),
            1 | 2 => return self.ask_key(nodes, checkers),
            _ => {}
        }
        if self.random.below(60) == 0 && self.tells_core {
            return self.draw_core_command(partition, nodes);
        }
        if quiet != Some(partition) && self.random.below(100) == 0 && self.transfers {
            let to = self.random.pick(nodes).copied().filter(|_| self.random.coin()).map(NodeId);
            self.submit(
                ClientRequest::transfer_leadership(PartitionId(partition), to),
                SentRequest::Transfer(to),
            );
            return;
        }

        // A quiet partition gets only reads.
        let kinds = if quiet == Some(partition) { (85, 99) } else { (0, 99) };
        match self.random.between(kinds) {
            0..=49 => {
                let ident = self.ident();
                let len = self.payload_len(payload_max);
                let mut append = AwaitedAppend::plain(partition, ident, &checkers.history);
                append.draw_conditions(&checkers.history);
                append.fence = self.draw_fence().or(append.fence);
                let payload = ident.batch(len);
                let request = ClientRequest::append_with(PartitionId(partition), append.options(), payload);
                self.submit(request, SentRequest::Append(append, true));
            }
            50..=79 => self.ask_session(partition, checkers, payload_max),
            80..=84 => self.repeat(partition),
            _ => self.read(partition, nodes, checkers),
        }
    }

    /// Sends an append to a random node other than `not`, which may lead now or soon.
    pub(crate) fn append_beside(&mut self, partitions: u64, nodes: &[u64], not: u64, checkers: &Checkers) {
        let others: Vec<u64> = nodes.iter().copied().filter(|node| *node != not).collect();
        let Some(node) = self.random.pick(&others).copied() else { return };
        let partition = self.random.below(partitions);
        let (ident, len) = (self.ident(), self.payload_len(4096));
        let append = AwaitedAppend::plain(partition, ident, &checkers.history);
        let request = ClientRequest::append(PartitionId(partition), ident.batch(len));
        self.submit(request.at(Target::Node(NodeId(node))), SentRequest::Append(append, true));
    }

    /// Handles an answer. Returns the partition if it acknowledged an append.
    fn done(
        &mut self,
        done: FinishedRequest,
        checkers: &mut Checkers,
        expiry_ms: u64,
        refusals: &mut [u64; 5],
    ) -> Result<Option<u64>, Violation> {
        let Some(asked) = self.asked.remove(&done.tag) else {
            return broken(
                17,
                format!("client {}: an answer to what was not asked, or was answered before", self.id),
            );
        };
        let believed = checkers.believes_clients();
        let (history, commits) = checkers.clients();
        match (asked, done.result) {
            (SentRequest::Key(asked), result) => {
                keys::answered(asked, result, checkers)?;
                Ok(None)
            }
            (SentRequest::Append(append, _), Ok(Reply::Appended { offsets, position, result })) => {
                if believed {
                    let granted = append.fence.filter(|fence| fence.resource.is_named());
                    granted.map_or(Ok(()), |fence| checkers.holders.acked(fence))?;
                    let (history, commits) = checkers.clients();
                    history.acked(&append, &Appended::new(offsets, position, result), commits)?;
                }
                self.acknowledged(&append);
                Ok(Some(append.partition))
            }
            (SentRequest::Append(append, first), Err(error)) => {
                match &error {
                    Error::Unknown { .. } => history.outcomes.unknown += 1,
                    _ => history.outcomes.refused += 1,
                }
                self.failed(&append, first, &error, checkers, expiry_ms, refusals)?;
                Ok(None)
            }
            (SentRequest::Open { partition, key }, Ok(Reply::SessionOpened { session, position })) => {
                history.opened(
                    partition,
                    key,
                    session.in_log().0,
                    position.generation.0,
                    commits,
                    expiry_ms,
                )?;
                if let Some(own) = self.sessions.get_mut(&partition) {
                    own.opening = false;
                    match own.id {
                        // The session had expired, and this request opened a new one.
                        Some(id) if id.in_log() < session.in_log() => own.restart(Some(session)),
                        Some(_) => {}
                        None => own.id = Some(session),
                    }
                }
                Ok(None)
            }
            (SentRequest::Open { partition, .. }, Err(_)) => {
                if let Some(own) = self.sessions.get_mut(&partition) {
                    own.opening = false;
                }
                Ok(None)
            }
            (SentRequest::Read(read), Ok(Reply::Records(records))) => {
                history.read(&read, &records, commits)?;
                Ok(None)
            }
            (SentRequest::Read(read), Err(Error::Refused(refusal))) => {
                checkers.refused(read.partition, &refusal)?;
                Ok(None)
            }
            (SentRequest::Transfer(to), Ok(Reply::Admin(AdminReply::Transferred { leader, .. })))
                if to.is_none_or(|to| to == leader) =>
            {
                Ok(None)
            }
            (SentRequest::Lease(asked), Ok(Reply::Appended { result, .. })) => {
                if believed && let Ok(result) = result {
                    self.answered(asked, &result, checkers)?;
                }
                Ok(None)
            }
            (
                SentRequest::Read(_)
                | SentRequest::Change
                | SentRequest::Transfer(_)
                | SentRequest::Drain
                | SentRequest::Trim
                | SentRequest::Core
                | SentRequest::Lease(_),
                Err(_),
            )
            | (SentRequest::Core, Ok(Reply::Appended { .. }))
            | (SentRequest::Trim, Ok(Reply::Bounds(_)))
            | (SentRequest::Drain, Ok(Reply::Admin(AdminReply::Drained { .. })))
            | (SentRequest::Raise, Ok(Reply::Admin(AdminReply::Raised { .. })) | Err(_))
            | (
                SentRequest::Change,
                Ok(Reply::Admin(
                    AdminReply::Reconfigured { .. } | AdminReply::Prepared | AdminReply::Forgotten,
                )),
            ) => Ok(None),
            (asked, Ok(reply)) => {
                broken(17, format!("client {}: {asked:?} was answered with {reply:?}", self.id))
            }
        }
    }

    fn acknowledged(&mut self, append: &AwaitedAppend) {
        let Some((id, sequence)) = append.session else { return };
        let Some(session) = self.sessions.get_mut(&append.partition) else { return };
        let own = session.open.get(&sequence).is_some_and(|entry| entry.append.ident == append.ident);
        if !session.is(id) || !own {
            return; // The append was in another client's session, or in one that has expired since.
        }
        session.parked.remove(&sequence);
        if let Some(entry) = session.open.remove(&sequence) {
            session.done.insert(sequence, entry);
            if session.done.len() > REPEATS_KEPT {
                session.done.pop_first();
            }
        }
    }

    fn failed(
        &mut self,
        append: &AwaitedAppend,
        first: bool,
        error: &Error,
        checkers: &mut Checkers,
        expiry_ms: u64,
        refusals: &mut [u64; 5],
    ) -> Verdict {
        let Some((id, sequence)) = append.session else {
            // Anything but "unknown" says that nothing was appended.
            if let Error::Refused(error) = error {
                refusals[3] += u64::from(matches!(error, RequestError::Mismatch { .. }));
                refusals[4] += u64::from(matches!(error, RequestError::TokenTooOld { .. }));
            }
            return checkers.failed(append, error);
        };
        let partition = append.partition;
        let own = self.sessions.get_mut(&partition).filter(|session| session.is(id));
        let kept = own.as_ref().and_then(|session| session.open.get(&sequence));
        let kept = kept.filter(|entry| entry.append.ident == append.ident);
        let is_open = kept.is_some();
        let mut refused = |which: usize| refusals[which] += 1;
        match error {
            Error::Refused(RequestError::SessionExpired) => {
                refused(0);
                checkers.commits_mut().expired(partition, id, expiry_ms)?;
                if first {
                    checkers.denied(append, &error.to_string())?;
                }
                if let Some(session) = own {
                    session.restart(None);
                }
            }
            Error::Refused(RequestError::SequenceReused { offset }) => {
                refused(1);
                checkers.commits_mut().reused(partition, (id, sequence), append.ident, offset.0)?;
                checkers.denied(append, &error.to_string())?;
                if let Some(session) = own.filter(|_| is_open) {
                    session.open.remove(&sequence);
                    session.parked.remove(&sequence);
                }
            }
            _ => {
                if let Error::Refused(RequestError::SequenceGap { expected }) = error {
                    refused(2);
                    checkers.commits_mut().gap(partition, id, expected.0)?;
                }
                if let Some(session) = own.filter(|_| is_open) {
                    let forgotten = matches!(error, Error::Refused(RequestError::SequenceTooOld));
                    ensure(12, !forgotten, || {
                        format!(
                            "partition {partition}: session {id}: unacknowledged sequence {sequence} is too old"
                        )
                    })?;
                    if let Some(entry) = session.open.get_mut(&sequence) {
                        entry.unknown |= matches!(error, Error::Unknown { .. });
                    }
                    session.parked.insert(sequence);
                }
            }
        }
        Ok(())
    }
}
