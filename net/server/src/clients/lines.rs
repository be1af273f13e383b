//! [`Lines`]: the connections that wait for their accounts.
//!
//! Each account has its own lines, so a throttled client keeps no other waiting. Lines take turns, and so do the connections
//! of a line.

use crate::accounts::{AccountId, Limit, Throttle};
use std::collections::VecDeque;
use tidelog_connection::SlabKey;
use tidelog_types::Monotonic;

/// The thing that waits on each connection of a line. The three wait for different pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    /// Its next request, which writes records.
    Write,
    /// Its next request, of another kind.
    Call,
    /// Its first read that is aside.
    Read,
}

#[derive(Debug)]
pub(super) struct Line {
    pub(super) account: AccountId,
    pub(super) waiter: Waiter,
    /// The reason why the first connection waits.
    pub(super) throttle: Throttle,
    pub(super) connections: VecDeque<SlabKey>,
}

/// The lines that are not empty. The first has waited longest.
#[derive(Debug, Default)]
pub(super) struct Lines {
    lines: Vec<Line>,
    /// The earliest time at which a line may move.
    pub(super) deadline: Option<Monotonic>,
}

impl Lines {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    fn find(&self, account: AccountId, waiter: Waiter) -> Option<usize> {
        self.lines.iter().position(|line| (line.account, line.waiter) == (account, waiter))
    }

    /// The reason why a line waits, if there is such a line.
    pub(super) fn throttle_of(&self, account: AccountId, waiter: Waiter) -> Option<Throttle> {
        self.find(account, waiter).map(|at| self.lines[at].throttle)
    }

    pub(super) fn join(&mut self, account: AccountId, waiter: Waiter, throttle: Throttle, key: SlabKey) {
        self.deadline = Monotonic::earliest([self.deadline, throttle.until]);
        match self.find(account, waiter) {
            Some(at) => self.lines[at].connections.push_back(key),
            None => self.lines.push(Line { account, waiter, throttle, connections: [key].into() }),
        }
    }

    /// Returns lines that were taken. They go before the lines and connections that have joined meanwhile.
    pub(super) fn put_back(&mut self, mut lines: Vec<Line>) {
        for line in &mut lines {
            self.deadline = Monotonic::earliest([self.deadline, line.throttle.until]);
            if let Some(at) = self.find(line.account, line.waiter) {
                line.connections.extend(self.lines.remove(at).connections);
            }
        }
        self.lines.splice(..0, lines);
    }

    /// Takes all lines, to serve them.
    pub(super) fn take(&mut self) -> Vec<Line> {
        self.deadline = None;
        std::mem::take(&mut self.lines)
    }

    pub(super) fn leave(&mut self, key: SlabKey) {
        self.lines.retain_mut(|line| {
            line.connections.retain(|other| *other != key);
            !line.connections.is_empty()
        });
    }

    /// The accounts that wait for something that unread answers hold.
    pub(super) fn pressed(&self) -> impl Iterator<Item = AccountId> {
        let pressed =
            self.lines.iter().filter(|line| matches!(line.throttle.limit, Limit::Memory | Limit::Places));
        pressed.map(|line| line.account)
    }
}
