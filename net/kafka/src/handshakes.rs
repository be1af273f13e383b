//! [`Handshakes`] is the budget of the connections that have not authenticated yet: how many there may be, and when
//! each may spend CPU time on the next step of its TLS handshake or its login. It does no I/O and reads no clock.
//!
//! Such a connection has no account, so the budget is shared among the clients' hosts. "The budget for unauthenticated
//! clients" in `docs/internals/design/kafka-login.md` explains the rules.

use futures_channel::oneshot;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::task::Waker;
use std::time::Duration;
use tidelog_node::config::KafkaSection;
use tidelog_types::Monotonic;

/// The steps get at most `1 / TIME_SHARE_DIVISOR` of the time of the gateway's threads.
const TIME_SHARE_DIVISOR: u32 = 5;
/// How far the steps may run ahead of that share.
const BURST: Duration = Duration::from_millis(20);
/// The least and the most CPU time that a step is charged. A step that takes longer must have been preempted.
const STEP_TIME_MIN: Duration = Duration::from_micros(20);
const STEP_TIME_MAX: Duration = Duration::from_millis(50);
/// A connection that has waited this long for its client is closed before one that has just arrived.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Identifies a connection. Later connections have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HandshakeId {
    host: IpAddr,
    number: u64,
}

/// The answer to a connection that wants to take a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    Granted,
    /// The connection is next, and must ask again after this time.
    After(Duration),
    /// The connection is woken when it is next.
    Queued,
}

enum Awaited {
    /// The connection has been waiting for its client since this time.
    Client(Monotonic),
    Turn(Waker),
}

struct Connection {
    awaited: Awaited,
    /// Dropping the sender closes the connection.
    _eviction: oneshot::Sender<()>,
}

struct Host {
    /// The host with the lowest value has the next turn.
    queue_position: u64,
    connections: BTreeMap<u64, Connection>,
}

pub(crate) struct Handshakes {
    threads: u32,
    hosts: BTreeMap<IpAddr, Host>,
    /// The source of the connections' numbers and of the hosts' positions.
    last_number: u64,
    /// The time by which the allowed share of CPU time covers all steps so far, as in a token bucket.
    paid_off_at: Monotonic,
}

impl Handshakes {
    pub(crate) fn new(threads: u32) -> Handshakes {
        Handshakes {
            threads: threads.max(1),
            hosts: BTreeMap::new(),
            last_number: 0,
            paid_off_at: Monotonic(0),
        }
    }

