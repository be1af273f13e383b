//! [`Connections`] holds the client's connections, from the first connect to the last completion, with their timers.
//!
//! There is at most one open connection for each address and lane, and the number of connects in flight is bounded.
//! `Connections` reports that a connection is silent or has timed out, but does not know what that means for the
//! requests on it.

use super::directory::Directory;
use crate::ClientOptions;
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::connection::{Connection, ConnectionState};
use crate::route::AddressId;
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_connection::{NetOp, Pipe, Slab, SlabKey, io_tag};
use tidelog_io::{Io, Op};
use tidelog_protocol::frame::{self, FrameKind};
use tidelog_types::Monotonic;

/// The maximum number of connects in flight.
const CONNECTS_MAX: usize = 64;
/// The interval between checks of the connections.
pub(super) const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Connections {
    connections: Slab<Connection>,
    /// The connections that are not closed, by address and lane.
    by_lane: BTreeMap<(AddressId, u32), SlabKey>,
    /// The connections that wait to connect, because `CONNECTS_MAX` connects are in flight.
    connect_queue: VecDeque<SlabKey>,
    /// The connects in flight, by attempt number.
    pending_connects: BTreeMap<u64, SlabKey>,
    /// Connects that the client has given up on but that have not completed yet, by attempt number.
    abandoned_connects: BTreeMap<u64, AddressId>,
    connect_attempts: u64,
    /// The connections that may have something to send at the next flush.
    dirty: VecDeque<SlabKey>,
    last_timeout_check: Monotonic,
    /// The time of the next check for silent connections.
    suspicion_check_at: Option<Monotonic>,
}

impl Connections {
    #[inline]
    pub(super) fn get(&self, key: SlabKey) -> Option<&Connection> {
        self.connections.get(key)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: SlabKey) -> Option<&mut Connection> {
        self.connections.get_mut(key)
    }

    /// Returns the socket of a connection, if its connect has succeeded.
    #[inline]
    pub(super) fn pipe_mut(&mut self, key: SlabKey) -> Option<&mut Pipe> {
        self.get_mut(key)?.pipe.as_mut()
    }

    pub(super) fn keys(&self) -> Vec<SlabKey> {
        self.connections.keys()
    }

    /// Returns the connections to an address that are not closed, in the order of their lanes.
    pub(super) fn to_address(&self, address: AddressId) -> impl Iterator<Item = &Connection> {
        self.by_lane.range((address, 0)..=(address, u32::MAX)).filter_map(|(_, key)| self.get(*key))
    }

    pub(super) fn contains(&self, address: AddressId, lane: u32) -> bool {
        self.by_lane.contains_key(&(address, lane))
    }

    pub(super) fn is_any_up(&self) -> bool {
        self.connections.iter().any(|(_, connection)| connection.state == ConnectionState::Up)
    }

    // --- opening and closing -----------------------------------------------------------------------------

    /// Returns the connection to an address for a lane, and opens it if there is none.
    #[inline]
    pub(super) fn get_or_open(
        &mut self,
        io: &mut dyn Io,
        directory: &Directory,
        address: AddressId,
        lane: u32,
        now: Monotonic,
    ) -> SlabKey {
        if let Some(key) = self.by_lane.get(&(address, lane)) {
            return *key;
        }
        let key = self.connections.insert(Connection::new(address, lane, now));
        self.by_lane.insert((address, lane), key);
        self.connect_queue.push_back(key);
        self.start_connects(io, directory);
        key
    }

    /// Starts the queued connects, up to `CONNECTS_MAX` at a time.
    pub(super) fn start_connects(&mut self, io: &mut dyn Io, directory: &Directory) {
        while self.pending_connects.len() < CONNECTS_MAX {
            let Some(key) = self.connect_queue.pop_front() else { return };
            let Some(connection) =
                self.connections.get_mut(key).filter(|connection| connection.state == ConnectionState::Idle)
            else {
                continue;
            };
            self.connect_attempts += 1;
            connection.state = ConnectionState::Connecting;
            connection.state_since = io.clock().now;
            self.pending_connects.insert(self.connect_attempts, key);
            io.submit(
                io_tag(NetOp::Connect, SlabKey(self.connect_attempts)),
                Op::Connect { address: directory[connection.address].clone() },
            );
        }
    }

