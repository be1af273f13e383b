//! Hellos and refusals, and the choice between two connections of the same pair of nodes.

use super::nodes::{code_of, judge_all};
use super::{Hold, NetTransport, Role};
use crate::client_connection::ClientConnection;
use crate::lanes::Lanes;
use crate::peers::{At, Channel};
use crate::wire::{PeerHello, Refusal, RefusalCode, ServerHello};
use bytes::Bytes;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::formation::{Hello, Verdict};
use tidelog::internal::transport::{Event, Expelled};
use tidelog_connection::Key;
use tidelog_io::Io;
use tidelog_types::{Monotonic, NodeId, ShardId};

impl NetTransport {
    pub(super) fn channel(&self, attempt: u64) -> Box<Channel> {
        let limits = &self.options.limits;
        Box::new(Channel {
            expected: None,
            to_shard: ShardId(0),
            attempt,
            address: None,
            search: None,
            holds: 0,
            hello: None,
            process: 0,
            greeted: false,
            present: false,
            outdated: false,
            hello_at: Monotonic(0),
            established: false,
            lanes: Lanes::new(limits.peer_bytes_max, limits.peer_messages_max),
        })
    }

    /// Queues this node's hello on a channel.
    pub(super) fn say_hello(own: &Hello, book: &AddressBook, channel: &mut Channel, now: Monotonic) {
        channel.hello_at = now;
        let to_shard = channel.to_shard.get();
        let (to_shard, to_process) = channel.hello.as_ref().map_or((to_shard, 0), |h| (h.shard, h.process));
        channel.greeted = to_process != 0;
        let hello = Hello { process: channel.process, ..own.clone() };
        let admitted =
            channel.hello.as_ref().is_some_and(|theirs| book.admits(theirs.node, theirs.incarnation));
        let attempt = channel.attempt;
        let theirs = channel.hello.as_ref().filter(|theirs| own.shard == 0 && theirs.shard == 0);
        let held = theirs.and_then(|theirs| book.statement(theirs.node, theirs.incarnation));
        let holds = held.map_or(0, |held| held.number);
        let known = book.iter().filter(|_| theirs.is_some()).map(|(node, at)| (node, at.clone())).collect();
        PeerHello { hello, attempt, to_shard, to_process, admitted, introduces: false, holds, known }
            .put(channel.lanes.control());
    }

    pub(super) fn heard_client(&mut self, io: &mut dyn Io, key: Key, expects: &str, events: &mut Vec<Event>) {
        let Some(own) = &self.hello else { return };
        if !expects.is_empty() && expects != own.cluster_name {
            let reason = format!("this is cluster {:?}, not {expects:?}", own.cluster_name);
            return self.part(io, key, RefusalCode::ClusterName, &reason, events);
        }
        if self.clients >= self.options.limits.client_connections_max && !self.make_place(io, events) {
            let Some(own) = &self.hello else { return };
            let reason = format!(
                "node {} has reached its limit of {} client connections, and none of them is idle",
                own.node, self.clients
            );
            return self.part(io, key, RefusalCode::TooMany, &reason, events);
        }
        let Some(own) = &self.hello else { return };
        let in_flight_max = self.options.limits.requests_in_flight_max;
        let hello = ServerHello {
            node: own.node,
            cluster: own.formed.as_ref().map(|f| f.cluster.tag()),
            partitions: own.partitions,
            shard: own.shard,
            shard_count: own.shard_count,
            in_flight_max: u32::try_from(in_flight_max).unwrap_or(u32::MAX),
            // Clients do not need the name before bootstrap, and with it a stranger could pose as an initial member.
            cluster_name: own.formed.as_ref().map_or_else(String::new, |_| own.cluster_name.clone()),
            nodes: self.nodes(),
        };
        let mut answer = Vec::new();
        hello.put(&mut answer);
        if let Some(conn) = self.conns.get_mut(key) {
            conn.role = Role::Client(Box::new(ClientConnection::new(io.clock().now)));
            // This is the first send of the connection.
            conn.pipe.send(io, vec![Bytes::from(answer)]);
            self.fresh_count -= 1;
            self.clients += 1;
        }
    }

