//! [`WaitQueues`]: the connections that are waiting because their client's account is throttled.
//!
//! Each account has its own queues, so a throttled client does not delay any other. The queues are served round-robin,
//! and so are the connections within a queue.

use crate::accounts::{AccountId, Limit, Throttle};
use std::collections::VecDeque;
use tidelog_connection::SlabKey;
use tidelog_types::Monotonic;

/// What is blocked on each connection of a queue. The three kinds wait for different pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WaitKind {
    /// The connection's next request, which writes records.
    Write,
    /// The connection's next request, of any other kind.
    Call,
    /// The connection's first parked read.
    Read,
}

/// The connections of one account that are blocked on the same kind of request, in order of service.
#[derive(Debug)]
pub(super) struct WaitQueue {
    pub(super) account: AccountId,
    pub(super) kind: WaitKind,
    /// The reason why the first connection is waiting.
    pub(super) throttle: Throttle,
    pub(super) connections: VecDeque<SlabKey>,
}

/// The non-empty wait queues. The first queue has waited longest.
#[derive(Debug, Default)]
pub(super) struct WaitQueues {
    queues: Vec<WaitQueue>,
    /// The earliest time at which a queue may make progress.
    pub(super) deadline: Option<Monotonic>,
}

impl WaitQueues {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    fn find(&self, account: AccountId, kind: WaitKind) -> Option<usize> {
        self.queues.iter().position(|queue| (queue.account, queue.kind) == (account, kind))
    }

    /// The reason why a queue is blocked, if that queue exists.
    pub(super) fn throttle_of(&self, account: AccountId, kind: WaitKind) -> Option<Throttle> {
        self.find(account, kind).map(|index| self.queues[index].throttle)
    }

    pub(super) fn push(&mut self, account: AccountId, kind: WaitKind, throttle: Throttle, key: SlabKey) {
        self.deadline = Monotonic::earliest([self.deadline, throttle.until]);
        match self.find(account, kind) {
            Some(index) => self.queues[index].connections.push_back(key),
            None => self.queues.push(WaitQueue { account, kind, throttle, connections: [key].into() }),
        }
    }

    /// Puts back queues that were taken. They go ahead of the queues and connections that were added in the meantime.
    pub(super) fn put_back(&mut self, mut queues: Vec<WaitQueue>) {
        for queue in &mut queues {
            self.deadline = Monotonic::earliest([self.deadline, queue.throttle.until]);
            if let Some(index) = self.find(queue.account, queue.kind) {
                queue.connections.extend(self.queues.remove(index).connections);
            }
        }
        self.queues.splice(..0, queues);
    }

    /// Takes all queues in order to serve them.
    pub(super) fn take(&mut self) -> Vec<WaitQueue> {
        self.deadline = None;
        std::mem::take(&mut self.queues)
    }

    pub(super) fn remove_connection(&mut self, key: SlabKey) {
        self.queues.retain_mut(|queue| {
            queue.connections.retain(|other| *other != key);
            !queue.connections.is_empty()
        });
    }

    /// The accounts that are waiting for memory or slots, which unread responses may be holding.
    pub(super) fn starved_accounts(&self) -> impl Iterator<Item = AccountId> {
        let starved =
            self.queues.iter().filter(|queue| matches!(queue.throttle.limit, Limit::Memory | Limit::Slots));
        starved.map(|queue| queue.account)
    }
}
