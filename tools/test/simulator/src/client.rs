//! A simulated client: the requests that it sends, and how it handles each response.

mod keys;
mod leases;
mod operator;
mod reads;
mod sessions;

use crate::checkers::{AwaitedAppend, AwaitedRead, CheckResult, Checkers, Violation, ensure, violated};
use crate::payload::AppendId;
use sessions::Session;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::request::{AdminReply, Appended, Reply, Request, RequestError, Write};
use tidelog_io::Wait;
use tidelog_net::client::wire::FinishedRequest;
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::{Random, World};
use tidelog_testing::internal::BareClient;
use tidelog_types::{Monotonic, NodeId, PartitionId, SessionId};

/// The number of a session's acknowledged appends that are retained so that they can be sent again as duplicates.
const ACKED_APPENDS_RETAINED: usize = 64;
/// The mean time between two requests of a burst.
const BURST_INTERVAL_NS: u64 = 300_000;

// The indexes into the array that counts rejected appends by cause.
const SESSION_EXPIRED: usize = 0;
const SEQUENCE_REUSED: usize = 1;
const SEQUENCE_GAP: usize = 2;
const UNEXPECTED_END: usize = 3;
const STALE_TOKEN: usize = 4;

/// A request that awaits its response.
#[derive(Clone, Debug)]
enum SentRequest {
    /// An append, and whether all its earlier attempts had a definite outcome.
    Append(AwaitedAppend, bool),
    /// An append whose payload does not match its checksum.
    CorruptAppend,
    OpenSession {
        partition: u64,
        key: u128,
    },
    Read(AwaitedRead),

    /// A membership change.
    MembershipChange,
    /// A leadership transfer, to this node if one is named. The transfer may fail.
    Transfer(Option<NodeId>),
    /// A request to drain or undrain a node.
    Drain,
    /// A request to raise the feature level.
    RaiseFeatureLevel,
    /// An operator's trim.
    Trim,
    /// A command to the consistent core.
    CoreCommand,
    /// A lease request to the consistent core.
    Lease(leases::PendingLeaseRequest),
    /// A key operation on the consistent core.
    Key(keys::PendingKeyRequest),
}

impl SentRequest {
    /// Whether this is an operator's request, and `reply` reports its success.
    fn is_completed_by(&self, reply: &Reply) -> bool {
        match (self, reply) {
            (SentRequest::Transfer(to), Reply::Admin(AdminReply::Transferred { leader, .. })) => {
                to.is_none_or(|to| to == *leader)
            }
            (SentRequest::CoreCommand, Reply::Appended { .. })
            | (SentRequest::Trim, Reply::Bounds(_))
            | (SentRequest::Drain, Reply::Admin(AdminReply::Drained { .. }))
            | (SentRequest::RaiseFeatureLevel, Reply::Admin(AdminReply::FeatureLevelRaised { .. }))
            | (
                SentRequest::MembershipChange,
                Reply::Admin(AdminReply::Reconfigured { .. } | AdminReply::Prepared | AdminReply::Forgotten),
            ) => true,
            _ => false,
        }
    }
}

pub(crate) struct Client {
    id: u64,
    net: BareClient,
    random: Random,
    /// The mean time between two requests, in nanoseconds.
    interval_ns: u64,
    /// The mean number of requests that the client sends in quick succession.
    burst_len: u64,
    in_flight_max: usize,
    only_appends: bool,
    /// The minimum payload length in bytes.
    pub(crate) payload_min: usize,
    /// Whether the client requests leadership transfers.
    pub(crate) requests_transfers: bool,
    /// Whether the client sends operator commands about nodes and moves to the consistent core.
    pub(crate) sends_core_commands: bool,
    /// The lease that the client holds.
    held_lease: Option<leases::HeldLease>,
    /// The number of leases revoked so far. It is part of the holder's name, so that no name is reused.
    revoked_leases: u64,
    /// Whether every second linearizable read is a lease read.
    pub(crate) uses_lease_reads: bool,
    timeout: Duration,
    next_request_at: Monotonic,
    /// The earliest time at which session appends without a definite outcome are retried.
    next_retry_at: Monotonic,
    append_count: u64,
    /// The tag of the last request. A tag is the number that matches a response to its request.
    last_tag: u64,
    /// The requests in flight, by tag.
    pending: BTreeMap<u64, SentRequest>,
    /// The sessions for idempotent appends, by partition.
    sessions: BTreeMap<u64, Session>,
}