    /// Closes the client that has been idle longest, to make room for a new one. Returns `false` if no client is idle.
    fn make_place(&mut self, io: &mut dyn Io, events: &mut Vec<Event>) -> bool {
        let (now, idle_min) = (io.clock().now, self.options.limits.idle_min);
        let idle = self.conns.iter().filter_map(|(key, conn)| match &conn.role {
            Role::Client(connection) if conn.pipe.partial_since().is_none() && conn.hold == Hold::No => {
                Some((connection.idle_since()?, key))
            }
            _ => None,
        });
        let Some((since, key)) = idle.min().filter(|(since, _)| now.since(*since) >= idle_min) else {
            return false;
        };
        let seconds = now.since(since).as_secs();
        let reason =
            format!("closed for a new connection, because it was idle for the longest time ({seconds} s)");
        self.part(io, key, RefusalCode::TooMany, &reason, events);
        true
    }

    pub(super) fn heard_refusal(
        &mut self,
        io: &mut dyn Io,
        key: Key,
        refusal: &Refusal,
        events: &mut Vec<Event>,
    ) {
        let Some(conn) = self.conns.get(key) else { return };
        let Role::Peer(channel) = &conn.role else { return };
        let (at, remote) = (channel.at(), conn.remote);
        let node = at.map(|(node, _)| node);
        let is_own = channel.expected.is_some();
        // Shards other than shard 0 are never dialled at an unconfirmed address.
        let is_vouched =
            |(node, address)| channel.to_shard != ShardId(0) || self.book.vouches_for(node, address);
        let dialled = channel.expected.zip(channel.address.as_ref()).is_some_and(is_vouched);
        // The peer may have learned of the newer WAL opening over another connection, and compared the earlier hello
        // with it. The next connection carries the current hello.
        let is_stale = channel.outdated && refusal.code == Some(RefusalCode::Older);
        if channel.search.is_some() {
            return self.end_search(
                io,
                key,
                Err(format!("it refuses this node: {}", refusal.reason)),
                events,
            );
        }
        self.close(io, key, events);
        if is_stale || refusal.code == Some(RefusalCode::Duplicate) {
            return;
        }
        let (now, random) = (io.clock().now, io.random());
        if let Some(peer) = at.and_then(|at| self.peers.get_mut(&at)) {
            match refusal.code {
                // The peer has no room at the moment.
                Some(RefusalCode::TooMany) => peer.failed(now, random),
                // Ask again over a connection that this node dials, on which no impostor can answer.
                Some(RefusalCode::Older | RefusalCode::Replaced) if !is_own => peer.dial_soon(now, random),
                // This node is about to be admitted.
                Some(RefusalCode::NotAdmitted) => peer.failed(now, random),
                // The peer accepts this node once it notices that the older process's channel is dead.
                Some(RefusalCode::Doubled) => peer.failed(now, random),
                _ => peer.refused(now, random),
            }
        }
        let verdict = match refusal.code {
            Some(RefusalCode::Replaced) => Some(Expelled::Replaced),
            Some(RefusalCode::Older) => Some(Expelled::Older),
            _ => None,
        };
        if let Some(node) = node
            && (verdict.is_some()
                || matches!(refusal.code, Some(RefusalCode::Identity | RefusalCode::Doubled)))
        {
            let reason = format!("it refuses this node: {}", refusal.reason);
            events.push(Event::Refused { node, reason, verdict: verdict.filter(|_| dialled) });
        }
        let about = node.map_or(remote.to_string(), |n| format!("node {n}"));
        if self.told.first(about.clone(), &refusal.reason) {
            tracing::warn!(%remote, reason = refusal.reason, "{about} refuses this node");
        }
    }

