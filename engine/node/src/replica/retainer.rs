//! Removal of old entries: when a snapshot is due, and how far the low-water mark may rise.
//!
//! The mark may rise over entries below the committed log start, so only the log's own settings and its trims remove
//! records. The log of the consistent core has no settings and belongs to its state machine: there a durable snapshot
//! releases entries too.
//!
//! Released entries are still held for a while: for the state machine, for reads in progress, and for
//! replicas that are behind. Replicas hold entries only up to a bound in bytes and time, so a
//! replica that never returns cannot fill the disk; it needs a snapshot then. Readers see the log start at
//! once, even if entries below it are still held.
//!
//! When space is short, the WAL lowers that bound to a share of the free space, so the entries are released before the
//! disk is full. A follower does not know how far a peer is behind, so it releases all of its [`Margin`] on a tight disk.
//! A peer that keeps confirming entries may always lag by one batch, until the disk has been full for [`PATIENCE`].
//!
//! The log is also retained for a peer that has asked for a snapshot: while the snapshot is taken, while it is sent, and
//! until the peer has nearly caught up. This takes long for a large state, so the limit is a higher one.

use super::applier::Applier;
use super::copies::StateCopies;
use super::core_machine::CoreMachine;
use super::log_writer::fitting;
use super::machine::Machine;
use super::margin::Margin;
use super::repairer::Repairer;
use crate::model::keep::{CORE_LOG_BYTES, HeldBy, RetentionOptions};
use std::any::Any;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{DamagedRange, GAIN, Replica};
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Control, EntryMeta, Index, Monotonic, NodeId, Position, Suspended};

/// The interval between two checks of a log's age and size. It is `RETAIN_SOON` once `RETAIN_BYTES` have been appended
/// since the last check, so that segments are not freed in bursts.
const RETAIN_EVERY: Duration = Duration::from_secs(1);
const RETAIN_SOON: Duration = Duration::from_millis(250);
const RETAIN_BYTES: u64 = 4 << 20;
/// After so many bytes, the check comes as soon as possible. The WAL keeps only a few freed segments for reuse.
const FLOOD_BYTES: u64 = 64 << 20;
/// The interval between two rises of the low-water mark that stop short of all removable entries.
const RAISE_EVERY: Duration = Duration::from_secs(1);

/// Longest time for which a log on a full disk waits for a replica that is behind and does not move.
const PATIENCE: Duration = Duration::from_secs(10);

/// A peer counts as active for this long after it has confirmed an entry.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// The interval between two checks while there are removable entries.
const UPKEEP_EVERY: Duration = Duration::from_millis(100);

/// The time for which a snapshot is kept for a peer after its last request.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The retention of one replica's log.
#[derive(Debug)]
pub(super) struct Retainer {
    keep: Arc<RetentionOptions>,
    /// The time of the last check for entries to apply or to remove.
    upkeep_at: Monotonic,
    /// The time at which the last snapshot began.
    snapshot_at: Monotonic,
    /// The time of the last check of the log's age and size, and the log's appended bytes then.
    retain_at: Monotonic,
    retained_bytes: u64,
    /// The time of the last rise of the low-water mark.
    raise_at: Monotonic,
    shortage: SpaceShortage,
    margin: LazyBox<Margin>,
    /// The peers that have asked for a snapshot, and have not caught up since.
    fetchers: LazyBox<BTreeMap<NodeId, FetchingPeer>>,
}

/// The other parts of a replica, as retention and snapshots read them.
#[derive(Clone, Copy)]
pub(crate) struct RetentionView<'a> {
    pub(super) replica: &'a Replica,
    pub(super) applier: &'a Applier,
    pub(super) repairer: &'a Repairer,
    pub(super) copies: &'a LazyBox<StateCopies>,
}

impl Retainer {
    pub(super) fn new(keep: RetentionOptions, now: Monotonic) -> Retainer {
        Retainer {
            keep: Arc::new(keep),
            upkeep_at: Monotonic(0),
            snapshot_at: now,
            retain_at: Monotonic(0),
            retained_bytes: 0,
            raise_at: Monotonic(0),
            shortage: SpaceShortage::default(),
            margin: LazyBox::default(),
            fetchers: LazyBox::default(),
        }
    }

    /// Records that the replica gets its tick.
    pub(super) fn ticked(&mut self, now: Monotonic) {
        self.upkeep_at = now;
    }

