//! Log retention: decides how far the low-water mark may advance to remove old entries.
//!
//! The low-water mark may advance over entries below the committed log start, so only the log's own retention settings
//! and its trims remove records. The log of the consistent core has no settings and belongs to its state machine, so
//! there a durable snapshot also makes entries removable.
//!
//! Removable entries are still retained for a while: for the state machine, for reads in progress, and for lagging
//! replicas. Entries are retained for a replica only up to a limit in bytes and time, so a replica that never returns
//! cannot fill the disk; it then needs a snapshot point, and a snapshot too if it has a state machine. Readers see a
//! new log start immediately, even if entries below it are still retained.
//!
//! When disk space is short, the WAL lowers that limit to a share of the free space, so that the entries are removed
//! before the disk is full. A follower does not know how far behind a peer is, so it then gives up its entire
//! [`FollowerMargin`], the entries that it retains in case a peer needs them. A peer that keeps acknowledging entries
//! may always lag by one batch, until the disk has been full for [`FULL_DISK_LAG_TIMEOUT`].
//!
//! The log is also retained for a *fetcher*, a peer that has requested a snapshot: while the snapshot is taken, while
//! it is sent, and until the peer has nearly caught up. This takes a long time for a large state, so a higher limit
//! applies.

use super::follower_margin::FollowerMargin;
use super::snapshot_policy::{DiskRoom, SnapshotFacts};
use super::view::RetentionView;
use crate::model::retention::{RetentionBlocker, RetentionOptions};
use crate::replica::apply::Machine;
use crate::replica::records::fitting_prefix;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{RECLAIM_RATIO_MIN, Replica};
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Control, EntryMeta, Index, Monotonic, NodeId, Position, Suspended};
use tidelog_wal::Wal;

/// The interval between two checks of a log's age and size. It drops to `BUSY_CHECK_INTERVAL` once `BUSY_BYTES` have
/// been appended since the last check, so that segments are not freed in bursts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for a log to which nothing is appended, and in which nothing expires within this time.
pub(crate) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const BUSY_BYTES: u64 = 4 << 20;
/// After this many appended bytes, the check runs as soon as possible, because the WAL keeps only a few freed segments
/// for reuse.
const VERY_BUSY_BYTES: u64 = 64 << 20;
/// The minimum interval between two advances of the low-water mark that stop short of all removable entries.
const LOW_WATER_ADVANCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a log on a full disk waits for a lagging replica that makes no progress.
const FULL_DISK_LAG_TIMEOUT: Duration = Duration::from_secs(10);

/// A peer counts as active for this long after it has acknowledged an entry.
const PEER_ACTIVE_PERIOD: Duration = Duration::from_secs(2);

/// The interval between two checks while there are removable entries.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a snapshot is retained for a peer after its last request.
const FETCHER_TIMEOUT: Duration = Duration::from_secs(10);

/// The retention state of one replica's log.
#[derive(Debug)]
pub(crate) struct Retainer {
    options: Arc<RetentionOptions>,
    /// The time of the last check for entries to apply or to remove.
    last_maintenance_at: Monotonic,
    /// The time of the last check of the log's age and size, and the log's [`appended_bytes`] at that time.
    last_check_at: Monotonic,
    bytes_at_last_check: u32,
    activity: Activity,
    /// The time at which the low-water mark last advanced.
    last_low_water_advance_at: Monotonic,
    shortage: SpaceShortage,
    margin: LazyBox<FollowerMargin>,
    /// The peers that have requested a snapshot and have not caught up since.
    fetchers: LazyBox<BTreeMap<NodeId, FetchingPeer>>,
}

impl Retainer {
    pub(crate) fn new(options: RetentionOptions) -> Retainer {
        Retainer {
            options: Arc::new(options),
            last_maintenance_at: Monotonic(0),
            last_check_at: Monotonic(0),
            bytes_at_last_check: 0,
            activity: Activity::Growing,
            last_low_water_advance_at: Monotonic(0),
            shortage: SpaceShortage::default(),
            margin: LazyBox::default(),
            fetchers: LazyBox::default(),
        }
    }

    /// Records that the replica is being ticked.
    pub(crate) fn on_tick(&mut self, now: Monotonic) {
        self.last_maintenance_at = now;
    }