    /// Refuses a peer.
    pub(super) fn refuse(
        &mut self,
        io: &mut dyn Io,
        key: Key,
        about: NodeId,
        code: RefusalCode,
        reason: &str,
        events: &mut Vec<Event>,
    ) {
        let Some(conn) = self.conns.get(key) else { return };
        let (remote, expected) = match &conn.role {
            Role::Peer(channel) => (conn.remote, channel.expected.map(|node| (node, channel.to_shard))),
            _ => (conn.remote, None),
        };
        if self.told.first(format!("node {about}"), reason) {
            tracing::warn!(%remote, reason, "peer refused");
        }
        self.part(io, key, code, reason, events);
        if matches!(code, RefusalCode::Identity | RefusalCode::Replaced | RefusalCode::Older) {
            let reason = format!("this node refuses it: {reason}");
            events.push(Event::Refused { node: about, reason, verdict: None });
        }
        let (now, random) = (io.clock().now, io.random());
        if let Some(peer) = expected.and_then(|at| self.peers.get_mut(&at)) {
            peer.refused(now, random);
        }
    }

    pub(super) fn heard_hello(
        &mut self,
        io: &mut dyn Io,
        key: Key,
        heard: PeerHello,
        events: &mut Vec<Event>,
    ) {
        let Some(own) = &self.hello else { return };
        let Some(conn) = self.conns.get_mut(key) else { return };
        let Role::Peer(channel) = &mut conn.role else { return };
        let node = heard.hello.node;
        if channel.search.is_some() {
            return self.end_search(io, key, Ok(heard), events);
        }
        if heard.introduces {
            return self.answer_search(io, key, events);
        }
        let other = channel.node().or(channel.expected).filter(|other| *other != node);
        if let Some(other) = other {
            let reason = format!(
                "node {other} is looked for at {}, but node {node} answers there. If this lasts, correct [cluster] nodes",
                conn.remote
            );
            // The nodes may have got each other's addresses.
            if heard.hello.shard == 0 && heard.hello.cluster_name == own.cluster_name {
                let lead = channel.address.clone().map(|address| (node, address));
                self.note_leads(lead.into_iter().collect(), events);
            }
            return self.refuse(io, key, other, RefusalCode::Identity, &reason, events);
        }
        if heard.to_shard != own.shard {
            let reason = format!("this is shard {} of node {}, not {}", own.shard, own.node, heard.to_shard);
            return self.refuse(io, key, node, RefusalCode::WrongShard, &reason, events);
        }
        let shard = ShardId(heard.hello.shard);
        if channel.expected.is_some() && channel.to_shard != shard {
            let reason = format!("{} answers as shard {shard}, not {}", conn.remote, channel.to_shard);
            return self.refuse(io, key, node, RefusalCode::WrongShard, &reason, events);
        }
        let at = (node, shard);
        let verdict = match judge_all(own, &self.book, &self.openings, &heard.hello) {
            Ok(verdict) => verdict,
            Err(refused) => {
                return self.refuse(io, key, node, code_of(&refused), &refused.to_string(), events);
            }
        };
        let now = io.clock().now;
        let other_life = channel.hello.as_ref().is_some_and(|before| before.process != heard.hello.process)
            || heard.to_process != 0 && heard.to_process != channel.process;
        if other_life {
            let reason = format!(
                "this hello was said to an earlier process of node {}, or by one of node {node}",
                own.node
            );
            return self.refuse(io, key, node, RefusalCode::Identity, &reason, events);
        }
        channel.present |= heard.to_process != 0;
        channel.holds = heard.holds;
        let before = channel.hello.replace(heard.hello.clone());
        let first = before.is_none();
        let formed_now = heard.hello.formed.is_some() && before.is_none_or(|hello| hello.formed.is_none());
        // A peer that repeats its hello over an established channel has missed this node's hello.
        let missed = channel.established && now.since(channel.hello_at) >= self.options.channel_timeout;
        if missed {
            NetTransport::say_hello(own, &self.book, channel, now);
            self.mark(key);
        }
        if first && !self.register(io, key, at, events) {
            return;
        }
        if (first || formed_now) && !self.is_connected(at) {
            let (now, random) = (io.clock().now, io.random());
            self.peers.get_mut(&at).into_iter().for_each(|peer| peer.dial_soon(now, random));
        }
        let Some(own) = &self.hello else { return };
        let Some(conn) = self.conns.get_mut(key) else { return };
        let Role::Peer(channel) = &mut conn.role else { return };
        let dialled = channel.expected.is_some();
        let present = channel.present;
        if !channel.greeted {
            NetTransport::say_hello(own, &self.book, channel, now);
            self.mark(key);
        }
        // A hello that names no process of this node may be a replay, so it must not change durable state.
        if present {
            self.note_host(io, &heard.hello);
            events.push(Event::Hello { hello: heard.hello, dialled, admitted: heard.admitted });
            self.judged(key, node, &verdict, events);
            if verdict == Verdict::Established {
                self.note_leads(heard.known, events);
                self.check_statement(io, node, events);
            }
        }
    }

