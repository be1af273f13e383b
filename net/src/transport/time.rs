//! Time-outs: dead channels, silent clients, peers to connect to again.

use super::{Hold, NetTransport, Role, TICK};
use crate::options::CHANNEL_TIMEOUT_HEARTBEATS;
use crate::peers::At;
use core::time::Duration;
use std::ops::Bound;
use tidelog::internal::transport::Event;
use tidelog_connection::{Key, NetOp, token};
use tidelog_io::{Io, Op};
use tidelog_types::{Monotonic, ShardId};

/// A tick that is this many intervals late means that the process was suspended.
const PAUSE_TICKS: u32 = 6;
/// Shortest time after which a second connect is tried beside one that does not end.
const CONNECT_PATIENCE_MIN: Duration = Duration::from_secs(1);
/// The most shard heartbeats that may be queued for a peer that does not read.
const BEATS_MAX: usize = 1000;
/// Longest heartbeat interval that a peer's hello can claim.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

impl NetTransport {
    /// Runs the periodic checks of all connections and peers.
    pub(super) fn look_around(&mut self, io: &mut dyn Io, now: Monotonic, events: &mut Vec<Event>) {
        // After a pause of its own, a node skips one round of time-outs (R7). A node that pauses all the time
        // does not skip every round.
        let slept = now.since(self.last_tick) > self.interval * PAUSE_TICKS
            && now.since(self.last_excuse) >= self.options.channel_timeout;
        self.last_tick = now;
        if slept {
            self.last_excuse = now;
        }
        let mut overdue = Vec::new();
        for key in self.conns.keys() {
            if slept && let Some(conn) = self.conns.get_mut(key) {
                conn.pipe.excuse(now);
                conn.since = now;
            }
            if let Some(why) = self.overdue(io, key, now) {
                overdue.push((key, why));
            }
        }
        for (key, why) in overdue {
            if let Some(conn) = self.conns.get(key) {
                match &conn.role {
                    Role::Peer(channel) => {
                        let node = channel.node().or(channel.expected).unwrap_or_default();
                        tracing::info!(%node, remote = %conn.remote, why, "channel down");
                    }
                    _ => tracing::debug!(remote = %conn.remote, why, "connection closed"),
                }
            }
            self.close(io, key, events);
        }
        // Peers are removed here rather than when a connection ends, because another connection may be about to replace
        // it.
        self.peers.retain(|_, peer| !peer.is_gone());
        self.feed_waiting(io, events);
        while self
            .parting
            .front()
            .is_some_and(|k| !self.conns.get(*k).is_some_and(|c| matches!(c.role, Role::Parting { .. })))
        {
            self.parting.pop_front();
        }
        while self
            .fresh
            .front()
            .is_some_and(|k| !self.conns.get(*k).is_some_and(|c| matches!(c.role, Role::Fresh)))
        {
            self.fresh.pop_front();
        }
        self.accept(io);
        self.dial(io, now);
        self.ask_seeds(io);
        let mut from = Bound::Unbounded;
        while let Some((&(node, _), _)) = self.peers.range((from, Bound::Unbounded)).next() {
            self.check_statement(io, node, events);
            from = Bound::Excluded((node, ShardId(u32::MAX)));
        }
        // With all peers connected, the next tick can wait for the turn of the next shard heartbeat, two intervals from
        // now.
        let is_whole = self.peers.keys().all(|at| self.is_connected(*at));
        self.wakes_after = if is_whole { (self.interval * 5 / 2).min(TICK.1) } else { self.interval };
    }