    /// Whether [`Self::deadline`] can be before `bound`. Only a state machine's retry can be due before the next
    /// maintenance check.
    #[inline]
    pub(crate) fn may_be_due_before(&self, view: RetentionView<'_>, bound: Monotonic) -> bool {
        self.last_maintenance_at.after(MAINTENANCE_INTERVAL) < bound
            || view.machine().is_some_and(|machine| machine.retry_at().is_some())
    }

    /// The time of the next check for retention or for the state machine, even if nothing else happens. Most replicas
    /// need none.
    #[inline]
    pub(crate) fn deadline(&self, view: RetentionView<'_>) -> Option<Monotonic> {
        let next_maintenance = self.last_maintenance_at.after(MAINTENANCE_INTERVAL);
        let low_water = view.replica.durability().low_water();
        if view.removable_below() > low_water {
            return Some(next_maintenance);
        }
        let Some(machine) = view.machine() else {
            if view.replica.environment().is_log_only && view.replica.is_leader() {
                return Some(next_maintenance);
            }
            return view
                .may_expire()
                .then(|| self.last_check_at.after(self.check_interval(view)).max(next_maintenance));
        };
        self.state_machine_deadline(view, machine, next_maintenance)
    }

    /// The deadline of a replica that has a state machine and no removable entries.
    fn state_machine_deadline(
        &self,
        view: RetentionView<'_>,
        machine: &Machine,
        next_maintenance: Monotonic,
    ) -> Option<Monotonic> {
        let applied_index = view.applier.applied_or_floor();
        let low_water = view.replica.durability().low_water();
        // A leader whose write is overdue also applies entries that are not durable here, and may have to retry those.
        let last_applicable = match machine.retry_at() {
            Some(_) if view.replica.is_leader() => view.replica.durability().committed_after(applied_index),
            _ => view.replica.durability().applicable_after(applied_index),
        };
        if applied_index < last_applicable || view.applier.is_unavailable() {
            return Some(machine.retry_at().map_or(next_maintenance, |at| at.min(next_maintenance)));
        }
        let may_remove_entries = view.may_expire() || view.replica.durability().log_start() > low_water;
        let removal_at =
            may_remove_entries.then(|| self.last_maintenance_at.after(LOW_WATER_ADVANCE_INTERVAL));
        Monotonic::earliest([removal_at, self.snapshot_due_at(view)]).map(|at| at.max(next_maintenance))
    }

    /// Returns the time from which a snapshot is due, unless the replica changes.
    #[inline]
    pub(crate) fn snapshot_due_at(&self, view: RetentionView<'_>) -> Option<Monotonic> {
        self.snapshot_facts(view)?.due_at(&self.options)
    }

    /// Returns the input of the snapshot policy, or `None` if a snapshot would cover nothing new.
    #[inline]
    pub(crate) fn snapshot_facts(&self, view: RetentionView<'_>) -> Option<SnapshotFacts> {
        let snapshot_mark = view.replica.log().snapshot().index;
        let machine = view.machine().filter(|machine| machine.applied() > snapshot_mark)?;
        // If no replica has an intact copy of an applied entry, a restart could not rebuild the state from the log.
        let has_applied_corrupt = view
            .replica
            .log()
            .corrupt_from(snapshot_mark.next())
            .is_some_and(|first| first <= machine.applied());
        let is_unrepairable = || view.replica.is_sole_member() || view.unrepairable().is_some();
        let blocks_trim = view.replica.durability().log_start() > snapshot_mark.next();
        (!view.applier.is_unavailable()).then(|| SnapshotFacts {
            log_bytes: machine.bytes_since_snapshot(),
            snapshot_bytes: machine.snapshot_bytes(),
            last_at: machine.last_snapshot_at,
            is_required: machine.requires_snapshot() || has_applied_corrupt && is_unrepairable(),
            releases_log: blocks_trim || view.is_truncated_by_snapshots(),
            awaits_flush: blocks_trim && machine.is_on_disk(),
            room: self.shortage.room,
        })
    }

    /// Records how much room the disk has. The shard reports each change.
    pub(crate) fn set_disk_room(&mut self, room: DiskRoom) {
        self.shortage.room = room;
    }

    /// Adapts the limits for lagging peers to the free space of the WAL's disk.
    pub(crate) fn observe_wal(&mut self, view: RetentionView<'_>, wal: &Wal, now: Monotonic) {
        self.observe_space(view.replica, now, wal.is_short_of_space(), wal.is_full());
        self.set_lag_limit(wal.lag_bytes_max());
        self.prune_fetchers(view, now);
    }