    /// Whether [`Self::deadline`] can be before `bound`. Only a state machine's retry does not wait for the next upkeep.
    #[inline]
    pub(super) fn may_be_due_before(&self, view: RetentionView<'_>, bound: Monotonic) -> bool {
        self.upkeep_at.after(UPKEEP_EVERY) < bound || view.machine().is_some_and(|it| it.retry_at().is_some())
    }

    /// The time of the next check for retention or for the state machine, even if nothing else happens. Most replicas
    /// need none.
    #[inline(always)]
    pub(super) fn deadline(&self, view: RetentionView<'_>) -> Option<Monotonic> {
        let soon = self.upkeep_at.after(UPKEEP_EVERY);
        let low_water = view.replica.marks().low_water;
        if view.removable_below() > low_water {
            return Some(soon);
        }
        let Some(machine) = view.machine() else {
            if view.replica.status().environment.is_plain && view.replica.is_leader() {
                return Some(soon);
            }
            return view.may_expire().then(|| self.retain_at.after(self.retain_every(view)).max(soon));
        };
        self.machine_deadline(view, machine, soon)
    }

    /// The deadline of a replica that has a state machine and no removable entries. `soon` is the next upkeep.
    #[inline(never)]
    fn machine_deadline(
        &self,
        view: RetentionView<'_>,
        machine: &Machine,
        soon: Monotonic,
    ) -> Option<Monotonic> {
        let (reached, low_water) = (view.applier.reached(), view.replica.marks().low_water);
        if reached < view.replica.applicable_after(reached) || view.applier.is_unavailable() {
            return Some(machine.retry_at().map_or(soon, |at| at.min(soon)));
        }
        // A state on disk is flushed for a log start, and a periodic snapshot is due at its time.
        let lets_go = view.may_expire() || view.replica.status().log_start > low_water;
        let interval =
            self.keep.snapshot_interval.filter(|_| machine.applied() > view.replica.log().snapshot().index);
        [lets_go.then(|| self.upkeep_at.after(RAISE_EVERY)), interval.map(|max| self.snapshot_at.after(max))]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.max(soon))
    }

    /// Whether a snapshot is due, by bytes or by time.
    #[inline(never)]
    pub(super) fn wants_snapshot(&self, view: RetentionView<'_>, now: Monotonic) -> bool {
        let Some(machine) = view.machine() else { return false };
        let mark = view.replica.log().snapshot().index;
        let news = machine.applied() > mark && !view.applier.is_unavailable();
        // No replica has an intact copy of an applied entry, so a restart could not rebuild the state from the log.
        let is_needed =
            view.replica.log().damaged_from(mark.next()).is_some_and(|first| first <= machine.applied());
        if is_needed && (view.replica.is_alone() || view.unrepairable().is_some()) {
            return news;
        }
        let old = self.keep.snapshot_interval.is_some_and(|max| now.since(self.snapshot_at) >= max);
        let holds_log = machine.is_on_disk()
            && view.replica.status().log_start > mark.next()
            && now.since(self.snapshot_at) >= RAISE_EVERY;
        news && (machine.bytes() >= self.keep.snapshot_every || old || holds_log || outgrows_core(machine))
    }

    pub(super) fn snapshot_begun(&mut self, now: Monotonic) {
        self.snapshot_at = now;
    }

    /// Records the state of the disk: `short` if it has less space than the next segments take, `full` if it has none.
    pub(super) fn observe_space(&mut self, replica: &Replica, now: Monotonic, short: bool, full: bool) {
        let shortage = &mut self.shortage;
        let confirmed = replica.followers().fold(0, |sum: u64, peer| sum.wrapping_add(peer.matched.0));
        let has_moved = std::mem::replace(&mut shortage.confirmed, confirmed) != confirmed;
        if has_moved || !shortage.full {
            shortage.full_since = now;
        }
        (shortage.short, shortage.full) = (short, full);
    }

    /// Records the bytes that the disk can spare for replicas that lag, or `None` if it sets no limit.
    pub(super) fn limit_lag(&mut self, bytes: Option<u64>) {
        self.shortage.lag_kib =
            bytes.map(|bytes| NonZeroU32::MIN.saturating_add(u32::try_from(bytes >> 10).unwrap_or(u32::MAX)));
    }

    /// The bytes that are kept for a peer. One that `is_active` is not sent a snapshot merely because a batch is in flight.
    fn lag_bytes_max(&self, is_active: bool) -> u64 {
        let spared = self.shortage.lag_kib.map_or(u64::MAX, |kib| u64::from(kib.get()) << 10);
        spared.max(if is_active { BATCH_BYTES_MAX as u64 } else { 0 }).min(self.keep.follower_bytes)
    }

    /// Records a leader's announcement that all replicas have the entries up to `index`.
    pub(super) fn note_replicated(&mut self, index: Index) {
        self.margin.note_replicated(index);
    }

    /// Returns whether a leader is to check the age and size of its log now. If so, schedules the next check.
    pub(super) fn begin_check(&mut self, view: RetentionView<'_>, now: Monotonic) -> bool {
        let is_due = view.may_expire() && now.since(self.retain_at) >= self.retain_every(view);
        if is_due {
            (self.retain_at, self.retained_bytes) = (now, view.replica.log().appended_bytes());
        }
        is_due
    }

    fn retain_every(&self, view: RetentionView<'_>) -> Duration {
        let come = view.replica.log().appended_bytes().saturating_sub(self.retained_bytes);
        match come {
            ..RETAIN_BYTES => RETAIN_EVERY,
            RETAIN_BYTES..FLOOD_BYTES => RETAIN_SOON,
            _ => UPKEEP_EVERY,
        }
    }

    /// Returns the index to which the low-water mark is to rise now. `reader`
    /// returns the first index of a read in progress.
    pub(super) fn next_low_water(
        &mut self,
        view: RetentionView<'_>,
        now: Monotonic,
        reader: impl FnOnce() -> Option<Index>,
    ) -> Option<Index> {
        if view.replica.status().raising {
            return None;
        }
        let low = view.replica.marks().low_water;
        let may = view.removable_below();
        if may <= low {
            return None;
        }
        if !view.replica.is_alone() {
            self.margin.observe(view.replica.log(), now);
        }
        let reader = reader();
        let (needed, _) = self.needed(view, now, reader);
        let first = needed.max(view.given_up(may, reader));
        let whole = first == may;
        if first <= low || !whole && now.since(self.raise_at) < RAISE_EVERY {
            return None;
        }
        self.raise_at = now;
        Some(first)
    }

    /// Returns the first index that is needed here, and why. `reader` is the first index of a read in progress.
    pub(super) fn needed(
        &self,
        view: RetentionView<'_>,
        now: Monotonic,
        reader: Option<Index>,
    ) -> (Index, HeldBy) {
        let may = view.removable_below();
        let mut first = match view.covered().next() {
            _ if may <= Index(1) => (may, HeldBy::Nothing),
            covered if covered == may => (may, HeldBy::Snapshot),
            _ => (may, HeldBy::LogStart),
        };
        let mut hold = |at: Index, by: HeldBy| {
            if at < first.0 {
                first = (at, by);
            }
        };
        hold(view.applier.applied(view.replica).next(), HeldBy::Apply);
        if let Some(at) = reader {
            hold(at, HeldBy::Reader);
        }
        if view.replica.status().environment.is_plain {
            hold(view.copies.needed(), HeldBy::State);
        }
        if view.replica.is_alone() {
            return first;
        }
        // If an entry with an unknown effect were removed, the effect would never be known, and this replica could not
        // lead again, even after a restart.
        let kept = view.replica.marks().low_water.max(Index(1));
        // Entries that no replica has are skipped; later ones may still be repaired.
        let unrepairable =
            view.unrepairable().filter(|lost| view.replica.log().unknown_from(kept) == Some(lost.first));
        let kept = unrepairable.map_or(kept, |lost| lost.last.next());
        if let Some(at) = view.replica.log().unknown_from(kept) {
            hold(at, HeldBy::Repair);
        }
        self.hold_for_peers(view, now, &mut hold);
        first
    }

    /// Calls `hold` with the entries that peers need or may need, as far as the settings and the disk allow.
    fn hold_for_peers(&self, view: RetentionView<'_>, now: Monotonic, hold: &mut impl FnMut(Index, HeldBy)) {
        let (keep, shortage) = (&self.keep, self.shortage);
        // A peer that asks again and again is not waited for longer than others are.
        if !shortage.has_waited_out(now, now) {
            self.kept_for_fetchers(view, now).for_each(|(peer, next)| hold(next, HeldBy::Follower(peer)));
            for (peer, at) in view.repairer.lacking(now) {
                if view.replica.log().bytes_from(at) <= keep.follower_bytes {
                    hold(at, HeldBy::Follower(peer));
                }
            }
        }
        let unknown = |bytes| self.margin.first(view.replica.log(), bytes, keep.follower_age, now);
        if !view.replica.is_leader() {
            if !shortage.short {
                hold(unknown(self.lag_bytes_max(false)), HeldBy::Followers);
            }
            return;
        }
        for peer in view.replica.followers().filter(|peer| !peer.needs_snapshot) {
            let next = peer.matched.next();
            let bytes_max = self.lag_bytes_max(now.since(peer.moved) < ACTIVE_FOR);
            if peer.stuck && next < view.replica.status().log_start {
                // A peer with a full disk cannot take the entries up to the log start. A base makes room there.
                hold(view.replica.status().log_start, HeldBy::Follower(peer.node));
            } else if peer.matched == Index::ZERO {
                // The peer has confirmed nothing yet.
                if !shortage.short || now.since(peer.moved) < PATIENCE {
                    hold(unknown(bytes_max), HeldBy::Follower(peer.node));
                }
            } else if now.since(peer.moved) <= keep.follower_age
                && view.replica.log().bytes_from(next) <= bytes_max
                && !shortage.has_waited_out(peer.moved, now)
            {
                hold(next, HeldBy::Follower(peer.node));
            }
        }
    }

    /// Returns the snapshot for a peer that needs the entry `above` covered, or `None` if there is no usable one. A
    /// snapshot is usable only if the log continues right after it.
    pub(super) fn snapshot_for(
        &mut self,
        view: RetentionView<'_>,
        now: Monotonic,
        to: NodeId,
        above: Index,
    ) -> Option<Position> {
        let covered = view.replica.log().snapshot();
        let goes_on = covered.index.next() >= view.replica.marks().low_water;
        if view.covered() == Index::ZERO || covered.index < above || !goes_on {
            // The next snapshot is usable only if the log continues right after it.
            let waiting = self.fetchers.remove(&to).map(|fetcher| fetcher.covered);
            let next = waiting
                .filter(|at| *at > covered.index)
                .or(view.machine().map(|_| view.applier.applied(view.replica)));
            let next = next.filter(|at| *at > covered.index);
            self.fetchers.extend(next.map(|covered| (to, FetchingPeer { covered, asked: now })));
            return None;
        }
        self.note_fetcher(now, to, covered.index);
        Some(covered)
    }

    /// Retains the entries after `covered` for a peer that has asked for a piece of that snapshot.
    pub(super) fn note_fetcher(&mut self, now: Monotonic, to: NodeId, covered: Index) {
        self.fetchers.insert(to, FetchingPeer { covered, asked: now });
    }

    /// Whether a peer fetches the current snapshot, or is about to. A newer snapshot would restart its transfer.
    pub(super) fn is_fetched(&self, view: RetentionView<'_>, now: Monotonic) -> bool {
        let own = view.replica.log().snapshot().index;
        let fetches = |fetcher: &FetchingPeer| fetcher.covered <= own && now.since(fetcher.asked) <= KEPT_FOR;
        self.fetchers.values().any(fetches) && self.may_keep_for_fetchers(view, own.next())
    }

    /// Forgets the peers that have stopped asking and for which nothing is retained.
    pub(super) fn forget_fetchers(&mut self, view: RetentionView<'_>, now: Monotonic) {
        if !self.fetchers.is_empty() {
            let kept: Vec<NodeId> = self.kept_for_fetchers(view, now).map(|(node, _)| node).collect();
            self.fetchers.retain(|node, of| kept.contains(node) || now.since(of.asked) <= KEPT_FOR);
        }
    }

    /// The peers that have asked for a snapshot, and the first entry that is kept for each.
    fn kept_for_fetchers(
        &self,
        view: RetentionView<'_>,
        now: Monotonic,
    ) -> impl Iterator<Item = (NodeId, Index)> {
        self.fetchers
            .iter()
            .filter_map(move |(node, of)| Some((*node, self.kept_for(view, *node, *of, now)?)))
    }

    /// Returns the first entry that is retained for a peer. Returns `None` if the peer is silent, too far behind, or so
    /// close that `retention.follower_bytes` is enough. Only a leader sees its progress after its last request.
    fn kept_for(
        &self,
        view: RetentionView<'_>,
        node: NodeId,
        fetcher: FetchingPeer,
        now: Monotonic,
    ) -> Option<Index> {
        let (keep, peer) = (&self.keep, view.replica.followers().find(|peer| peer.node == node));
        let patience = if peer.is_some() { KEPT_FOR.max(keep.follower_age) } else { KEPT_FOR };
        let follows = peer.filter(|peer| peer.matched >= fetcher.covered);
        let next = follows.map_or(fetcher.covered, |peer| peer.matched).next();
        let moved = follows.map_or(fetcher.asked, |peer| peer.moved);
        let is_close = follows.is_some() && view.replica.log().bytes_from(next) <= keep.follower_bytes;
        (!is_close && now.since(moved) <= patience && self.may_keep_for_fetchers(view, next)).then_some(next)
    }

    /// Whether the log from `first` on still exists and is within the limits.
    fn may_keep_for_fetchers(&self, view: RetentionView<'_>, first: Index) -> bool {
        let bytes_max = if self.shortage.short { 0 } else { self.keep.fetcher_bytes };
        first >= view.replica.marks().low_water
            && view.replica.log().bytes_from(first) <= bytes_max.max(self.keep.follower_bytes)
    }

    /// Returns how many of a leader's entries are taken on a full disk because they lead to a log start. The log start is
    /// among them, or the leader has `announced` it, or it must follow because this log is longer than retention allows.
    /// It has to free at least [`GAIN`] times their bytes. Without these entries, a replica that filled up while it was
    /// behind would never receive the log start. `room` is the number of record bytes that the WAL accepts for them.
    pub(super) fn up_to_log_start(
        &self,
        view: RetentionView<'_>,
        metas: &[EntryMeta],
        announced: bool,
        room: usize,
    ) -> usize {
        if metas.first().is_some_and(|first| view.replica.log().damaged_from(first.position.index).is_some())
        {
            return 0; // repairs have no reserved space
        }
        let marks = view.replica.marks();
        let kept = view.replica.log().bytes_from(marks.low_water);
        let overdue = match view.replica.state().settings().retention_bytes {
            Some(bytes)
                if view.machine().is_none()
                    && view.replica.state().settings().suspended == Suspended::Nothing =>
            {
                let held = view.first_for_cursors().map_or(0, |first| view.replica.log().bytes_from(first));
                let log = view.replica.log();
                log.record_bytes_from(log.end_at_least(marks.low_water.prev()))
                    .saturating_sub(bytes.get().max(held))
            }
            _ => 0,
        };
        let released_by = |start: Index| {
            let first = view.removable_below_with(start).min(marks.last.next());
            kept.saturating_sub(view.replica.log().bytes_from(first))
        };
        // The leader has weighed an announced log start, but only this replica knows what its state machine holds back.
        let ahead = if announced { released_by(marks.last.next()) } else { 0 };
        let (fits, _) = fitting(metas, room);
        let (mut bytes, mut count) = (0, 0);
        for (at, meta) in metas.iter().take(fits).enumerate() {
            bytes += u64::from(meta.record_bytes);
            let goes = match meta.control {
                Control::LogStart { index, .. } => released_by(index),
                _ => 0,
            };
            if goes.max(overdue).max(ahead) >= GAIN * bytes {
                count = at + 1;
            }
        }
        count
    }

    /// Shares the settings with the replicas before it, of which `last` has the most recent ones.
    pub(super) fn share(&mut self, last: &mut Option<Arc<RetentionOptions>>) {
        match last {
            Some(same) if *same == self.keep => self.keep = Arc::clone(same),
            _ => *last = Some(Arc::clone(&self.keep)),
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.fetchers.shrink_if(BTreeMap::is_empty);
    }
}

