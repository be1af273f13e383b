//! Tails of a simulated client. They go on while nodes fail, and other nodes serve them then.

use super::{Asked, Client};
use crate::checkers::{Checkers, Verdict};
use crate::following::Following;
use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::From;
use tidelog::internal::request::tail::{Ask, Tail};
use tidelog::internal::request::{Reply, Request, Until};
use tidelog_net::{ClientError, ClientRequest, Target};
use tidelog_types::{Index, NodeId, PartitionId};

const TAKEN_MAX: usize = 50;
/// The time-out of a request, in addition to the time for which the node waits for the next record.
const TIME: Duration = Duration::from_secs(2);

/// A slot that receives an answer.
#[derive(Clone, Debug, Default)]
pub(super) struct Slot(Rc<RefCell<Option<Result<Reply, ClientError>>>>);

impl Slot {
    pub(super) fn put(&self, result: Result<Reply, ClientError>) {
        *self.0.borrow_mut() = Some(result);
    }
}

impl Future for Slot {
    type Output = Result<Reply, ClientError>;
    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.borrow_mut().take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// Holds a tail's next request until it is sent.
#[derive(Debug)]
pub(super) struct Asking {
    target: Target,
    asked: Option<(ClientRequest, Slot)>,
}

impl Ask for Asking {
    type Error = ClientError;
    type Answer = Slot;
    fn ask(&mut self, request: Request) -> Slot {
        let time = match &request {
            Request::Read { wait_policy, .. } if wait_policy.until != Until::Fresh => wait_policy.time + TIME,
            _ => TIME,
        };
        let slot = Slot::default();
        self.asked = Some((ClientRequest::new(request).at(self.target.clone()).within(time), slot.clone()));
        slot
    }
}

/// A tail and its checker.
pub(super) type Followed = (Following, Tail<Asking>);

impl Client {
    /// Starts to tail a partition from a random position. This replaces the previous tail.
    pub(super) fn follow(&mut self, partition: u64, nodes: &[u64], checkers: &Checkers) {
        let newest = checkers.history.floor(partition);
        let from = match self.random.below(3) {
            0 => From::First,
            1 => From::Now,
            _ => From::Index(Index(self.random.between((1, newest + 5)))),
        };
        let node = self.random.pick(nodes).copied().filter(|_| self.random.coin());
        let target = node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
        let tail = Tail::new(Asking { target, asked: None }, PartitionId(partition), from, 64 << 10);
        self.tail = Some((Following::from(partition, from, checkers), tail));
    }

    /// Checks the records that have arrived, and requests more.
    pub(super) fn take_tailed(&mut self, checkers: &mut Checkers) -> Verdict {
        let Some((following, tail)) = &mut self.tail else { return Ok(()) };
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..TAKEN_MAX {
            let Poll::Ready(next) = tail.poll_next(&mut cx) else { break };
            let failed = next.is_err();
            self.tailed += u64::from(following.said(next, checkers)?);
            if failed {
                break;
            }
        }
        if let Some((request, slot)) = tail.asker().asked.take() {
            self.tag += 1;
            match self.core.submit(&mut self.io, request, self.tag) {
                Ok(()) => _ = self.asked.insert(self.tag, Asked::Tail(slot)),
                Err(_) => slot.put(Err(ClientError::Unavailable { why: "too much is in flight".into() })),
            }
        }
        Ok(())
    }
}
