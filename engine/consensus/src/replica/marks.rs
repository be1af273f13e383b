//! The marks of a partition on one replica: how far its log is kept, durable, committed and free of damage.

use super::Replica;
use crate::effects::Effects;
use tidelog_types::Index;

/// The marks of a partition on this replica. `low_water - 1 <= applicable <= min(high_water, durable)` and
/// `durable <= last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Marks {
    /// First index kept.
    pub low_water: Index,
    /// Last index durable here, up to damage above the high-water mark.
    pub durable: Index,
    /// Last index appended here.
    pub last: Index,
    /// Highest index known to be durable on a quorum, inclusive.
    pub high_water: Index,
    /// The last index before the first damaged entry, or `last` if there is no damage.
    pub whole: Index,
}

impl Marks {
    /// The last index that may be applied here: committed, durable on this node too, and nothing before it
    /// damaged.
    pub fn applicable(&self) -> Index {
        self.high_water.min(self.durable).min(self.whole)
    }
}

impl Replica {
    /// The marks. An entry may be applied once it is at or below [`Marks::applicable`].
    pub fn marks(&self) -> Marks {
        if let Some(beginning) = &self.beginning {
            return beginning.shown(self.log.last().index);
        }
        Marks {
            low_water: self.log.base().index.next(),
            durable: self.counted(),
            last: self.log.last().index,
            high_water: self.high_water,
            whole: self.damage.first_from(Index(1)).map_or(self.log.last().index, Index::prev),
        }
    }

    /// Raises the high-water mark.
    pub(super) fn commit(&mut self, mark: Index, effects: &mut Effects) {
        if mark > self.high_water {
            assert!(mark <= self.log.last().index, "only what is in the log can be committed here");
            self.high_water = mark;
            self.log_starts.commit(mark);
            self.sessions.forget_tokens(self.config.fences_kept, mark);
            if self.beginning.is_none() {
                effects.committed = Some(mark);
                self.serve_follower_reads(effects);
            }
        }
    }
}