    /// Handles the first hello of a connection: makes it the only connection to the peer, or ends it. Returns whether
    /// the connection is kept.
    fn register(&mut self, io: &mut dyn Io, key: Key, at: At, events: &mut Vec<Event>) -> bool {
        let node = at.0;
        if !self.make_known(io, at) {
            let reason = format!("node {} knows as many nodes as it can", self.options.node);
            self.refuse(io, key, node, RefusalCode::TooMany, &reason, events);
            return false;
        }
        let Some(old_key) = self.peers.get(&at).map(|p| p.channel) else { return false };
        let Some(own) = self.hello.as_ref() else { return false };
        let now = io.clock().now;
        let role = |key: Key| match self.conns.get(key).map(|c| (&c.role, c.pipe.last_received)) {
            Some((Role::Peer(channel), heard)) => Some((channel, now.since(heard))),
            _ => None,
        };
        if let (Some(old_key), Some((new, _))) = (old_key, role(key)) {
            let patience = self.options.election_timeout;
            let old = role(old_key).filter(|(old, silent)| !new.replaces(old, own, *silent, patience));
            let process = |channel: &Channel| channel.hello.as_ref().map(|hello| hello.process);
            if let Some((old, _)) = old {
                if process(old) == process(new) {
                    self.part(
                        io,
                        key,
                        RefusalCode::Duplicate,
                        "another connection of this pair stays",
                        events,
                    );
                } else {
                    let reason = format!(
                        "node {} has a working connection to another process of node {node}, and refuses this one. If two processes run on the same data directory or on copies of it, stop one of them. After a restart of node {node} the old connection expires in {} ms",
                        self.options.node,
                        patience.as_millis()
                    );
                    self.refuse(io, key, node, RefusalCode::Doubled, &reason, events);
                }
                return false;
            }
            self.part(io, old_key, RefusalCode::Duplicate, "another connection of this pair stays", events);
        }
        if let Some(peer) = self.peers.get_mut(&at) {
            peer.channel = Some(key);
            if peer.greeting == Some(key) {
                peer.greeting = None;
            }
            let process = peer.process;
            if let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|conn| &mut conn.role) {
                channel.process = process;
            }
        }
        true
    }

    /// Applies the verdict on a live peer's hello, on its arrival or after this node's state has changed.
    pub(super) fn judged(&mut self, key: Key, node: NodeId, verdict: &Verdict, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        let Role::Peer(channel) = &mut conn.role else { return };
        if *verdict != Verdict::Established {
            return;
        }
        if let Some(hello) = &channel.hello
            // A data directory that the core has not admitted is not remembered, because it may be a stranger's.
            && (!hello.joined || self.book.admits(node, hello.incarnation))
            && self.openings.note(((node, ShardId(hello.shard)), hello.incarnation), &hello.openings)
        {
            events.push(Event::Remember(self.openings.clone()));
        }
        if !std::mem::replace(&mut channel.established, true) {
            tracing::info!(%node, remote = %conn.remote, "channel up");
            let Some(shard) = channel.peer() else { return };
            let process = channel.hello.as_ref().map_or(0, |hello| hello.process);
            let before =
                self.peers.get_mut(&(node, shard.shard)).and_then(|peer| peer.last.replace((shard, process)));
            events
                .extend(before.filter(|(_, before)| *before != process).map(|(peer, _)| Event::Ended(peer)));
            events.push(Event::Up(shard));
        }
    }
}