    /// Handles the completion of the connect with number `attempt`. Returns its connection, unless the connect was
    /// abandoned.
    pub(super) fn finish_connect(
        &mut self,
        directory: &mut Directory,
        attempt: u64,
        connected: bool,
    ) -> Option<SlabKey> {
        if let Some(address) = self.abandoned_connects.remove(&attempt) {
            directory.on_abandoned_connect_done(address, connected);
        }
        self.pending_connects.remove(&attempt)
    }

    /// Closes a connection, and records the failure in the directory. Returns the connection's address and the status
    /// that was recorded, or `None` if the connection was closed already.
    pub(super) fn close(
        &mut self,
        io: &mut dyn Io,
        directory: &mut Directory,
        key: SlabKey,
        failure: &ConnectionFailure,
    ) -> Option<(AddressId, ConnectStatus)> {
        let connection =
            self.connections.get_mut(key).filter(|connection| connection.state != ConnectionState::Closed)?;
        let address = connection.address;
        let was_connecting = connection.state == ConnectionState::Connecting;
        let status = match connection.state {
            ConnectionState::Up => ConnectStatus::Pending,
            _ if connection.pipe.as_ref().is_some_and(Pipe::has_layer_failed) => ConnectStatus::Denied,
            _ => failure.status,
        };
        self.by_lane.remove(&(address, connection.lane));
        connection.state = ConnectionState::Closed;
        connection.queue.clear();
        match &mut connection.pipe {
            Some(pipe) => pipe.close(io),
            None => {
                self.connections.remove(key);
            }
        }
        if was_connecting {
            self.abandon_connect(directory, key, address);
        }
        directory.record_failure(address, status, &failure.reason, io.clock().now, io.random());
        Some((address, status))
    }

    /// Abandons a connect that is still in progress in the kernel.
    fn abandon_connect(&mut self, directory: &mut Directory, connection: SlabKey, address: AddressId) {
        let attempt =
            self.pending_connects.iter().find(|(_, key)| **key == connection).map(|(attempt, _)| *attempt);
        if let Some(attempt) = attempt {
            self.pending_connects.remove(&attempt);
            self.abandoned_connects.insert(attempt, address);
            directory.record_abandoned_connect(address);
        }
    }

    /// Removes a connection if it is closed and its last completion has arrived.
    #[inline]
    pub(super) fn remove_if_finished(&mut self, key: SlabKey) {
        if self.get(key).and_then(|connection| connection.pipe.as_ref()).is_some_and(Pipe::is_finished) {
            self.connections.remove(key);
        }
    }

    // --- flushing ----------------------------------------------------------------------------------------