impl Client {
    fn new(id: u64, world: &World, known_addresses: Vec<SocketAddr>, random: Random) -> Client {
        let options = ClientOptions::new(known_addresses).cluster("simulated");
        Client {
            id,
            net: BareClient::new(Box::new(world.boot(id)), options),
            interval_ns: 0,
            burst_len: 1,
            in_flight_max: 0,
            only_appends: false,
            payload_min: 0,
            requests_transfers: false,
            sends_core_commands: false,
            held_lease: None,
            revoked_leases: 0,
            uses_lease_reads: false,
            timeout: Duration::ZERO,
            next_request_at: Monotonic(0),
            next_retry_at: Monotonic(0),
            append_count: 0,
            last_tag: 0,
            pending: BTreeMap::new(),

            sessions: BTreeMap::new(),
            random,
        }
    }

    /// Creates a client with random settings that sends every kind of request.
    pub(crate) fn draw(id: u64, world: &World, addresses: &[SocketAddr], random: &mut Random) -> Client {
        let mut random = Random::new(random.bits());
        // A client may know only one node at first, and learns of the others.
        let known_addresses = if random.coin() {
            addresses.to_vec()
        } else {
            random.pick(addresses).copied().into_iter().collect()
        };
        let in_flight_max = usize::try_from(random.between((1, 32))).unwrap_or(1);
        let interval_ns = random.between((4_000_000, 20_000_000));
        let timeout = Duration::from_millis(random.between((500, 5_000)));
        Client { in_flight_max, interval_ns, timeout, ..Client::new(id, world, known_addresses, random) }
    }

    /// Divides the rate of requests by `factor`. Some clients then send bursts, so that their requests still overlap.
    pub(crate) fn slow_down(&mut self, factor: u64) {
        self.interval_ns *= factor;
        if factor > 1 && self.random.coin() {
            self.burst_len = factor;
        }
    }