    /// Records the state of the disk: `is_short` if it has less space than the next segments need, and `is_full` if it
    /// has none.
    fn observe_space(&mut self, replica: &Replica, now: Monotonic, is_short: bool, is_full: bool) {
        let shortage = &mut self.shortage;
        let matched_sum = replica.followers().fold(0, |sum: u64, peer| sum.wrapping_add(peer.matched.0));
        let has_progressed = std::mem::replace(&mut shortage.matched_sum, matched_sum) != matched_sum;
        if has_progressed || !shortage.is_full {
            shortage.full_since = now;
        }
        (shortage.is_short, shortage.is_full) = (is_short, is_full);
    }

    /// Records the bytes that the disk can spare for lagging replicas, or `None` if it sets no limit.
    fn set_lag_limit(&mut self, bytes: Option<u64>) {
        self.shortage.lag_kib =
            bytes.map(|bytes| NonZeroU32::MIN.saturating_add(u32::try_from(bytes >> 10).unwrap_or(u32::MAX)));
    }

    /// The maximum bytes to retain for a peer. An active peer gets at least one batch, so that it is not sent a
    /// snapshot merely because a batch is in flight.
    fn lag_bytes_max(&self, is_active: bool) -> u64 {
        let disk_limit = self.shortage.lag_kib.map_or(u64::MAX, |kib| u64::from(kib.get()) << 10);
        disk_limit.max(if is_active { BATCH_BYTES_MAX as u64 } else { 0 }).min(self.options.follower_bytes)
    }

    /// Records a leader's announcement that all replicas have the entries up to `index`.
    pub(crate) fn record_replicated(&mut self, index: Index) {
        self.margin.record_replicated(index);
    }

    /// Returns whether a leader should check the age and size of its log now. If so, schedules the next check.
    pub(crate) fn begin_check(&mut self, view: RetentionView<'_>, now: Monotonic) -> bool {
        let is_due = now.since(self.last_check_at) >= self.check_interval(view) && view.may_expire();
        if is_due {
            let bytes = appended_bytes(view);
            let is_unchanged = std::mem::replace(&mut self.bytes_at_last_check, bytes) == bytes;
            self.last_check_at = now;
            self.activity = if is_unchanged { Activity::Unchanged } else { Activity::Growing };
        }
        is_due
    }

    /// Postpones the next check if the log has not changed since the last one, and `retains_all` confirms that nothing
    /// expires within [`IDLE_CHECK_INTERVAL`].
    pub(crate) fn postpone_check_if(&mut self, retains_all: impl FnOnce() -> bool) {
        if self.activity == Activity::Unchanged && retains_all() {
            self.activity = Activity::Idle;
        }
    }

    fn check_interval(&self, view: RetentionView<'_>) -> Duration {
        match u64::from(appended_bytes(view).wrapping_sub(self.bytes_at_last_check)) {
            0 if self.activity == Activity::Idle => IDLE_CHECK_INTERVAL,
            ..BUSY_BYTES => CHECK_INTERVAL,
            BUSY_BYTES..VERY_BUSY_BYTES => BUSY_CHECK_INTERVAL,
            _ => MAINTENANCE_INTERVAL,
        }
    }

    /// Returns the index to which the low-water mark should advance now. `first_being_read` returns the first index of
    /// any read in progress.
    pub(crate) fn next_low_water(
        &mut self,
        view: RetentionView<'_>,
        now: Monotonic,
        first_being_read: impl FnOnce() -> Option<Index>,
    ) -> Option<Index> {
        if view.replica.status().low_water_pending {
            return None;
        }
        let low_water = view.replica.durability().low_water();
        let removable_below = view.removable_below();
        if removable_below <= low_water {
            return None;
        }
        if !view.replica.is_sole_member() {
            self.margin.observe(view.replica.log(), now);
        }
        let first_being_read = first_being_read();
        let (first_needed_index, _) = self.first_needed(view, now, first_being_read);
        let new_low_water =
            first_needed_index.max(view.first_after_unrepairable(removable_below, first_being_read));
        let removes_all = new_low_water == removable_below;
        if new_low_water <= low_water
            || !removes_all && now.since(self.last_low_water_advance_at) < LOW_WATER_ADVANCE_INTERVAL
        {
            return None;
        }
        self.last_low_water_advance_at = now;
        Some(new_low_water)
    }

