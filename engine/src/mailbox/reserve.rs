//! Reservations: a caller waits for room for an append, instead of retrying after *busy* answers.
//!
//! A caller reserves bytes and gets a [`Permit`](crate::Permit) when the shard has room for them, both in its growing batch and within
//! the partition's limit on uncommitted data. Only the shard grants room, so it counts the grants without atomics.
//! Permits use a separate queue to the shard, the [`Lane`]. Appends without a permit do not touch it.
//!
//! An append with a permit goes through the lane, so it never finds the inbox full. The lane has no bound of its own.
//! The available room bounds the permits, and the program's own futures bound the waiting callers.

use crate::mailbox::inbox::{Command, Inbox};
use crossbeam_channel::{Receiver, Sender, unbounded};
use tidelog_api::backend::Grant;
use tidelog_types::PartitionId;

/// Puts a caller into the line for room.
pub(crate) fn ask_for_room(inbox: &Inbox, partition: PartitionId, bytes: usize, grant: Grant) {
    inbox.hand_reserved(Reserved::Ask(Ask { inbox: inbox.clone(), partition, bytes, grant: Some(grant) }));
}

/// A message to the shard from a caller that has a permit or wants one.
#[derive(Debug)]
pub(crate) enum Reserved {
    /// A caller waits for room.
    Ask(Ask),
    /// An append, with the size of its permit.
    Append { bytes: usize, command: Command },
    /// A permit was not used.
    Back { partition: PartitionId, bytes: usize },
}

/// A caller who waits for room. Dropping it tells the caller that the node has ended.
#[derive(Debug)]
pub(crate) struct Ask {
    inbox: Inbox,
    partition: PartitionId,
    bytes: usize,
    grant: Option<Grant>,
}

impl Ask {
    /// Returns the partition and the maximum payload size.
    pub(crate) fn wanted(&self) -> (PartitionId, usize) {
        (self.partition, self.bytes)
    }

    /// Whether the caller has given up.
    pub(crate) fn is_gone(&self) -> bool {
        self.grant.as_ref().is_none_or(Grant::is_gone)
    }

    /// Grants the permit. If the caller has just given up, the permit comes back through the lane.
    pub(crate) fn grant(mut self) {
        if !self.grant.take().is_some_and(Grant::give) {
            self.inbox.hand_reserved(Reserved::Back { partition: self.partition, bytes: self.bytes });
        }
    }
}

impl Drop for Ask {
    fn drop(&mut self) {
        if let Some(grant) = self.grant.take() {
            grant.refuse(self.inbox.ended());
        }
    }
}

/// The queue that carries [`Reserved`] messages to the shard.
#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) to_shard: Sender<Reserved>,
    pub(crate) arrived: Receiver<Reserved>,
}

impl Default for Lane {
    fn default() -> Lane {
        let (to_shard, arrived) = unbounded();
        Lane { to_shard, arrived }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::backend::Shared;
    use crate::mailbox::inbox::inbox;
    use crate::mailbox::inboxes::Inboxes;
    use crate::mailbox::life_cycle::LifeCycle;
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Poll};
    use std::time::Duration;
    use tidelog_io::{BackEnd, IoOptions, open_back_end};

    /// A granted permit is either delivered or dropped, so its room never leaks.
    #[test]
    fn a_permit_granted_while_the_caller_gives_up_comes_back() {
        const ROUNDS: u64 = 100_000;
        let io = open_back_end(BackEnd::Blocking, &IoOptions::small()).unwrap();
        let (inbox, commands) = inbox(1, io.waker(), Arc::<LifeCycle>::default());
        let lane = Arc::clone(&commands.lane);
        let cluster = Shared::new(Inboxes::new(inbox, Vec::new()), Default::default()).cluster();
        let partition = cluster.partition_by_id(PartitionId(0));
        std::thread::scope(|scope| {
            let shard = scope.spawn(|| {
                let (mut granted, mut back) = (0u64, 0u64);
                // The last message of a round is the returned permit, if one was granted.
                while granted < ROUNDS || back < granted {
                    match lane.arrived.recv_timeout(Duration::from_secs(60)).expect("each permit comes back")
                    {
                        Reserved::Ask(ask) => {
                            granted += 1;
                            ask.grant();
                        }
                        Reserved::Back { .. } => back += 1,
                        Reserved::Append { .. } => panic!("nothing is appended"),
                    }
                }
            });
            let mut round = 0;
            while round < ROUNDS {
                let mut reserving = partition.reserve(1);
                let now = Pin::new(&mut reserving).poll(&mut Context::from_waker(std::task::Waker::noop()));
                if matches!(now, Poll::Ready(Err(_))) {
                    std::thread::yield_now(); // too many wait already
                    continue;
                }
                round += 1;
                for _ in 0..round % 400 {
                    std::hint::spin_loop();
                }
            }
            shard.join().unwrap();
        });
    }
}