    /// Creates a client that only appends, to all partitions round-robin.
    pub(crate) fn appender(
        id: u64,
        world: &World,
        known_address: SocketAddr,
        partitions: u64,
        timeout: Duration,
        random: &mut Random,
    ) -> Client {
        let client = Client::new(id, world, vec![known_address], Random::new(random.bits()));
        let next_request_at = client.net.io.clock().now;
        let in_flight_max = usize::try_from(4 * partitions).unwrap_or(4);
        let interval_ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX) / (4 * partitions);
        Client { in_flight_max, interval_ns, only_appends: true, timeout, next_request_at, ..client }
    }

    pub(crate) fn stop_if_appender(&mut self) {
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
        self.pending.is_empty() && self.sessions.values().all(|session| session.unacked.is_empty())
    }

    /// Whether the client may submit one more request.
    pub(crate) fn has_capacity(&self) -> bool {
        self.net.in_flight() < self.in_flight_max
    }

    /// Returns the partition, id and next sequence of each session.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (u64, tidelog_types::SessionId, u64)> {
        self.sessions
            .iter()
            .filter_map(|(partition, session)| Some((*partition, session.id?, session.next_sequence)))
    }

    /// Returns the partitions in which the client has a session that can append now.
    pub(crate) fn usable_sessions(&self) -> Vec<u64> {
        self.sessions.keys().copied().filter(|partition| self.is_session_ready(*partition)).collect()
    }

    /// Describes the pending requests, for reports.
    pub(crate) fn describe(&self) -> String {
        format!(
            "client {}: {} of {}: {:?}",
            self.id,
            self.pending.len(),
            self.in_flight_max,
            self.pending.values()
        )
    }

    /// Processes the responses that have arrived. Returns the partition of each acknowledged append.
    ///
    /// `rejections` counts the rejected appends by cause: expired session, reused sequence, sequence gap, unexpected
    /// log end, and stale fencing token. `expiry_ms` is the idle time after which a session expires.
    pub(crate) fn process_responses(
        &mut self,
        checkers: &mut Checkers,
        expiry_ms: u64,
        rejections: &mut [u64; 5],
    ) -> Result<Vec<u64>, Violation> {
        self.net.tick(Wait::No);
        let mut acknowledged = Vec::new();
        for finished in std::mem::take(&mut self.net.finished) {
            acknowledged.extend(self.on_response(finished, checkers, expiry_ms, rejections)?);
        }

        let now = self.net.io.clock().now;
        if now >= self.next_retry_at {
            self.retry_session_appends(now);
        }
        Ok(acknowledged)
    }

    /// Returns whether the next request is due. If so, schedules the one after it.
    pub(crate) fn is_due(&mut self) -> bool {
        let now = self.net.io.clock().now;
        let due = now >= self.next_request_at;
        if due {
            let is_in_burst = self.burst_len > 1 && self.random.below(self.burst_len) != 0;
            let mean_ns = if is_in_burst { BURST_INTERVAL_NS } else { self.burst_len * self.interval_ns };
            let pause = Duration::from_nanos(self.random.between((0, 2 * mean_ns)));
            self.next_request_at = self.next_request_at.max(now).after(pause);
        }
        due
    }

    /// Sends the submitted requests and returns the time of the next tick. `is_active` is whether the client will issue
    /// new requests.
    pub(crate) fn end_tick(&mut self, is_active: bool) -> Option<Monotonic> {
        let deadline = self.net.flush();
        let next_request = is_active.then_some(self.next_request_at);
        let next_retry = self
            .sessions
            .values()
            .any(|session| !session.awaiting_retry.is_empty())
            .then_some(self.next_retry_at);
        [next_request, next_retry, deadline].into_iter().flatten().min()
    }

    /// Submits a request and remembers it as `sent`. Returns whether the client library accepted it.
    fn submit(&mut self, request: ClientRequest, sent: SentRequest) -> bool {
        self.last_tag += 1;
        let accepted = self.net.submit(request.within(self.timeout), self.last_tag);
        if accepted {
            self.pending.insert(self.last_tag, sent);
        }
        accepted
    }

    fn new_append_id(&mut self) -> AppendId {
        self.append_count += 1;
        AppendId { client: self.id, number: self.append_count, random: self.random.bits() }
    }

    /// Draws a payload length in bytes. Most payloads are small, and a few are as large as `payload_max`.
    fn payload_len(&mut self, payload_max: usize) -> usize {
        let max_len = match self.random.below(200) {
            0 => payload_max as u64,
            1..=3 => 72 << 10,
            4..=15 => 16 << 10,
            _ => 800,
        };
        usize::try_from(self.random.between((0, max_len))).unwrap_or(0).min(payload_max).max(self.payload_min)
    }

    /// Submits a non-idempotent append to the next partition, round-robin.
    pub(crate) fn append(&mut self, partitions: u64, payload_max: usize, checkers: &Checkers) {
        let partition = self.append_count % partitions;
        let append_id = self.new_append_id();
        let len = self.payload_len(payload_max);
        let append = AwaitedAppend::non_idempotent(partition, append_id, &checkers.history);
        let request = ClientRequest::append(PartitionId(partition), append_id.batch(len));
        self.submit(request, SentRequest::Append(append, true));
    }

    /// Submits a random new request.
    pub(crate) fn submit_random_request(
        &mut self,
        partitions: u64,
        nodes: &[u64],
        payload_max: usize,
        idle_partition: Option<u64>,
        checkers: &mut Checkers,
    ) {
        let partition = self.random.below(partitions);
        if self.random.below(400) == 0
            && self.requests_transfers
            && let Some(node) = self.random.pick(nodes).copied()
        {
            let drained = self.random.coin();
            self.submit(ClientRequest::drain(NodeId(node), drained), SentRequest::Drain);
            if !drained {
                self.raise_feature_level(node); // All nodes run the same version, so this changes nothing.
            }
            return;
        }
        match self.random.below(40) {
            0 => return self.submit_lease_request(checkers),
            1 | 2 => return self.submit_key_request(nodes, checkers),
            _ => {}
        }
        if self.random.below(60) == 0 && self.sends_core_commands {
            return self.send_random_core_command(partition, nodes);
        }
        if idle_partition != Some(partition) && self.random.below(100) == 0 && self.requests_transfers {
            let to = self.random.pick(nodes).copied().filter(|_| self.random.coin()).map(NodeId);
            self.submit(
                ClientRequest::transfer_leadership(PartitionId(partition), to),
                SentRequest::Transfer(to),
            );
            return;
        }

        // A partition that is in an idle period gets only reads, which are the last arm below.
        let choice_range = if idle_partition == Some(partition) { (85, 99) } else { (0, 99) };
        match self.random.between(choice_range) {
            0 => self.submit_small_appends(partition, checkers),
            1..=49 => {
                let append_id = self.new_append_id();
                let len = self.payload_len(payload_max);
                let mut append = AwaitedAppend::non_idempotent(partition, append_id, &checkers.history);
                append.randomize_conditions(&checkers.history);
                append.fence = self.draw_fence().or(append.fence);
                let payload = append_id.batch(len);
                let request = ClientRequest::append_with(PartitionId(partition), append.options(), payload);
                self.submit(request, SentRequest::Append(append, true));
            }
            50..=79 => self.submit_session_append(partition, checkers, payload_max),
            80..=84 => self.resend_acked(partition),
            _ => self.submit_read(partition, nodes, checkers),
        }
    }

    /// Submits several appends of one small record at once, which the leader may pack into one entry. Some get a wrong
    /// checksum, as if a bit had flipped on their way.
    fn submit_small_appends(&mut self, partition: u64, checkers: &Checkers) {
        for _ in 0..self.random.between((2, 6)) {
            let append_id = self.new_append_id();
            let append = AwaitedAppend::non_idempotent(partition, append_id, &checkers.history);
            let mut request = ClientRequest::append(PartitionId(partition), append_id.payload(0));
            match &mut request.request {
                Request::Write(Write::Append { payload_crc, .. }) if self.random.below(5) == 0 => {
                    *payload_crc ^= 1;
                    self.submit(request, SentRequest::CorruptAppend)
                }
                _ => self.submit(request, SentRequest::Append(append, true)),
            };
        }
    }

    /// Sends an append to a random node other than `excluded`. The chosen node may be the leader now or soon.
    pub(crate) fn append_to_other_node(
        &mut self,
        partitions: u64,
        nodes: &[u64],
        excluded: u64,
        checkers: &Checkers,
    ) {
        let others: Vec<u64> = nodes.iter().copied().filter(|node| *node != excluded).collect();
        let Some(node) = self.random.pick(&others).copied() else { return };
        let partition = self.random.below(partitions);
        let append_id = self.new_append_id();
        let len = self.payload_len(4096);
        let append = AwaitedAppend::non_idempotent(partition, append_id, &checkers.history);
        let request = ClientRequest::append(PartitionId(partition), append_id.batch(len));
        self.submit(request.at(Target::Node(NodeId(node))), SentRequest::Append(append, true));
    }

    /// Handles a response. Returns the partition if the response acknowledged an append.
    fn on_response(
        &mut self,
        finished: FinishedRequest,
        checkers: &mut Checkers,
        expiry_ms: u64,
        rejections: &mut [u64; 5],
    ) -> Result<Option<u64>, Violation> {
        let Some(sent) = self.pending.remove(&finished.tag) else {
            return violated(
                17,
                format!(
                    "client {}: a response to a request that was never sent or already had a response",
                    self.id
                ),
            );
        };
        let checks_responses = checkers.checks_client_responses();
        let (history, commits) = checkers.history_and_commits();
        match (sent, finished.result) {
            (SentRequest::Key(sent), result) => {
                keys::on_response(sent, result, checkers)?;
                Ok(None)
            }
            (SentRequest::Append(append, _), Ok(Reply::Appended { offsets, position, results })) => {
                if checks_responses {
                    let lease_fence = append.fence.filter(|fence| fence.resource.is_named());
                    lease_fence.map_or(Ok(()), |fence| checkers.holders.check_granted(fence))?;
                    let (history, commits) = checkers.history_and_commits();
                    history.check_append(&append, &Appended::new(offsets, position, results), commits)?;
                }
                self.on_append_acked(&append);
                Ok(Some(append.partition))
            }
            (SentRequest::Append(append, earlier_attempts_definite), Err(error)) => {
                match &error {
                    Error::Unknown { .. } => history.outcomes.unknown += 1,
                    _ => history.outcomes.rejected += 1,
                }
                self.on_append_failed(
                    &append,
                    earlier_attempts_definite,
                    &error,
                    checkers,
                    expiry_ms,
                    rejections,
                )?;
                Ok(None)
            }
            (SentRequest::OpenSession { partition, key }, Ok(Reply::SessionOpened { session, position })) => {
                history.check_session(
                    partition,
                    key,
                    session.without_recovery_epoch().0,
                    position.generation.0,
                    commits,
                    expiry_ms,
                )?;
                self.on_session_opened(partition, session);
                Ok(None)
            }
            (SentRequest::OpenSession { partition, .. }, Err(_)) => {
                if let Some(client_session) = self.sessions.get_mut(&partition) {
                    client_session.open_in_flight = false;
                }
                Ok(None)
            }
            (SentRequest::Read(read), Ok(Reply::Records(records))) => {
                history.check_read(&read, &records, commits)?;
                Ok(None)
            }
            (SentRequest::Read(read), Err(Error::Rejected(rejection))) => {
                checkers.check_rejection(read.partition, &rejection)?;
                Ok(None)
            }
            (SentRequest::Lease(sent), Ok(Reply::Appended { results, .. })) => {
                if checks_responses && let Ok(result) = results.last() {
                    self.on_lease_response(sent, &result, checkers)?;
                }
                Ok(None)
            }
            (SentRequest::CorruptAppend, Ok(reply)) => {
                violated(3, format!("client {}: an append with a wrong checksum got {reply:?}", self.id))
            }
            (_, Err(_)) => Ok(None),
            (sent, Ok(reply)) if sent.is_completed_by(&reply) => Ok(None),
            (sent, Ok(reply)) => {
                violated(17, format!("client {}: {sent:?} was answered with {reply:?}", self.id))
            }
        }
    }

    fn on_session_opened(&mut self, partition: u64, session: SessionId) {
        let Some(client_session) = self.sessions.get_mut(&partition) else { return };
        client_session.open_in_flight = false;
        match client_session.id {
            // The session had expired, and this request opened a new one.
            Some(id) if id < session => client_session.restart(Some(session)),
            Some(_) => {}
            None => client_session.id = Some(session),
        }
    }

    fn on_append_acked(&mut self, append: &AwaitedAppend) {
        let Some((session_id, sequence)) = append.session else { return };
        let Some(session) = self.sessions.get_mut(&append.partition) else { return };
        let is_own_append =
            session.unacked.get(&sequence).is_some_and(|entry| entry.append.append_id == append.append_id);
        if !session.has_log_id(session_id) || !is_own_append {
            return; // The append was in another client's session, or in one that has expired since.
        }
        session.awaiting_retry.remove(&sequence);
        if let Some(entry) = session.unacked.remove(&sequence) {
            session.acked.insert(sequence, entry);
            if session.acked.len() > ACKED_APPENDS_RETAINED {
                session.acked.pop_first();
            }
        }
    }

    fn on_append_failed(
        &mut self,
        append: &AwaitedAppend,
        earlier_attempts_definite: bool,
        error: &Error,
        checkers: &mut Checkers,
        expiry_ms: u64,
        rejections: &mut [u64; 5],
    ) -> CheckResult {
        let Some((session_id, sequence)) = append.session else {
            // Any outcome other than "unknown" means that nothing was appended.
            if let Error::Rejected(error) = error {
                rejections[UNEXPECTED_END] += u64::from(matches!(error, RequestError::Mismatch { .. }));
                rejections[STALE_TOKEN] += u64::from(matches!(error, RequestError::TokenTooOld { .. }));
            }
            return checkers.check_append_error(append, error);
        };
        let partition = append.partition;
        let own_session = self.sessions.get_mut(&partition).filter(|session| session.has_log_id(session_id));
        let pending_entry = own_session.as_ref().and_then(|session| session.unacked.get(&sequence));
        let pending_entry = pending_entry.filter(|entry| entry.append.append_id == append.append_id);
        let is_pending = pending_entry.is_some();
        let mut count_rejection = |cause: usize| rejections[cause] += 1;
        match error {
            Error::Rejected(RequestError::SessionExpired) => {
                count_rejection(SESSION_EXPIRED);
                checkers.commits_mut().check_session_expired(partition, session_id, expiry_ms)?;
                if earlier_attempts_definite {
                    checkers.record_not_appended(append, &error.to_string())?;
                }
                if let Some(session) = own_session {
                    session.restart(None);
                }
            }
            Error::Rejected(RequestError::SequenceReused { offset }) => {
                count_rejection(SEQUENCE_REUSED);
                checkers.commits_mut().check_sequence_reused(
                    partition,
                    (session_id, sequence),
                    append.append_id,
                    offset.0,
                )?;
                checkers.record_not_appended(append, &error.to_string())?;
                if let Some(session) = own_session.filter(|_| is_pending) {
                    session.unacked.remove(&sequence);
                    session.awaiting_retry.remove(&sequence);
                }
            }
            _ => {
                let mut first_lost = None;
                if let Error::Rejected(RequestError::SequenceGap { expected }) = error {
                    count_rejection(SEQUENCE_GAP);
                    let commits = checkers.commits_mut();
                    commits.check_sequence_gap(partition, session_id, expected.0)?;
                    first_lost =
                        commits.has_lost_sequence(partition, (session_id, expected.0)).then_some(expected.0);
                }
                if let Some(session) = own_session.filter(|_| is_pending) {
                    let is_too_old = matches!(error, Error::Rejected(RequestError::SequenceTooOld));
                    ensure(12, !is_too_old, || {
                        format!(
                            "partition {partition}: session {session_id}: unacknowledged sequence {sequence} is too old"
                        )
                    })?;
                    if let Some(entry) = session.unacked.get_mut(&sequence) {
                        entry.outcome_unknown |= matches!(error, Error::Unknown { .. });
                    }
                    session.awaiting_retry.insert(sequence);
                    first_lost.into_iter().for_each(|sequence| session.continue_after_loss(sequence));
                }
            }
        }
        Ok(())
    }
}