    /// Returns the first index that is still needed here, and what needs it. `first_being_read` is the first index of
    /// any read in progress.
    pub(crate) fn first_needed(
        &self,
        view: RetentionView<'_>,
        now: Monotonic,
        first_being_read: Option<Index>,
    ) -> (Index, RetentionBlocker) {
        let removable_below = view.removable_below();
        let mut lowest_needed = match view.snapshot_index().next() {
            _ if removable_below <= Index(1) => (removable_below, RetentionBlocker::Nothing),
            after_snapshot if after_snapshot == removable_below => {
                (removable_below, RetentionBlocker::Snapshot)
            }
            _ => (removable_below, RetentionBlocker::LogStart),
        };
        // Retains the entries from `index` on, and remembers what needs the lowest index.
        let mut hold = |index: Index, blocker: RetentionBlocker| {
            if index < lowest_needed.0 {
                lowest_needed = (index, blocker);
            }
        };
        hold(view.applier.applied(view.replica).next(), RetentionBlocker::Apply);
        if let Some(index) = first_being_read {
            hold(index, RetentionBlocker::Reader);
        }
        // A log-only replica runs no state machine, but the state machines on other nodes may need its entries.
        if view.replica.environment().is_log_only {
            hold(view.copies.first_needed(), RetentionBlocker::State);
        }
        if view.replica.is_sole_member() {
            return lowest_needed;
        }
        // If an unknown entry were removed, its effect on the log's state could never be learned, and this replica
        // could not lead again, even after a restart.
        let search_from = view.replica.durability().low_water().max(Index(1));
        // Entries that no replica has are skipped, but later ones may still be repaired.
        let unrepairable = view
            .unrepairable()
            .filter(|lost| view.replica.log().unknown_from(search_from) == Some(lost.first));
        let search_from = unrepairable.map_or(search_from, |lost| lost.last.next());
        if let Some(index) = view.replica.log().unknown_from(search_from) {
            hold(index, RetentionBlocker::Repair);
        }
        self.hold_for_peers(view, now, &mut hold);
        lowest_needed
    }

    /// Calls `hold` with the first entry that each peer needs or may need, as far as the settings and the disk allow.
    fn hold_for_peers(
        &self,
        view: RetentionView<'_>,
        now: Monotonic,
        hold: &mut impl FnMut(Index, RetentionBlocker),
    ) {
        let options = &self.options;
        let shortage = self.shortage;
        // On a full disk, a peer that keeps sending requests is not waited for any longer than the others.
        if !shortage.has_timed_out(now, now) {
            self.retained_for_fetchers(view, now)
                .for_each(|(peer, next)| hold(next, RetentionBlocker::Follower(peer)));
            for (peer, first) in view.repairer.peer_requests.recent_fetches(now) {
                if view.replica.log().bytes_from(first) <= options.follower_bytes {
                    hold(first, RetentionBlocker::Follower(peer));
                }
            }
        }
        let margin_start =
            |bytes| self.margin.first_retained(view.replica.log(), bytes, options.follower_age, now);
        if !view.replica.is_leader() {
            if !shortage.is_short {
                // A follower sees no acknowledgements, so it counts no peer as active.
                hold(margin_start(self.lag_bytes_max(false)), RetentionBlocker::Followers);
            }
            return;
        }
        for peer in view.replica.followers().filter(|peer| !peer.needs_snapshot) {
            let next = peer.matched.next();
            let bytes_max = self.lag_bytes_max(now.since(peer.last_progress_at) < PEER_ACTIVE_PERIOD);
            if peer.stuck && next < view.replica.durability().log_start() {
                // A peer with a full disk cannot accept the entries up to the log start. Once they are removed here,
                // the peer is sent a snapshot point, which frees its space instead.
                hold(view.replica.durability().log_start(), RetentionBlocker::Follower(peer.node));
            } else if peer.matched == Index::ZERO {
                // The peer has not acknowledged anything yet.
                if !shortage.is_short || now.since(peer.last_progress_at) < FULL_DISK_LAG_TIMEOUT {
                    hold(margin_start(bytes_max), RetentionBlocker::Follower(peer.node));
                }
            } else if now.since(peer.last_progress_at) <= options.follower_age
                && view.replica.log().bytes_from(next) <= bytes_max
                && !shortage.has_timed_out(peer.last_progress_at, now)
            {
                hold(next, RetentionBlocker::Follower(peer.node));
            }
        }
    }

