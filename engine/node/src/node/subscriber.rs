//! The link between a shard other than 0 and its node: applies the coordinator's views, and sends the shard's events to
//! the coordinator.
//!
//! The shard opens its own WAL, on its own thread, when a view says that the cluster is bootstrapped, so reopening one
//! WAL does not block any other shard.

use super::shard_identity::ShardIdentity;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::view::{NodeView, ShardEvent};
use crate::shard::Shard;
use std::sync::Arc;
use tidelog_io::Io;

/// One shard's end of the [`SharedView`].
pub(super) struct ViewSubscriber {
    options: Options,
    shared_view: Arc<SharedView>,
    /// `None` before the node has published its identity.
    shard_identity: Option<ShardIdentity>,
    /// The version of the last view that this shard has seen.
    seen_version: u64,
    /// The WAL status that was last reported to the node: the reason why the WAL is not open, or `Some(None)` if it is
    /// open. `None` before the first report.
    reported_wal_status: Option<Option<String>>,
}

impl ViewSubscriber {
    pub(super) fn new(options: Options, shared_view: Arc<SharedView>) -> ViewSubscriber {
        ViewSubscriber {
            options,
            shared_view,
            shard_identity: None,
            seen_version: 0,
            reported_wal_status: None,
        }
    }

    /// Returns the node's view, if the shard has not seen it yet.
    pub(super) fn take_newer_view(&mut self) -> Option<Arc<NodeView>> {
        self.shared_view.take_newer(&mut self.seen_version)
    }

    /// Applies a new view of the node. The first view that has the node's identity starts the shard: it loads its
    /// files, opens its WAL if the cluster is bootstrapped, and begins to listen.
    pub(super) fn apply_view(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
        view: Arc<NodeView>,
    ) -> Result<(), Error> {
        shard.apply_view(Arc::clone(&view));
        let Some(identity) = &view.identity else { return Ok(()) };
        let Some(shard_identity) = &mut self.shard_identity else {
            let shard_identity =
                self.shard_identity.insert(ShardIdentity::load_for_shard(io, identity, &self.options)?);
            let peer_epochs = shard.load_peer_epochs(io)?;
            shard.load_saved_time(io)?;
            shard_identity.open_wal_if_bootstrapped(io, shard)?;
            let address = shard.listen(io, &shard_identity.identity, peer_epochs)?;
            events.push(ShardEvent::Listening(address));
            return Ok(());
        };
        let was_bootstrapped = shard_identity.identity.bootstrapped.is_some();
        let previous_exclusion = shard_identity.identity.excluded;
        shard_identity.update_from(identity);
        let bootstrapped = identity.bootstrapped.is_some();
        let excluded = identity.excluded;
        if let Some(excluded) = excluded.filter(|_| previous_exclusion.is_none()) {
            shard.exclude(excluded);
        }
        if bootstrapped && !was_bootstrapped {
            shard_identity.open_wal(io, shard)?;
        }
        shard.apply_addresses(io);
        shard.send_hello(io, &shard_identity.identity);
        shard.request_tick(io);
        Ok(())
    }

    /// Sends the shard's events to the node, except for those about the bootstrap, which shard 0 receives too. Returns
    /// whether the shard needs another tick immediately.
    pub(super) fn after_tick(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
    ) -> Result<bool, Error> {
        let has_changed_shard = self
            .shard_identity
            .as_mut()
            .map_or(Ok(false), |shard_identity| shard_identity.maintain(io, shard))?;
        events.retain(|event| {
            !matches!(
                event,
                ShardEvent::Hello { .. }
                    | ShardEvent::Up(_)
                    | ShardEvent::Down(_)
                    | ShardEvent::RaiseFeatureLevel(_)
            )
        });
        let wal_status = if shard.is_bootstrapped() {
            None
        } else {
            let reason =
                shard.status().describe_space_shortage().unwrap_or_else(|| "its WAL is not open".to_owned());
            Some(format!("shard {}: {reason}", self.options.shard))
        };
        if self.reported_wal_status.as_ref() != Some(&wal_status) {
            self.reported_wal_status = Some(wal_status.clone());
            events.push(ShardEvent::WalStatus(wal_status));
        }
        self.shared_view.send_events(self.options.shard, events);
        Ok(has_changed_shard || self.has_newer_view())
    }

    pub(super) fn shard_identity(&self) -> Option<&ShardIdentity> {
        self.shard_identity.as_ref()
    }

    /// Whether the node has published a view that this shard has not seen.
    pub(super) fn has_newer_view(&self) -> bool {
        self.shared_view.has_newer(self.seen_version)
    }
}