impl RetentionView<'_> {
    fn machine(&self) -> Option<&Machine> {
        self.applier.machine()
    }

    /// The last entry that the node's snapshot covers, if that is of use.
    fn covered(&self) -> Index {
        let mark = self.replica.log().snapshot().index;
        self.machine().map_or(mark, |machine| machine.flushed(mark))
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.replica.log().is_damaged()
    }

    pub(super) fn unrepairable(&self) -> Option<DamagedRange> {
        self.repairer.unrepairable(self.replica)
    }

    /// Returns the index below which the durable snapshot or the committed log start allows entries to be removed.
    #[inline(always)]
    fn removable_below(&self) -> Index {
        self.removable_below_with(self.replica.status().log_start)
    }

    /// Returns the index below which entries could be removed if the log start were `log_start`.
    #[inline(always)]
    fn removable_below_with(&self, log_start: Index) -> Index {
        let snapshot = self.covered().next();
        // After a restart, the state machine needs the entries after the snapshot.
        let start = self.machine().map_or(log_start, |_| log_start.min(snapshot));
        if snapshot <= start || self.keeps_entries() { start } else { snapshot }
    }

    fn keeps_entries(&self) -> bool {
        self.replica.status().environment.expects_settings
            || self.replica.log().newest_state().keeps_entries()
    }

    /// Returns the first entry that a cursor may need. Cursors count from their proposal to the commit of their end.
    fn first_for_cursors(&self) -> Option<Index> {
        let log = self.replica.log();
        let cursors =
            [self.replica.state(), log.newest_state()].map(|state| state.cursors(log.newest_timestamp()));
        cursors
            .into_iter()
            .flatten()
            .map(|cursor| cursor.offset)
            .min()
            .map(|first| log.index_at_or_before(first))
    }

    /// Whether this replica leads a log that its settings may shorten.
    fn may_expire(&self) -> bool {
        self.replica.is_leader() && self.replica.may_expire()
    }

    /// Returns the first entry after damaged entries that may be removed and that no replica has any more. They are
    /// removed with everything before them, since no replica could catch up across them from this log anyway.
    fn given_up(&self, may: Index, reader: Option<Index>) -> Index {
        let Some(lost) =
            self.unrepairable().filter(|lost| lost.first < may && self.replica.log().knows(lost.first))
        else {
            return Index::ZERO;
        };
        let unknown = self.replica.log().unknown_from(lost.first).unwrap_or(may);
        // A plain log applies nothing and skips removed entries. A state machine needs each entry that it has not
        // applied.
        let applied = if self.machine().is_some() { self.applier.applied(self.replica).next() } else { may };
        lost.last.next().min(may).min(unknown).min(applied).min(reader.unwrap_or(applied))
    }
}