    /// Returns the snapshot for a peer that needs it to cover at least `min_index`, or `None` if there is no usable
    /// one. A snapshot is usable only if the log continues right after it.
    pub(super) fn snapshot_for(
        &mut self,
        view: RetentionView<'_>,
        now: Monotonic,
        to: NodeId,
        min_index: Index,
    ) -> Option<Position> {
        let snapshot_mark = view.replica.log().snapshot();
        let log_continues = snapshot_mark.index.next() >= view.replica.durability().low_water();
        if view.snapshot_index() == Index::ZERO || snapshot_mark.index < min_index || !log_continues {
            // Retain the log for the next snapshot, which is usable only if the log continues right after it.
            let awaited_index = self.fetchers.remove(&to).map(|fetcher| fetcher.covered_index);
            let next_snapshot_index = awaited_index
                .filter(|index| *index > snapshot_mark.index)
                .or(view.machine().map(|_| view.applier.applied(view.replica)));
            let next_snapshot_index = next_snapshot_index.filter(|index| *index > snapshot_mark.index);
            self.fetchers.extend(
                next_snapshot_index
                    .map(|covered_index| (to, FetchingPeer { covered_index, requested_at: now })),
            );
            return None;
        }
        self.record_fetcher(now, to, snapshot_mark.index);
        Some(snapshot_mark)
    }

    /// Retains the entries after `covered_index` for a peer that has requested a chunk of that snapshot.
    pub(super) fn record_fetcher(&mut self, now: Monotonic, to: NodeId, covered_index: Index) {
        self.fetchers.insert(to, FetchingPeer { covered_index, requested_at: now });
    }

    /// Whether a peer is fetching the current snapshot, or is about to. A newer snapshot would restart its transfer.
    pub(super) fn is_being_fetched(&self, view: RetentionView<'_>, now: Monotonic) -> bool {
        let snapshot_mark = view.replica.log().snapshot().index;
        let is_fetching = |fetcher: &FetchingPeer| {
            fetcher.covered_index <= snapshot_mark && now.since(fetcher.requested_at) <= FETCHER_TIMEOUT
        };
        self.fetchers.values().any(is_fetching) && self.may_retain_for_fetchers(view, snapshot_mark.next())
    }

    /// Drops the peers that have stopped sending requests and for which nothing is retained.
    fn prune_fetchers(&mut self, view: RetentionView<'_>, now: Monotonic) {
        if !self.fetchers.is_empty() {
            let retained_peers: Vec<NodeId> =
                self.retained_for_fetchers(view, now).map(|(node, _)| node).collect();
            self.fetchers.retain(|node, fetcher| {
                retained_peers.contains(node) || now.since(fetcher.requested_at) <= FETCHER_TIMEOUT
            });
        }
    }

    /// The peers that have requested a snapshot, and the first entry that is retained for each.
    fn retained_for_fetchers(
        &self,
        view: RetentionView<'_>,
        now: Monotonic,
    ) -> impl Iterator<Item = (NodeId, Index)> {
        self.fetchers
            .iter()
            .filter_map(move |(node, fetcher)| Some((*node, self.retained_for(view, *node, *fetcher, now)?)))
    }

    /// Returns the first entry that is retained for a peer. Returns `None` if the peer is unreachable, too far behind,
    /// or so close that `retention.follower_bytes` is enough. Only a leader sees the peer's progress after its last
    /// request.
    fn retained_for(
        &self,
        view: RetentionView<'_>,
        node: NodeId,
        fetcher: FetchingPeer,
        now: Monotonic,
    ) -> Option<Index> {
        let options = &self.options;
        let peer = view.replica.followers().find(|peer| peer.node == node);
        let timeout =
            if peer.is_some() { FETCHER_TIMEOUT.max(options.follower_age) } else { FETCHER_TIMEOUT };
        let peer_past_snapshot = peer.filter(|peer| peer.matched >= fetcher.covered_index);
        let next = peer_past_snapshot.map_or(fetcher.covered_index, |peer| peer.matched).next();
        let last_progress_at = peer_past_snapshot.map_or(fetcher.requested_at, |peer| peer.last_progress_at);
        let is_nearly_caught_up =
            peer_past_snapshot.is_some() && view.replica.log().bytes_from(next) <= options.follower_bytes;
        (!is_nearly_caught_up
            && now.since(last_progress_at) <= timeout
            && self.may_retain_for_fetchers(view, next))
        .then_some(next)
    }

