//! The tails of one partition. As in any client, each tail sends a sequence of long-polling reads, each of which waits
//! at the node for its first record.

use crate::case::TAILS;
use crate::counted_nodes::CountedNodes;
use crate::load::{RemoteLoad, exchange};
use std::time::Duration;
use tidelog::ConsistencyLevel;
use tidelog::reads::Target;
use tidelog_net::client::wire::{ClientRequest, Read, Reply, Request, Until, WaitPolicy};
use tidelog_types::{NodeId, Offset};

/// The maximum size of a read response.
const RESPONSE_BYTES_MAX: u32 = 64 << 10;
/// How long a read waits at the node for a record.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that the reads get to reach the node before the record is appended.
const ARRIVAL_NS: u64 = 1_000_000;

/// [`TAILS`] tails of a load's first partition, which share the load's client.
pub(crate) struct Tails {
    node: NodeId,
    /// The offset of the next record.
    next: Offset,
}

impl Tails {
    /// Chooses the node from which the tails read. The partition must be empty.
    pub(crate) fn open(at_follower: bool, load: &mut RemoteLoad, nodes: &mut CountedNodes) -> Tails {
        let request = ClientRequest::status_from(Target::Node(NodeId(1)), load.partitions[0]);
        let replies = exchange(&mut load.client, nodes, [request]);
        let [Reply::Status(status)] = &replies[..] else {
            panic!("unexpected replies to the status request: {replies:?}")
        };
        let partition = status.partitions.iter().find(|status| status.partition == load.partitions[0]);
        let leader = partition.and_then(|status| status.leader).expect("the partition has a leader");
        let follower = if leader == NodeId(1) { NodeId(2) } else { NodeId(1) };
        Tails { node: if at_follower { follower } else { leader }, next: Offset(0) }
    }

    /// Sends the next read of each tail, appends one record, and waits until every tail has received it.
    pub(crate) fn round(&mut self, load: &mut RemoteLoad, nodes: &mut CountedNodes) {
        let read = Request::Read(Read::Records {
            partition: load.partitions[0],
            from: self.next.into(),
            to: None,
            bytes_max: RESPONSE_BYTES_MAX,
            is_strict: false,
            consistency: ConsistencyLevel::Local,
            wait_policy: WaitPolicy { time: LONG_POLL_TIMEOUT, until: Until::FirstRecord },
        });
        let read = ClientRequest::new(read).at(Target::Node(self.node));
        // The append has the tag 0.
        for tag in 1..=TAILS {
            assert!(load.client.submit(read.clone(), tag), "the client's queue has room for all tails");
        }
        nodes.run_for(ARRIVAL_NS, &mut load.client);
        let replies = load.round(1, nodes);
        let has_record = |reply: &&Reply| matches!(reply, Reply::Records(page) if page.offsets.len() == 1);
        assert_eq!(replies.iter().filter(has_record).count() as u64, TAILS, "every tail receives the record");
        self.next.0 += 1;
    }
}