/// A peer that has asked for a snapshot.
#[derive(Clone, Copy, Debug)]
struct FetchingPeer {
    /// The last entry that the peer's snapshot covers, or a lower bound if the snapshot is still to be taken.
    covered: Index,
    /// The time of its last request.
    asked: Monotonic,
}

/// The lack of disk space as of the last check.
#[derive(Clone, Copy, Debug, Default)]
struct SpaceShortage {
    /// There is less space than the next segments take.
    short: bool,
    full: bool,
    /// The KiB that the disk can spare for replicas that lag, rounded up, if it sets a limit.
    lag_kib: Option<NonZeroU32>,
    /// The time since which a full WAL has been so, and no follower has confirmed anything new.
    full_since: Monotonic,
    /// Sum of the indexes that followers had confirmed.
    confirmed: u64,
}

impl SpaceShortage {
    /// Whether a full disk no longer waits for a peer that last moved at `moved`. A peer that is
    /// up but refuses entries seems to move each time they are sent again, so the time without
    /// any progress counts as well.
    fn has_waited_out(&self, moved: Monotonic, now: Monotonic) -> bool {
        self.full && now.since(moved.min(self.full_since)) >= PATIENCE
    }
}

/// Whether the log of the consistent core has become large beside its state. Every restart applies that log.
fn outgrows_core(machine: &Machine) -> bool {
    let core = || (machine.on_shard()? as &dyn Any).downcast_ref::<CoreMachine>().map(CoreMachine::core);
    machine.bytes() >= CORE_LOG_BYTES
        && core().is_some_and(|core| machine.bytes() >= 2 * core.approximate_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower, header, keep};
    use tidelog_consensus::Input;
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
        test(Retainer::new(keep(follower_bytes), NOW), view);
    }

    #[test]
    fn a_follower_keeps_entries_for_its_peers_until_space_is_short() {
        with_snapshot(1 << 20, |mut retainer, view| {
            assert_eq!(retainer.needed(view, NOW, None).1, HeldBy::Followers);
            retainer.observe_space(view.replica, NOW, true, false);
            assert_eq!(retainer.needed(view, NOW, None), (Index(9), HeldBy::Snapshot));
        });
    }

    /// Regression: the age was measured against the last entry, so a quiet log kept its margin for ever.
    #[test]
    fn the_margin_of_a_quiet_log_ages_by_the_clock() {
        with_snapshot(1 << 20, |mut retainer, view| {
            let age = retainer.keep.follower_age;
            let rises = [NOW, NOW.after(age / 2), NOW.after(age)]
                .map(|now| retainer.next_low_water(view, now, || None));
            assert_eq!(rises, [None, None, Some(Index(9))]);
        });
    }

    #[test]
    fn an_announcement_ends_only_the_margin() {
        with_snapshot(1 << 20, |mut retainer, view| {
            retainer.note_replicated(Index(4));
            assert_eq!(retainer.needed(view, NOW, None), (Index(5), HeldBy::Followers));
            retainer.note_replicated(Index(u64::MAX));
            assert_eq!(retainer.needed(view, NOW, None), (Index(9), HeldBy::Snapshot));
            assert_eq!(retainer.needed(view, NOW, Some(Index(2))), (Index(2), HeldBy::Reader));
        });
    }

    #[test]
    fn the_mark_follows_a_reader_in_steps_and_rises_at_once_when_nothing_holds_it() {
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

    /// The index below which a snapshot up to `covered` releases a log that has these entries behind its ten records.
    fn released_by(covered: u64, controls: &[Control]) -> Index {
        let replica = follower(|log| {
            for (index, control) in (11..).zip(controls) {
                let (kind, batch) = (control.kind().unwrap(), BatchHead::NONE);
                log.entry(&EntryMeta {
                    kind,
                    batch,
                    control: *control,
                    offset: Offset(10),
                    ..header(index).meta()
                });
                log.high_water(Index(index));
            }
            log.snapshot_mark(Position::new(Index(covered), Generation(1)));
        });
        removable_below(&replica, &Repairer::default())
    }

    #[test]
    fn a_snapshot_removes_no_record_that_the_settings_keep() {
        let released_with = |controls: &[Control]| released_by(8, controls);
        let settings = Control::Settings { version: 1, settings: Default::default() };
        let trim = Control::LogStart { index: Index(4), offset: Offset(3) };
        assert_eq!([&[][..], &[settings], &[settings, trim]].map(released_with), [9, 1, 4].map(Index));
    }

    /// Seed 1: a follower took a snapshot before the settings reached it, and removed the log's first entry.
    #[test]
    fn a_snapshot_removes_nothing_of_a_log_that_waits_for_its_settings() {
        let mut replica = follower(|log| log.snapshot_mark(Position::new(Index(8), Generation(1))));
        replica.environment_mut().expects_settings = true;
        assert_eq!(removable_below(&replica, &Repairer::default()), Index(1));
    }

    /// Seed 766852096: the snapshot also released the deletion's own entry.
    #[test]
    fn a_log_that_is_deleted_before_it_has_settings_keeps_its_deletion() {
        assert_eq!(released_by(11, &[Control::Delete]), Index(11));
    }

    /// Regression: the intact records before a corrupt one were removed, although nobody had trimmed them.
    #[test]
    fn corruption_below_a_snapshot_releases_no_records() {
        let released_for = |first: u64, last: u64| {
            let control = Control::Settings { version: 1, settings: Default::default() };
            let (kind, batch) = (control.kind().unwrap(), BatchHead::NONE);
            let mut replica = follower(|log| {
                log.entry(&EntryMeta { kind, batch, control, ..header(11).meta() });
                log.snapshot_mark(Position::new(Index(8), Generation(1)));
            });
            let (first, last, mut repairer) = (Index(first), Index(last), Repairer::default());
            let range = DamagedRange { first, last, generation: Generation(1) };
            replica.handle(CLOCK, Input::Damaged(range), &mut Default::default());
            (2..=3).for_each(|peer| repairer.note_peer_lacks(&replica, NodeId(peer), first));
            removable_below(&replica, &repairer)
        };
        assert_eq!([released_for(3, 4), released_for(8, 9), released_for(9, 9)], [1, 1, 1].map(Index));
    }

    #[test]
    fn a_snapshot_stays_while_a_peer_asks_for_it() {
        with_snapshot(0, |mut retainer, view| {
            assert_eq!(retainer.snapshot_for(view, NOW, NodeId(2), Index(9)), None);
            assert!(!retainer.is_fetched(view, NOW));
            assert!(retainer.snapshot_for(view, NOW, NodeId(2), Index(5)).is_some());
            assert!(retainer.is_fetched(view, NOW.after(KEPT_FOR)));
            assert!(!retainer.is_fetched(view, NOW.after(2 * KEPT_FOR)));
        });
    }
}