    /// Whether the log from `first` on still exists and is within the limits.
    fn may_retain_for_fetchers(&self, view: RetentionView<'_>, first: Index) -> bool {
        let bytes_max = if self.shortage.is_short { 0 } else { self.options.fetcher_bytes };
        first >= view.replica.durability().low_water()
            && view.replica.log().bytes_from(first) <= bytes_max.max(self.options.follower_bytes)
    }

    /// Returns how many of a leader's entries are accepted on a full disk because they lead to a new log start. Without
    /// these entries, a replica whose disk filled up while it was behind would never receive the log start.
    ///
    /// Either the log start is among the entries, or the leader has announced it (`is_announced`), or it must follow
    /// because this log is longer than retention allows. The new log start has to free at least [`RECLAIM_RATIO_MIN`]
    /// times the entries' bytes. `room_bytes` is the number of record bytes that the WAL accepts for the entries.
    pub(crate) fn count_up_to_log_start(
        &self,
        view: RetentionView<'_>,
        metas: &[EntryMeta],
        is_announced: bool,
        room_bytes: usize,
    ) -> usize {
        if metas.first().is_some_and(|first| view.replica.log().corrupt_from(first.position.index).is_some())
        {
            return 0; // repairs have no reserved space
        }
        let watermarks = view.replica.watermarks();
        let retained_bytes = view.replica.log().bytes_from(watermarks.low_water);
        // The bytes beyond the size limit that no cursor needs, which the leader's next log start is going to remove.
        let excess_bytes = match view.replica.state().settings().retention_bytes {
            Some(bytes)
                if view.machine().is_none()
                    && view.replica.state().settings().suspended == Suspended::Nothing =>
            {
                let cursor_bytes =
                    view.first_for_cursors().map_or(0, |first| view.replica.log().bytes_from(first));
                let log = view.replica.log();
                log.record_bytes_from(log.end_at_least(watermarks.low_water.prev()))
                    .saturating_sub(bytes.get().max(cursor_bytes))
            }
            _ => 0,
        };
        let bytes_freed_by = |start: Index| {
            let first = view.removable_below_with(start).min(watermarks.last.next());
            retained_bytes.saturating_sub(view.replica.log().bytes_from(first))
        };
        // The leader has checked that an announced log start is worthwhile, but only this replica knows what its state
        // machine holds back.
        let bytes_freed_by_announced = if is_announced { bytes_freed_by(watermarks.last.next()) } else { 0 };
        let (fit_count, _) = fitting_prefix(metas, room_bytes);
        let mut entry_bytes = 0;
        let mut accepted_count = 0;
        for (i, meta) in metas.iter().take(fit_count).enumerate() {
            entry_bytes += u64::from(meta.record_bytes);
            let freed_bytes = match meta.control {
                Control::LogStart { index, .. } => bytes_freed_by(index),
                _ => 0,
            };
            if freed_bytes.max(excess_bytes).max(bytes_freed_by_announced) >= RECLAIM_RATIO_MIN * entry_bytes
            {
                accepted_count = i + 1;
            }
        }
        accepted_count
    }

    /// Shares the allocation of the options with earlier replicas if they are equal. `last_options` has the options of
    /// the most recent replica.
    pub(crate) fn share(&mut self, last_options: &mut Option<Arc<RetentionOptions>>) {
        match last_options {
            Some(equal_options) if *equal_options == self.options => self.options = Arc::clone(equal_options),
            _ => *last_options = Some(Arc::clone(&self.options)),
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.fetchers.shrink_if(BTreeMap::is_empty);
    }
}

/// The low bits of the total bytes that were appended to the log. They are enough to measure its growth between two
/// checks, and keep the replica small.
fn appended_bytes(view: RetentionView<'_>) -> u32 {
    view.replica.log().appended_bytes() as u32
}

/// The append activity of a log at the last retention check. An idle log is checked less often.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Activity {
    /// Entries were appended since the check before it.
    Growing,
    Unchanged,
    /// The log is unchanged, and nothing in it expires within [`IDLE_CHECK_INTERVAL`].
    Idle,
}

