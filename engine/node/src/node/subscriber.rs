//! The link from a shard other than 0 to its node: it applies the coordinator's views, and sends it the shard's events.
//!
//! The shard opens its own WAL, on its own thread, when a view says that the cluster is bootstrapped. So reopening one
//! WAL blocks no other shard.

use super::shard_identity::ShardIdentity;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::view::{NodeView, ShardEvent};
use crate::shard::Shard;
use crate::shard::files::peer_memory;
use std::sync::Arc;
use tidelog_io::Io;

/// One shard's end of the [`SharedView`].
pub(super) struct ViewSubscriber {
    options: Options,
    shared_view: Arc<SharedView>,
    /// `None` before the node has published its identity.
    record: Option<ShardIdentity>,
    /// The `SharedView`'s number of the last view that this shard has seen.
    seen: u64,
    /// The last report to the node of why the WAL is not open.
    trouble: Option<Option<String>>,
}

impl ViewSubscriber {
    pub(super) fn new(options: Options, shared_view: Arc<SharedView>) -> ViewSubscriber {
        ViewSubscriber { options, shared_view, record: None, seen: 0, trouble: None }
    }

    /// Takes the node's view, if the shard has not seen it.
    pub(super) fn newer(&mut self) -> Option<Arc<NodeView>> {
        self.shared_view.newer(&mut self.seen)
    }

    /// Applies a new view of the node.
    #[cold]
    #[inline(never)]
    pub(super) fn follow(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
        view: Arc<NodeView>,
    ) -> Result<(), Error> {
        shard.apply_view(Arc::clone(&view));
        let Some(identity) = &view.identity else { return Ok(()) };
        let Some(record) = &mut self.record else {
            let record = self.record.insert(ShardIdentity::of_sibling(io, identity, &self.options)?);
            let known = peer_memory::load(io, &self.options)?;
            shard.load_time(io)?;
            record.prepare(io, shard)?;
            let address = shard.listen(io, &record.identity, known)?;
            events.push(ShardEvent::Listens(address));
            return Ok(());
        };
        let before = (record.identity.bootstrapped.is_some(), record.identity.excluded);
        record.follow(identity);
        let (bootstrapped, excluded) = (identity.bootstrapped.is_some(), identity.excluded);
        if let Some(excluded) = excluded.filter(|_| before.1.is_none()) {
            shard.exclude(excluded);
        }
        if bootstrapped && !before.0 {
            record.open_wal(io, shard)?;
        }
        shard.apply_addresses(io);
        shard.introduce(io, &record.identity);
        shard.request_turn(io);
        Ok(())
    }

    /// Sends the shard's events to the node, except those of the bootstrap, which shard 0 has too. Returns whether the
    /// shard needs another turn at once.
    pub(super) fn end_turn(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
    ) -> Result<bool, Error> {
        let opens = self.record.as_mut().map_or(Ok(false), |record| record.reopen(io, shard))?;
        events.retain(|event| {
            !matches!(
                event,
                ShardEvent::Hello { .. } | ShardEvent::Up(_) | ShardEvent::Down(_) | ShardEvent::Raise(_)
            )
        });
        let trouble = if shard.is_bootstrapped() {
            None
        } else {
            let why =
                shard.status().describe_space_shortage().unwrap_or_else(|| "its WAL is not open".to_owned());
            Some(format!("shard {}: {why}", self.options.shard))
        };
        if self.trouble.as_ref() != Some(&trouble) {
            self.trouble = Some(trouble.clone());
            events.push(ShardEvent::Log(trouble));
        }
        self.shared_view.notify(self.options.shard, events);
        Ok(opens || self.has_news())
    }

    pub(super) fn record(&self) -> Option<&ShardIdentity> {
        self.record.as_ref()
    }

    /// Whether the node has published a view that this shard has not seen.
    pub(super) fn has_news(&self) -> bool {
        self.shared_view.has_newer(self.seen)
    }
}
