//! The node's record of its shards other than 0: where they listen, and whether their WALs are open.

use crate::mailbox::shared_view::SharedView;
use crate::model::view::{NodeView, ShardEvent};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_types::ShardId;

/// The other shards, as the node knows them.
#[derive(Debug)]
pub(super) struct Siblings {
    shared_view: Arc<SharedView>,
    /// The listening address of each shard that has reported one.
    listening: BTreeMap<ShardId, Option<SocketAddr>>,
    /// For each shard whose WAL is not open, the reason.
    troubles: BTreeMap<ShardId, String>,
    shards: u32,
}

impl Siblings {
    pub(super) fn new(shared_view: Arc<SharedView>, shards: u32) -> Siblings {
        let troubles = (1..shards).map(|shard| (ShardId(shard), format!("shard {shard} opens its WAL")));
        let troubles = troubles.collect();
        Siblings { shared_view, listening: BTreeMap::new(), troubles, shards }
    }

    pub(super) fn post(&self, view: &Arc<NodeView>) {
        self.shared_view.post(view);
    }

    pub(super) fn next(&self) -> Option<(ShardId, ShardEvent)> {
        self.shared_view.next()
    }

    /// Records that a shard listens. Returns the ports of all other shards once the last one has reported.
    pub(super) fn listens(&mut self, shard: ShardId, address: Option<SocketAddr>) -> Option<Vec<u16>> {
        self.listening.insert(shard, address);
        let all = self.listening.len() + 1 == self.shards as usize;
        let ports = || self.listening.values().map(|address| address.map(|address| address.port()));
        all.then(|| ports().collect()).flatten()
    }

    /// Records why a shard's WAL is not open. `None` means that it is open.
    pub(super) fn note(&mut self, shard: ShardId, trouble: Option<String>) {
        match trouble {
            Some(why) => _ = self.troubles.insert(shard, why),
            None => _ = self.troubles.remove(&shard),
        }
    }

    /// Returns the reason of the first shard whose WAL is not open.
    pub(super) fn trouble(&self) -> Option<String> {
        self.troubles.values().next().cloned()
    }
}
