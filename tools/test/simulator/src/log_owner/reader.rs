//! The reads and tails of a log owner, through the production client handles. A tail continues when its node fails, and
//! another node then serves it.

use super::{OwnerEvent, OwnerState};
use crate::checkers::AwaitedRead;
use crate::tail_checker::{TailChecker, draw_start};
use std::cell::RefCell;
use std::rc::Rc;
use tidelog_net::client::reads::{TailError, TailEvent};
use tidelog_net::client::{ConsistencyLevel, Partition, RequestError};
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, PartitionId};

/// The range of a tail's duration, in milliseconds.
const TAIL_MS: (u64, u64) = (200, 4_000);

/// Returns a handle that sends its requests to a random node or to the leader.
fn with_random_target(owner: &OwnerState, partition: &Partition) -> Partition {
    let node = owner.pick(&owner.profile.nodes).filter(|_| owner.one_in(2));
    partition.at(node.map_or(Target::Leader, |node| Target::Node(NodeId(node))))
}

/// Performs and checks one linearizable read.
pub(super) async fn read(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let from = owner.random_offset(partition).await;
    let (min_index, submitted_ns) =
        owner.check(move |checkers| Ok((checkers.history.acked_index(id), checkers.history.now))).await;
    let awaited_read = AwaitedRead {
        partition: id,
        from: from.into(),
        to: None,
        min_index,
        submitted_ns,
        linearizable: true,
    };
    match with_random_target(owner, partition).read_page(from.., ConsistencyLevel::Linearizable).await {
        Ok(page) => {
            if page.is_compacted {
                owner.count_event(OwnerEvent::ReadCompacted);
            }
            owner
                .check(move |checkers| {
                    let (history, commits) = checkers.history_and_commits();
                    history.check_page(&awaited_read, &page, commits)
                })
                .await;
            owner.count_event(OwnerEvent::Read);
        }
        Err(error) => owner.check_error(id, error).await,
    }
}

/// Tails a partition of one of the owner's logs for a while.
pub(super) async fn follow(owner: &OwnerState) {
    let (Some(partition), deadline) = (owner.pick_partition(), owner.draw_deadline(TAIL_MS)) else { return };
    owner
        .cancel_when(|owner| !owner.may_operate.get() || owner.is_due(deadline), tail(owner, &partition))
        .await;
}

/// Tails random partitions of the log `default`, one at a time, for as long as clients may send requests.
pub(super) async fn follow_default(owner: Rc<OwnerState>) {
    loop {
        owner.sleep((10, 100)).await;
        owner.wait_for(|owner| owner.may_send.get()).await;
        let partition = owner.client.partition_by_id(PartitionId(owner.below(owner.profile.partitions)));
        let deadline = owner.draw_deadline(TAIL_MS);
        owner
            .cancel_when(|owner| !owner.may_send.get() || owner.is_due(deadline), tail(&owner, &partition))
            .await;
    }
}

/// Tails a partition from a random position until its log is sealed or deleted.
async fn tail(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let acked_end = owner.check(move |checkers| Ok(checkers.history.acked_end(id))).await;
    let from = draw_start(&mut owner.random.borrow_mut(), acked_end);
    let checker = owner.check(move |checkers| Ok(TailChecker::new(id, from, checkers))).await;
    let checker = Rc::new(RefCell::new(checker));
    let mut tail = with_random_target(owner, partition).tail(from);
    while let Some(next) = tail.next().await {
        let is_last = match &next {
            Ok(TailEvent::Record(_)) => {
                owner.count_event(OwnerEvent::Tailed);
                false
            }
            Err(TailError::Failed(error)) => *error == RequestError::LogDeleted,
            other => matches!(other, Ok(TailEvent::Sealed { .. })),
        };
        let is_error = next.is_err();
        let checker = checker.clone();
        // The task does not wait for the result of the check, so that it can consume many records in one poll.
        owner
            .checks
            .borrow_mut()
            .push(Box::new(move |checkers| checker.borrow_mut().check_event(next, checkers).map(drop)));
        if is_last {
            return owner.count_event(OwnerEvent::TailEnded);
        }
        if is_error {
            owner.sleep((1, 20)).await;
        }
    }
}
