//! Reads and tails through the production handles. Tails go on while nodes fail, and other nodes serve them then.

use super::{OwnerEvent, OwnerState, keeper};
use crate::checkers::AwaitedRead;
use crate::following::{TailChecker, draw_start};
use std::cell::RefCell;
use std::rc::Rc;
use tidelog_net::client::reads::{TailError, TailEvent};
use tidelog_net::client::{Level, Partition, RequestError};
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, PartitionId};

/// The range of the life of a tail, in milliseconds.
const TAIL_MS: (u64, u64) = (200, 4_000);

/// Sends the requests of a handle to a random node, or to the leader.
fn anywhere(desk: &OwnerState, partition: &Partition) -> Partition {
    let node = desk.pick(&desk.profile.nodes).filter(|_| desk.one_in(2));
    partition.at(node.map_or(Target::Leader, |node| Target::Node(NodeId(node))))
}

/// Makes one linearizable read.
pub(super) async fn read(desk: &OwnerState, partition: &Partition) {
    let (id, from) = (partition.id().0, keeper::offset(desk, partition).await);
    let (floor, asked_ns) =
        desk.check(move |checkers| Ok((checkers.history.floor(id), checkers.history.now))).await;
    let reading =
        AwaitedRead { partition: id, from: from.into(), to: None, floor, asked_ns, linearizable: true };
    match anywhere(desk, partition).read_page(from.., Level::Linearizable).await {
        Ok(page) => {
            desk.check(move |checkers| {
                let (history, commits) = checkers.clients();
                history.page(&reading, &page, commits)
            })
            .await;
            desk.count_event(OwnerEvent::Read);
        }
        Err(error) => keeper::failed(desk, id, error).await,
    }
}

/// Follows a partition of an owner's log for a while.
pub(super) async fn follow(desk: &OwnerState) {
    let (Some(partition), end) = (desk.partition(), desk.soon(TAIL_MS)) else { return };
    desk.unless(|desk| !desk.acts.get() || desk.has_come(end), tail(desk, &partition)).await;
}

/// Follows one partition of the log `default` after the other, while clients send requests.
pub(super) async fn follow_default(desk: Rc<OwnerState>) {
    loop {
        desk.pause((10, 100)).await;
        desk.wait_for(|desk| desk.asks.get()).await;
        let partition = desk.client.partition_by_id(PartitionId(desk.below(desk.profile.partitions)));
        let end = desk.soon(TAIL_MS);
        desk.unless(|desk| !desk.asks.get() || desk.has_come(end), tail(&desk, &partition)).await;
    }
}

/// Follows a partition from a random place, until its log is sealed or deleted.
async fn tail(desk: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let end = desk.check(move |checkers| Ok(checkers.history.end(id))).await;
    let from = draw_start(&mut desk.random.borrow_mut(), end);
    let following = desk.check(move |checkers| Ok(TailChecker::from(id, from, checkers))).await;
    let (following, mut tail) = (Rc::new(RefCell::new(following)), anywhere(desk, partition).tail(from));
    while let Some(next) = tail.next().await {
        let ends = match &next {
            Ok(TailEvent::Record(_)) => {
                desk.count_event(OwnerEvent::Tailed);
                false
            }
            Err(TailError::Failed(error)) => *error == RequestError::LogDeleted,
            other => matches!(other, Ok(TailEvent::Sealed { .. })),
        };
        let (failed, following) = (next.is_err(), following.clone());
        // The task does not wait for the verdict, so that it takes many records in one poll.
        desk.checks
            .borrow_mut()
            .push(Box::new(move |checkers| following.borrow_mut().said(next, checkers).map(drop)));
        if ends {
            return desk.count_event(OwnerEvent::TailEnded);
        }
        if failed {
            desk.pause((1, 20)).await;
        }
    }
}