    /// Adds a connection to the list that the next flush processes.
    #[inline]
    pub(super) fn mark_dirty(&mut self, key: SlabKey) {
        if let Some(connection) = self.connections.get_mut(key)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            self.dirty.push_back(key);
        }
    }

    /// Removes the connection that was marked first from the list that the next flush processes.
    #[inline]
    pub(super) fn pop_dirty(&mut self) -> Option<SlabKey> {
        let key = self.dirty.pop_front()?;
        if let Some(connection) = self.connections.get_mut(key) {
            connection.dirty = false;
        }
        Some(key)
    }

    // --- timers ------------------------------------------------------------------------------------------

    /// Returns the time of the next check for timeouts, or `None` if there is no connection.
    #[inline]
    pub(super) fn timeout_check_at(&self) -> Option<Monotonic> {
        (!self.connections.is_empty()).then(|| self.last_timeout_check.after(CONNECTION_CHECK_INTERVAL))
    }

    #[inline]
    pub(super) fn is_timeout_check_due(&self, now: Monotonic) -> bool {
        now >= self.last_timeout_check.after(CONNECTION_CHECK_INTERVAL)
    }

    /// Begins a check for timeouts, and returns the connections to pass to [`Self::check_timeout`].
    pub(super) fn begin_timeout_check(&mut self, now: Monotonic) -> Vec<SlabKey> {
        // A check that is this late means that the process was suspended, so the silence is not the nodes' fault.
        let was_suspended = now.since(self.last_timeout_check) > CONNECTION_CHECK_INTERVAL * 4;
        self.last_timeout_check = now;
        let keys = self.keys();
        if was_suspended {
            for key in &keys {
                let Some(connection) = self.get_mut(*key) else { continue };
                connection.state_since = now;
                connection.pipe.iter_mut().for_each(|pipe| pipe.reset_timeouts(now));
            }
        }
        keys
    }

    /// Returns the failure of a connection that has timed out. Otherwise sends a keepalive if the connection is idle.
    pub(super) fn check_timeout(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        options: &ClientOptions,
        now: Monotonic,
    ) -> Option<ConnectionFailure> {
        let connection = self.get_mut(key)?;
        let state = connection.state;
        let timed_out =
            |silence| ConnectionFailure::new(ConnectStatus::Unresponsive, state.describe_silence(silence));
        match state {
            ConnectionState::Idle | ConnectionState::Connecting | ConnectionState::AwaitingHello => {
                let elapsed = now.since(connection.state_since);
                (elapsed >= options.connection_timeout).then(|| timed_out(elapsed))
            }
            ConnectionState::Up => {
                let pipe = connection.pipe.as_mut()?;
                let silence = now.since(pipe.last_received.max(connection.in_flight_since));
                if connection.in_flight > 0 && silence >= options.connection_timeout {
                    return Some(timed_out(silence));
                }
                if !pipe.is_sending() && now.since(pipe.last_sent) >= options.keepalive {
                    let mut keepalive = Vec::new();
                    frame::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);
                    pipe.send(io, [Bytes::from(keepalive)].into());
                }
                None
            }
            ConnectionState::Closed => None,
        }
    }

    /// Starts timing the node's silence, after a request was queued for a connection or sent over it. If the timer is
    /// already running, `timeout` can only shorten it.
    pub(super) fn start_suspicion_timer(&mut self, key: SlabKey, timeout: Duration, now: Monotonic) {
        let Some(connection) = self.get_mut(key) else { return };
        if connection.suspicion_timer.is_none_or(|(_, current_timeout)| timeout < current_timeout) {
            let since = connection.suspicion_timer.map_or(now, |(since, _)| since);
            connection.suspicion_timer = Some((since, timeout));
            self.check_suspicion_no_later_than(since.after(timeout));
        }
    }

    /// Returns the time at which [`Self::expire_suspicion_timers`] must be called next.
    pub(super) fn suspicion_check_at(&self) -> Option<Monotonic> {
        self.suspicion_check_at
    }

    /// Returns the addresses of the connections that have been silent for too long, each with a description.
    pub(super) fn expire_suspicion_timers(&mut self, now: Monotonic) -> Vec<(AddressId, String)> {
        self.suspicion_check_at = None;
        let mut suspects = Vec::new();
        for key in self.connections.keys() {
            let Some(connection) = self.connections.get_mut(key) else { continue };
            let is_waiting = match connection.state {
                ConnectionState::Up => connection.in_flight > 0,
                ConnectionState::Closed => false,
                ConnectionState::Idle | ConnectionState::Connecting | ConnectionState::AwaitingHello => {
                    !connection.queue.is_empty()
                }
            };
            let Some((since, timeout)) = connection.suspicion_timer.filter(|_| is_waiting) else {
                connection.suspicion_timer = None;
                continue;
            };
            let last_activity = connection.pipe.as_ref().map_or(since, |pipe| pipe.last_received.max(since));
            let since = if connection.state == ConnectionState::Up { last_activity } else { since };
            let suspect_at = since.after(timeout);
            if suspect_at <= now {
                connection.suspicion_timer = None;
                suspects.push((connection.address, connection.state.describe_silence(now.since(since))));
            } else {
                self.check_suspicion_no_later_than(suspect_at);
            }
        }
        suspects
    }

    fn check_suspicion_no_later_than(&mut self, time: Monotonic) {
        self.suspicion_check_at = Some(self.suspicion_check_at.map_or(time, |check_at| check_at.min(time)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::fixtures::{at_ms, options_with_seeds};
    use tidelog_io::{BufferPool, Completion, ConnId, IoTag, Wait, Waker};
    use tidelog_types::Clock;

    /// An I/O backend that stays at time 0 and only counts connects.
    #[derive(Default)]
    struct CountingIo {
        connects: usize,
    }

    impl Io for CountingIo {
        fn submit(&mut self, _: IoTag, op: Op) {
            self.connects += usize::from(matches!(op, Op::Connect { .. }));
        }
        fn poll(&mut self, _: Wait, _: &mut Vec<Completion>) -> usize {
            0
        }
        fn clock(&self) -> Clock {
            Clock::default()
        }
        fn is_peer_closed(&self, _: ConnId) -> bool {
            false
        }
        fn random(&mut self) -> u64 {
            0
        }
        fn buffers(&self) -> BufferPool {
            BufferPool::new(0)
        }
        fn waker(&self) -> Waker {
            Waker::none()
        }
    }

    /// The connections to a single seed.
    struct Harness {
        io: CountingIo,
        directory: Directory,
        seed: AddressId,
        connections: Connections,
    }

    impl Harness {
        fn new() -> Harness {
            let directory = Directory::new(&options_with_seeds(1));
            let seed = directory.seed_addresses()[0];
            Harness { io: CountingIo::default(), directory, seed, connections: Connections::default() }
        }

        fn open(&mut self, lane: u32) -> SlabKey {
            self.connections.get_or_open(&mut self.io, &self.directory, self.seed, lane, at_ms(0))
        }

        /// Runs a check for timeouts, and returns whether a connection has timed out.
        fn has_timeout_at(&mut self, now: Monotonic) -> bool {
            let options = options_with_seeds(1).connection_timeout(Duration::from_millis(500));
            let keys = self.connections.begin_timeout_check(now);
            keys.into_iter()
                .any(|key| self.connections.check_timeout(&mut self.io, key, &options, now).is_some())
        }
    }

    #[test]
    fn each_lane_has_one_connection() {
        let mut harness = Harness::new();
        assert_eq!(harness.open(0), harness.open(0));
        assert_ne!(harness.open(0), harness.open(1));
        assert_eq!(harness.io.connects, 2);
    }

    #[test]
    fn connects_beyond_the_limit_wait_for_a_completion() {
        let mut harness = Harness::new();
        let keys = Vec::from_iter((0..100).map(|lane| harness.open(lane)));
        let Harness { io, directory, connections, .. } = &mut harness;
        assert_eq!(io.connects, CONNECTS_MAX);
        assert_eq!(connections.finish_connect(directory, 1, true), Some(keys[0]));
        connections.start_connects(io, directory);
        assert_eq!(io.connects, CONNECTS_MAX + 1);
    }

    #[test]
    fn late_success_of_an_abandoned_connect_ends_the_backoff() {
        let mut harness = Harness::new();
        let key = harness.open(0);
        let Harness { mut io, mut directory, seed, mut connections } = harness;
        let failure = ConnectionFailure::new(ConnectStatus::Unresponsive, "timed out");
        assert_eq!(connections.close(&mut io, &mut directory, key, &failure), Some((seed, failure.status)));
        assert_eq!(connections.close(&mut io, &mut directory, key, &failure), None);
        assert!(!connections.contains(seed, 0));
        assert!(directory.is_backing_off(seed, at_ms(0)));
        assert_eq!(connections.finish_connect(&mut directory, 1, true), None);
        assert!(!directory.is_backing_off(seed, at_ms(0)));
    }

    #[test]
    fn dirty_connections_are_flushed_once_in_the_order_of_marking() {
        let mut harness = Harness::new();
        let [first, second] = [0, 1].map(|lane| harness.open(lane));
        let connections = &mut harness.connections;
        for _ in 0..2 {
            for key in [second, first, second] {
                connections.mark_dirty(key);
            }
            assert_eq!(Vec::from_iter(std::iter::from_fn(|| connections.pop_dirty())), [second, first]);
        }
    }

    #[test]
    fn suspension_of_the_process_restarts_the_timeout() {
        let mut harness = Harness::new();
        harness.open(0);
        let timeouts = [250, 60_000, 60_250, 60_500].map(|millis| harness.has_timeout_at(at_ms(millis)));
        assert_eq!(timeouts, [false, false, false, true]);
    }

    #[test]
    fn shortest_timeout_decides_when_a_connection_with_requests_is_silent() {
        let mut harness = Harness::new();
        let [awaited, unused] = [0, 1].map(|lane| harness.open(lane));
        let connections = &mut harness.connections;
        connections.get_mut(awaited).unwrap().queue.push_back(SlabKey(0));
        for (key, millis) in [(awaited, 200), (awaited, 100), (awaited, 300), (unused, 100)] {
            connections.start_suspicion_timer(key, Duration::from_millis(millis), at_ms(0));
        }
        assert_eq!(connections.suspicion_check_at(), Some(at_ms(100)));
        let silent = connections.expire_suspicion_timers(at_ms(100));
        assert_eq!(silent, [(harness.seed, "connection not accepted within 100 ms".to_owned())]);
        assert_eq!(connections.suspicion_check_at(), None);
    }
}
