//! A shard other than 0, with the part of the node's work that it does itself.
//!
//! The node runs on the thread of shard 0. Every other shard opens its own WAL, on its own thread, when the node
//! publishes on the [`SharedView`] that the cluster is bootstrapped. So reopening one WAL blocks no other shard.

use super::shard_identity::ShardIdentity;
use crate::mailbox::inbox::Commands;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::model::view::{NodeView, ShardEvent};
use crate::request::NodeStatus;
use crate::shard::{MachineFactory, Shard, Turn, peer_memory};
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_types::{PartitionId, ShardId};

/// The interval at which a shard checks for the node's first view.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// A shard other than 0, driven by its own thread.
pub struct Sibling {
    options: Options,
    shared_view: Arc<SharedView>,
    shard: Shard,
    /// `None` before the node has published its identity.
    record: Option<ShardIdentity>,
    /// The `SharedView`'s number of the last view that this shard has seen.
    seen: u64,
    shard_events: Vec<ShardEvent>,
    /// The last report to the node of why the WAL is not open.
    trouble: Option<Option<String>>,
}

impl Sibling {
    /// Creates a shard of the node whose `SharedView` is in `inbox`. It does nothing until the node publishes a view.
    ///
    /// # Panics
    /// If `inbox` has no `SharedView`.
    pub fn new(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Sibling {
        let shared_view = Arc::clone(inbox.shared_view.as_ref().expect("the shards of a node have a board"));
        let shard = Shard::new(io, options.clone(), transport, inbox, machines);
        Sibling {
            options,
            shared_view,
            shard,
            record: None,
            seen: 0,
            shard_events: Vec::new(),
            trouble: None,
        }
    }

    /// Runs one turn. `wait` says how long it may wait for work.
    ///
    /// # Errors
    /// If the shard cannot continue. Its node must end with this error.
    pub fn turn(&mut self, io: &mut dyn Io, wait: Wait) -> Result<Turn, Error> {
        let follows = self.shared_view.newer(&mut self.seen);
        let wait = if follows.is_some() { Wait::No } else { wait };
        if let Some(view) = follows {
            self.follow(io, view)?;
        }
        let Some(record) = &mut self.record else {
            io.poll(wait, &mut Vec::new());
            return Ok(match self.shard.is_to_stop() {
                true => Turn::Stopped,
                false => Turn::Until(io.clock().now.after(LOOK_AGAIN)),
            });
        };
        let turn = self.shard.turn(io, wait, &mut self.shard_events)?;
        if turn == Turn::Stopped {
            return Ok(turn);
        }
        let opens = record.reopen(io, &mut self.shard)?;
        self.report();
        let again = opens || self.shared_view.has_newer(self.seen);
        Ok(if again { Turn::Until(self.shard.hurry(io)) } else { turn })
    }

    /// Applies a new view of the node.
    fn follow(&mut self, io: &mut dyn Io, view: Arc<NodeView>) -> Result<(), Error> {
        self.shard.see(Arc::clone(&view));
        let Some(identity) = &view.identity else { return Ok(()) };
        let Some(record) = &mut self.record else {
            let record = self.record.insert(ShardIdentity::of_sibling(io, identity, &self.options)?);
            let known = peer_memory::load(io, &self.options)?;
            self.shard.load_time(io)?;
            record.prepare(io, &mut self.shard)?;
            let address = self.shard.listen(io, &record.identity, known)?;
            self.shard_events.push(ShardEvent::Listens(address));
            return Ok(());
        };
        let before = (record.identity.bootstrapped.is_some(), record.identity.excluded);
        record.follow(identity);
        let (bootstrapped, excluded) = (identity.bootstrapped.is_some(), identity.excluded);
        if let Some(excluded) = excluded.filter(|_| before.1.is_none()) {
            self.shard.exclude(excluded);
        }
        if bootstrapped && !before.0 {
            record.open_wal(io, &mut self.shard)?;
        }
        self.shard.meet(io);
        self.shard.introduce(io, &record.identity);
        self.shard.hurry(io);
        Ok(())
    }

    /// Sends the shard's events to the node, except those of the bootstrap, which shard 0 handles.
    fn report(&mut self) {
        self.shard_events.retain(|shard_events| {
            !matches!(
                shard_events,
                ShardEvent::Hello { .. } | ShardEvent::Up(_) | ShardEvent::Down(_) | ShardEvent::Raise(_)
            )
        });
        let trouble = if self.shard.is_bootstrapped() {
            None
        } else {
            let why = self.shard.space_trouble().unwrap_or_else(|| "its WAL is not open".to_owned());
            Some(format!("shard {}: {why}", self.options.shard))
        };
        if self.trouble.as_ref() != Some(&trouble) {
            self.trouble = Some(trouble.clone());
            self.shard_events.push(ShardEvent::Log(trouble));
        }
        self.shared_view.tell(self.options.shard, &mut self.shard_events);
    }

    /// The number of the shard.
    pub fn id(&self) -> ShardId {
        self.options.shard
    }

    /// Whether the shard listens, and has opened its WAL if the cluster is bootstrapped.
    pub(crate) fn is_open(&self) -> bool {
        self.record.is_some()
    }

    /// The shard itself, for checkers and measurements.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Whether the node has published a view that this shard has not seen.
    pub fn is_behind(&self) -> bool {
        self.shared_view.has_newer(self.seen)
    }

    /// The status of the shard's replicas.
    pub fn status(&self) -> NodeStatus {
        self.shard.status_of(PartitionId(0), u32::MAX)
    }

    /// Begins a clean stop.
    pub fn stop(&mut self) {
        self.shard.stop();
    }
}