/// A peer that has requested a snapshot.
#[derive(Clone, Copy, Debug)]
struct FetchingPeer {
    /// The last entry that the peer's snapshot covers, or a lower bound if the snapshot has yet to be taken.
    covered_index: Index,
    /// The time of its last request.
    requested_at: Monotonic,
}

/// The shortage of disk space as of the last check.
#[derive(Clone, Copy, Debug, Default)]
struct SpaceShortage {
    /// There is less space than the next segments need.
    is_short: bool,
    /// The WAL has run out of space.
    is_full: bool,
    room: DiskRoom,
    /// The KiB that the disk can spare for lagging replicas, rounded up, if it sets a limit.
    lag_kib: Option<NonZeroU32>,
    /// The time since which the WAL has been full and no follower has acknowledged anything new.
    full_since: Monotonic,
    /// The sum of the followers' match indexes, which changes when any of them makes progress.
    matched_sum: u64,
}

impl SpaceShortage {
    /// Whether a full disk has waited long enough for a peer that last made progress at `last_progress_at`. A peer that
    /// is up but rejects entries appears to make progress each time they are resent, so the time without any
    /// acknowledgement counts as well.
    fn has_timed_out(&self, last_progress_at: Monotonic, now: Monotonic) -> bool {
        self.is_full && now.since(last_progress_at.min(self.full_since)) >= FULL_DISK_LAG_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::apply::Applier;
    use crate::replica::repair::Repairer;
    use crate::replica::testing::{CLOCK, follower, header, retention};
    use tidelog_consensus::{CorruptRange, Input};
    use tidelog_types::{BatchHead, Generation, Offset};

    const NOW: Monotonic = CLOCK.now;

    /// Calls `test` for a follower that has applied ten entries, of which a snapshot covers eight.
    fn with_snapshot(follower_bytes: u64, test: impl FnOnce(Retainer, RetentionView<'_>)) {
        let replica = follower(|log| log.snapshot_mark(Position::new(Index(8), Generation(1))));
        let view = RetentionView {
            replica: &replica,
            applier: &Applier::new(None, Index(10)),
            repairer: &Repairer::default(),
            copies: &LazyBox::NONE,
        };
        test(Retainer::new(retention(follower_bytes)), view);
    }

    #[test]
    fn follower_retains_entries_for_peers_until_space_is_short() {
        with_snapshot(1 << 20, |mut retainer, view| {
            assert_eq!(retainer.first_needed(view, NOW, None).1, RetentionBlocker::Followers);
            let is_short = true;
            let is_full = false;
            retainer.observe_space(view.replica, NOW, is_short, is_full);
            assert_eq!(retainer.first_needed(view, NOW, None), (Index(9), RetentionBlocker::Snapshot));
        });
    }

    /// Regression: the age was measured against the last entry, so an idle log retained its margin forever.
    #[test]
    fn margin_of_idle_log_expires_by_local_clock() {
        with_snapshot(1 << 20, |mut retainer, view| {
            let age = retainer.options.follower_age;
            let low_waters = [NOW, NOW.after(age / 2), NOW.after(age)]
                .map(|now| retainer.next_low_water(view, now, || None));
            assert_eq!(low_waters, [None, None, Some(Index(9))]);
        });
    }

    #[test]
    fn replicated_announcement_releases_only_the_margin() {
        with_snapshot(1 << 20, |mut retainer, view| {
            retainer.record_replicated(Index(4));
            assert_eq!(retainer.first_needed(view, NOW, None), (Index(5), RetentionBlocker::Followers));
            retainer.record_replicated(Index(u64::MAX));
            assert_eq!(retainer.first_needed(view, NOW, None), (Index(9), RetentionBlocker::Snapshot));
            assert_eq!(
                retainer.first_needed(view, NOW, Some(Index(2))),
                (Index(2), RetentionBlocker::Reader)
            );
        });
    }

    #[test]
    fn low_water_advance_is_throttled_only_while_held_back() {
        with_snapshot(0, |mut retainer, view| {
            assert_eq!(retainer.next_low_water(view, NOW, || Some(Index(4))), Some(Index(4)));
            assert_eq!(retainer.next_low_water(view, NOW, || Some(Index(5))), None);
            assert_eq!(retainer.next_low_water(view, NOW, || None), Some(Index(9)));
        });
    }

    fn removable_below(replica: &Replica, repairer: &Repairer) -> Index {
        let applier = &Applier::new(None, Index(10));
        RetentionView { replica, applier, repairer, copies: &LazyBox::NONE }.removable_below()
    }

    /// The index below which a snapshot up to `covered_index` makes entries removable, in a log with `controls` after
    /// its ten records.
    fn released_by(covered_index: u64, controls: &[Control], has_state_machine: bool) -> Index {
        let mut replica = follower(|log| {
            for (index, control) in (11..).zip(controls) {
                let kind = control.kind().unwrap();
                let batch = BatchHead::NONE;
                log.entry(&EntryMeta {
                    kind,
                    batch,
                    control: *control,
                    offset: Offset(10),
                    ..header(index).meta()
                });
                log.high_water(Index(index));
            }
            log.snapshot_mark(Position::new(Index(covered_index), Generation(1)));
        });
        replica.set_expects_settings(!controls.is_empty());
        replica.environment_mut().has_state_machine = has_state_machine;
        removable_below(&replica, &Repairer::default())
    }

    #[test]
    fn snapshot_removes_no_record_that_settings_retain() {
        let settings = Control::Settings { version: 1, settings: Default::default() };
        let trim =
            Control::LogStart { index: Index(4), offset: Offset(3), prefix: tidelog_types::Prefix::None };
        // Without settings, the snapshot releases the entries up to 8. With settings, only a trim releases entries.
        for has_state_machine in [false, true] {
            let released_with = |controls: &[Control]| released_by(8, controls, has_state_machine);
            assert_eq!([&[][..], &[settings], &[settings, trim]].map(released_with), [9, 1, 4].map(Index));
        }
    }

    /// Regression (simulator seed 1): a follower took a snapshot before the settings reached it, and removed the log's
    /// first entry.
    #[test]
    fn snapshot_removes_nothing_while_log_awaits_settings() {
        let mut replica = follower(|log| log.snapshot_mark(Position::new(Index(8), Generation(1))));
        replica.set_expects_settings(true);
        assert_eq!(removable_below(&replica, &Repairer::default()), Index(1));
    }

    /// Regression (simulator seed 766852096): the snapshot also released the deletion's own entry.
    #[test]
    fn log_deleted_before_its_settings_retains_deletion_entry() {
        let has_state_machine = false;
        assert_eq!(released_by(11, &[Control::Delete], has_state_machine), Index(11));
    }

    /// Regression: the intact records before a corrupt one were removed, although nobody had trimmed them.
    #[test]
    fn corruption_below_a_snapshot_releases_no_records() {
        let released_for = |first: u64, last: u64| {
            let control = Control::Settings { version: 1, settings: Default::default() };
            let kind = control.kind().unwrap();
            let batch = BatchHead::NONE;
            let mut replica = follower(|log| {
                log.entry(&EntryMeta { kind, batch, control, ..header(11).meta() });
                log.snapshot_mark(Position::new(Index(8), Generation(1)));
            });
            replica.set_expects_settings(true);
            let first = Index(first);
            let last = Index(last);
            let mut repairer = Repairer::default();
            let range = CorruptRange { first, last, generation: Generation(1) };
            replica.handle(CLOCK, Input::Corrupt(range), &mut Default::default());
            (2..=3).for_each(|peer| repairer.planner.record_missing_on(&replica, NodeId(peer), first));
            removable_below(&replica, &repairer)
        };
        assert_eq!([released_for(3, 4), released_for(8, 9), released_for(9, 9)], [1, 1, 1].map(Index));
    }

    #[test]
    fn snapshot_is_retained_while_peer_fetches_it() {
        with_snapshot(0, |mut retainer, view| {
            assert_eq!(retainer.snapshot_for(view, NOW, NodeId(2), Index(9)), None);
            assert!(!retainer.is_being_fetched(view, NOW));
            assert!(retainer.snapshot_for(view, NOW, NodeId(2), Index(5)).is_some());
            assert!(retainer.is_being_fetched(view, NOW.after(FETCHER_TIMEOUT)));
            assert!(!retainer.is_being_fetched(view, NOW.after(2 * FETCHER_TIMEOUT)));
        });
    }
}