    /// Registers a connection. The receiver completes if it must be closed because there are too many, which may be at
    /// once.
    pub(crate) fn begin(&mut self, address: IpAddr, now: Monotonic) -> (HandshakeId, oneshot::Receiver<()>) {
        let host = match address.to_canonical() {
            // One machine can use all addresses of its /64 network.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        self.last_number += 1;
        let number = self.last_number;
        let (eviction, evicted) = oneshot::channel();
        // A new host goes to the back, or it could take every turn by reconnecting.
        let entry =
            self.hosts.entry(host).or_insert(Host { queue_position: number, connections: BTreeMap::new() });
        entry.connections.insert(number, Connection { awaited: Awaited::Client(now), _eviction: eviction });
        let count: usize = self.hosts.values().map(|host| host.connections.len()).sum();
        if count > KafkaSection::HANDSHAKES_MAX
            && let Some(victim) = self.victim(now)
        {
            self.end(victim);
        }
        (HandshakeId { host, number }, evicted)
    }

    /// Chooses the connection to close, from the hosts that have the most: the one that has been stuck longest, or else
    /// the newest. If no host has more than one, it is the oldest, because otherwise the connections of many hosts could
    /// keep out every newcomer.
    fn victim(&self, now: Monotonic) -> Option<HandshakeId> {
        let candidates = self.hosts.iter().flat_map(|(address, host)| {
            host.connections.iter().map(move |(number, connection)| {
                let stuck_since = match connection.awaited {
                    Awaited::Client(since) if now.since(since) >= STUCK_AFTER => Some(Reverse(since)),
                    _ => None,
                };
                let age_rank = if host.connections.len() == 1 { u64::MAX - number } else { *number };
                (
                    (host.connections.len(), stuck_since, age_rank),
                    HandshakeId { host: *address, number: *number },
                )
            })
        });
        candidates.max_by_key(|(rank, _)| *rank).map(|(_, id)| id)
    }

    /// Removes a connection that has authenticated or ended, unless it has been closed for another one already.
    pub(crate) fn end(&mut self, id: HandshakeId) {
        let Some(host) = self.hosts.get_mut(&id.host) else { return };
        let removed = host.connections.remove(&id.number);
        if host.connections.is_empty() {
            self.hosts.remove(&id.host);
        }
        if matches!(removed, Some(Connection { awaited: Awaited::Turn(_), .. })) {
            self.wake_next();
        }
    }

    /// Asks for a connection's next step. After [`Turn::Granted`], the caller takes it and calls [`Self::charge`].
    pub(crate) fn request_turn(&mut self, id: HandshakeId, waker: &Waker, now: Monotonic) -> Turn {
        self.set_awaited(id, Awaited::Turn(waker.clone()));
        if self.next().is_none_or(|(next, _)| next != id) {
            return Turn::Queued;
        }
        let wait = self.paid_off_at.since(now.after(BURST));
        if !wait.is_zero() {
            return Turn::After(wait);
        }
        self.set_awaited(id, Awaited::Client(now));
        self.last_number += 1;
        if let Some(host) = self.hosts.get_mut(&id.host) {
            host.queue_position = self.last_number;
        }
        self.paid_off_at = self.paid_off_at.max(now);
        self.add_debt(STEP_TIME_MIN);
        self.wake_next();
        Turn::Granted
    }

    /// Charges the CPU time of a step, less the part that its turn has charged already.
    pub(crate) fn charge(&mut self, cpu_time: Duration) {
        self.add_debt(cpu_time.min(STEP_TIME_MAX).saturating_sub(STEP_TIME_MIN));
    }

    fn add_debt(&mut self, cpu_time: Duration) {
        self.paid_off_at = self.paid_off_at.after(cpu_time * TIME_SHARE_DIVISOR / self.threads);
    }

    fn set_awaited(&mut self, id: HandshakeId, awaited: Awaited) {
        if let Some(connection) =
            self.hosts.get_mut(&id.host).and_then(|host| host.connections.get_mut(&id.number))
        {
            connection.awaited = awaited;
        }
    }

    /// Returns the connection that has the next turn: the oldest waiting one of the host that has waited longest.
    fn next(&self) -> Option<(HandshakeId, &Waker)> {
        let first_of_each_host = self.hosts.iter().filter_map(|(address, host)| {
            host.connections.iter().find_map(|(number, connection)| {
                let Awaited::Turn(waker) = &connection.awaited else { return None };
                Some((host.queue_position, HandshakeId { host: *address, number: *number }, waker))
            })
        });
        first_of_each_host.min_by_key(|(position, ..)| *position).map(|(_, id, waker)| (id, waker))
    }

    fn wake_next(&self) {
        if let Some((_, waker)) = self.next() {
            waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    const MILLISECOND: Duration = Duration::from_millis(1);

    fn at(ms: u32) -> Monotonic {
        Monotonic(0).after(MILLISECOND * ms)
    }

    fn begin(handshakes: &mut Handshakes, host: u8, ms: u32) -> (HandshakeId, oneshot::Receiver<()>) {
        handshakes.begin([10, 0, 0, host].into(), at(ms))
    }

    /// Uses up the burst, so that the next turn is due after a millisecond.
    fn exhaust(handshakes: &mut Handshakes) {
        handshakes.paid_off_at = at(1).after(BURST);
    }

    #[test]
    fn steps_get_one_fifth_of_the_time_of_all_threads() {
        for (threads, expected_steps) in [(1, 204), (2, 408)] {
            let handshakes = &mut Handshakes::new(threads);
            let id = begin(handshakes, 1, 0).0;
            let mut steps = 0;
            for ms in 0..1000 {
                while handshakes.request_turn(id, Waker::noop(), at(ms)) == Turn::Granted {
                    handshakes.charge(MILLISECOND);
                    steps += 1;
                }
            }
            // A fifth of the second and of the burst.
            assert_eq!(steps, expected_steps);
        }
    }

    #[test]
    fn hosts_take_turns_and_oldest_connection_of_host_goes_first() {
        let handshakes = &mut Handshakes::new(1);
        let ids = [1, 1, 1, 2].map(|host| begin(handshakes, host, 0).0);
        exhaust(handshakes);
        for id in ids {
            assert_ne!(handshakes.request_turn(id, Waker::noop(), at(0)), Turn::Granted);
        }
        // Each connection wants two steps.
        let mut order = Vec::new();
        while let Some((id, _)) = handshakes.next() {
            let index = ids.iter().position(|it| *it == id).unwrap();
            assert_eq!(handshakes.request_turn(id, Waker::noop(), at(1000)), Turn::Granted);
            if !order.contains(&index) {
                handshakes.set_awaited(id, Awaited::Turn(Waker::noop().clone()));
            }
            order.push(index);
        }
        assert_eq!(order, [0, 3, 0, 3, 1, 1, 2, 2]);
    }

    #[test]
    fn next_connection_is_woken_when_the_one_before_it_leaves_or_takes_its_turn() {
        struct Flag(AtomicBool);
        impl std::task::Wake for Flag {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let handshakes = &mut Handshakes::new(1);
        let ids = [1, 2, 3].map(|host| begin(handshakes, host, 0).0);
        let flags = [(); 3].map(|()| Arc::new(Flag(AtomicBool::new(false))));
        let woken = || flags.each_ref().map(|flag| flag.0.swap(false, Ordering::Relaxed));
        exhaust(handshakes);
        let turns =
            [0, 1, 2].map(|n| handshakes.request_turn(ids[n], &Waker::from(Arc::clone(&flags[n])), at(0)));
        assert_eq!(turns, [Turn::After(MILLISECOND), Turn::Queued, Turn::Queued]);
        handshakes.end(ids[0]);
        assert_eq!(woken(), [false, true, false]);
        assert_eq!(handshakes.request_turn(ids[1], Waker::noop(), at(1)), Turn::Granted);
        assert_eq!(woken(), [false, false, true]);
    }

    #[test]
    fn connections_of_many_addresses_do_not_keep_a_newcomer_out() {
        let ipv4 = |number: u32| IpAddr::from(std::net::Ipv4Addr::from_bits(number));
        let ipv6 = |number: u32| IpAddr::from(Ipv6Addr::from_bits(1 << 127 | u128::from(number)));
        for (address, expected_victim) in [(&ipv4 as &dyn Fn(u32) -> IpAddr, 0), (&ipv6, 255)] {
            let handshakes = &mut Handshakes::new(1);
            let numbers = 0..KafkaSection::HANDSHAKES_MAX as u32;
            let mut connections =
                Vec::from_iter(numbers.map(|number| handshakes.begin(address(number), at(0))));
            connections.push(begin(handshakes, 1, 1));
            let victim = connections.iter_mut().position(|(_, evicted)| evicted.try_recv().is_err());
            assert_eq!(victim, Some(expected_victim));
        }
    }

    #[test]
    fn host_with_most_connections_loses_stuck_one_or_else_newest() {
        let handshakes = &mut Handshakes::new(1);
        let mut connections = vec![begin(handshakes, 1, 0)];
        connections.extend((1..KafkaSection::HANDSHAKES_MAX as u32).map(|ms| begin(handshakes, 2, ms)));
        // Adds a connection, and returns the index of the one that is closed for it.
        let mut add = |host, ms| {
            connections.push(begin(handshakes, host, ms));
            let index = connections.iter_mut().position(|(_, evicted)| evicted.try_recv().is_err()).unwrap();
            drop(connections.remove(index));
            index
        };
        assert_eq!([add(2, 500), add(3, 500), add(2, 2000)], [256, 255, 1]);
    }
}