    /// Handles the time-outs of a connection. Returns the reason if the connection has to end.
    fn overdue(&mut self, io: &mut dyn Io, key: Key, now: Monotonic) -> Option<&'static str> {
        let pressed = self.is_pressed();
        let limits = &self.options.limits;
        let conn = self.conns.get_mut(key)?;
        let silent = now.since(conn.pipe.last_received);
        let unsent = now.since(conn.pipe.last_sent);
        match &mut conn.role {
            Role::Fresh if now.since(conn.since) >= limits.first_frame_timeout => {
                Some("it did not say who it is")
            }
            Role::Parting { until, .. } if now >= *until => Some("refused"),
            Role::Peer(channel) if channel.search.is_some() => {
                (now.since(conn.since) >= self.options.channel_timeout).then_some("it did not say who it is")
            }
            Role::Peer(channel) => {
                let theirs = channel.hello.as_ref().map_or(0, |h| h.heartbeat_ms);
                let stated =
                    CHANNEL_TIMEOUT_HEARTBEATS * Duration::from_millis(u64::from(theirs)).min(HEARTBEAT_MAX);
                if silent >= self.options.channel_timeout.max(stated) {
                    return Some("silent for its time-out");
                }
                if channel.lanes.beats() > BEATS_MAX {
                    return Some("it does not take what is sent to it");
                }
                if !channel.established
                    && channel.hello.is_some()
                    && now.since(channel.hello_at) >= self.options.channel_timeout
                    && let Some(own) = &self.hello
                {
                    NetTransport::say_hello(own, &self.book, channel, now);
                    self.mark(key);
                    return None;
                }
                if unsent >= self.options.heartbeat
                    && channel.hello.is_some()
                    && channel.lanes.is_empty()
                    && !conn.pipe.is_sending()
                {
                    conn.pipe.send(io, vec![self.keepalive.clone()]);
                }
                None
            }
            Role::Client(connection) => {
                if conn.hold != Hold::No && !conn.pipe.is_receiving() && conn.pipe.is_abandoned(io) {
                    return Some("the client went away while nothing could be received from it");
                }
                let half = conn.pipe.partial_since().is_some_and(|s| now.since(s) >= limits.frame_timeout);
                // A connection that waits for memory has this time-out as well: the clients that hold the
                // memory may be stuck, too.
                if half && (conn.pipe.is_receiving() || conn.hold == Hold::Upload) {
                    return Some("half a frame");
                }
                if silent >= limits.idle_timeout && connection.in_flight() == 0 && conn.hold == Hold::No {
                    return Some("idle");
                }
                if unsent >= limits.send_timeout && conn.pipe.is_sending() {
                    return Some("the client does not read its answers");
                }
                if pressed && unsent >= limits.pressed_send_timeout && conn.pipe.is_sending() {
                    return Some(
                        "the client does not read its answers, and the memory is needed for other clients",
                    );
                }
                // A client that waits for memory gets a keepalive too. The write also shows whether it is still there.
                if unsent >= limits.client_keepalive
                    && (connection.unanswered() > 0 || conn.hold != Hold::No)
                    && !connection.has_answers()
                    && !conn.pipe.is_sending()
                {
                    conn.pipe.send(io, vec![self.keepalive.clone()]);
                }
                None
            }
            Role::Fresh | Role::Parting { .. } | Role::Closed => None,
        }
    }

    pub(super) fn dial(&mut self, io: &mut dyn Io, now: Monotonic) {
        if self.hello.as_ref().is_some_and(|own| own.barred) {
            return;
        }
        let patience = self.options.channel_timeout.max(CONNECT_PATIENCE_MIN);
        let missing: Vec<At> = self.peers.keys().copied().filter(|at| !self.is_connected(*at)).collect();
        for at in missing {
            if self.peers.get(&at).is_some_and(|peer| peer.wants_dial(now)) {
                self.connect(io, at, patience);
            }
        }
    }

    /// Connects to a peer whose channel broke. If its host refuses the connection, the peer's process has ended.
    pub(super) fn check_process(&mut self, io: &mut dyn Io, at: At) {
        if self.is_connected(at) || self.hello.as_ref().is_none_or(|own| own.barred) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&at) else { return };
        if peer.checks > 0 && peer.can_dial() {
            (peer.checks, peer.turn) = (peer.checks - 1, 0);
            self.connect(io, at, self.options.channel_timeout.max(CONNECT_PATIENCE_MIN));
        }
    }

    fn connect(&mut self, io: &mut dyn Io, at: At, patience: Duration) {
        if let Some(peer) = self.peers.get_mut(&at)
            && let Some(address) = peer.dial(self.attempts + 1, io.clock().now, patience)
        {
            self.attempts += 1;
            self.dials.insert(self.attempts, at);
            io.submit(token(NetOp::Connect, Key(self.attempts)), Op::Connect { address });
        }
    }
}
