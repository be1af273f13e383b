//! The configurations of a log: the one in force at each index.
//!
//! A configuration is in force from its entry on, committed or not, and a truncation undoes it. Before the first such
//! entry, the partition has its initial configuration. A configuration entry whose bytes are lost may be *unknown*. The
//! log then cannot tell the members from there on, until the entry is repaired or a later configuration is known.
//!
//! Committed configurations are forgotten when the log's beginning has passed them, and when there are more
//! than [`KEPT_MAX`].

use crate::codec::{DecodeError, NumberReader, put};
use crate::membership::{Configuration, Reconfiguration};
use crate::state::index_set::IndexSet;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position};

/// Most configurations kept, apart from those that are not committed.
const KEPT_MAX: usize = 64;

/// A configuration with the position of its entry.
pub(crate) type ConfigurationEntry = (Position, Arc<Configuration>);

/// The configurations of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Configurations {
    /// Ascending by index. Empty if there is only the initial configuration.
    entries: Vec<ConfigurationEntry>,
    /// Whether configurations before the first one were forgotten. Otherwise the initial configuration precedes it.
    shortened: bool,
    /// Configuration entries whose bytes are lost.
    unknown: IndexSet,
}

impl Configurations {
    /// Creates the configurations of a log that begins after an entry at which `placed` is in force.
    pub(crate) fn from(placed: ConfigurationEntry) -> Configurations {
        let initial = placed.0 == Position::ZERO;
        let entries = if initial { Vec::new() } else { vec![placed] };
        Configurations { shortened: !initial, entries, unknown: IndexSet::default() }
    }

    /// Returns a copy with only the newest known configuration.
    pub(crate) fn newest_only(&self) -> Configurations {
        self.newest().cloned().map_or_else(Configurations::default, Configurations::from)
    }

    /// The newest known configuration, or `None` if that is the initial one.
    #[inline]
    pub(crate) fn newest(&self) -> Option<&ConfigurationEntry> {
        self.entries.last()
    }

    /// The position of the newest known configuration.
    #[inline]
    pub(crate) fn newest_at(&self) -> Position {
        self.newest().map_or(Position::ZERO, |(at, _)| *at)
    }

    /// Whether the log has an unknown configuration entry after the newest known one.
    #[inline]
    pub(crate) fn is_uncertain(&self) -> bool {
        !self.unknown.is_empty() && self.unknown.first_from(self.newest_at().index.next()).is_some()
    }

    /// Returns the configuration in force at `index`, or `None` if it is unknown or forgotten. `initial` is the initial
    /// configuration.
    pub(crate) fn at(&self, index: Index, initial: &Arc<Configuration>) -> Option<ConfigurationEntry> {
        let after = self.entries.partition_point(|(at, _)| at.index <= index);
        let placed = match after.checked_sub(1).and_then(|last| self.entries.get(last)) {
            Some(placed) => placed.clone(),
            None if self.shortened => return None,
            None => (Position::ZERO, Arc::clone(initial)),
        };
        let lost = self.unknown.first_from(placed.0.index.next());
        lost.is_none_or(|(lost, _)| lost > index).then_some(placed)
    }

    /// Returns all known configurations, oldest first, without the initial one.
    pub(crate) fn known(&self) -> impl Iterator<Item = &Configuration> {
        self.entries.iter().map(|(_, configuration)| &**configuration)
    }

    /// Whether `next` may follow the current configurations. `initial` is the initial configuration.
    pub(crate) fn fits(&self, next: &Reconfiguration, initial: Option<&Configuration>) -> bool {
        if self.is_uncertain() {
            return true; // its predecessor may be lost
        }
        let before = self.newest().map(|(_, configuration)| &**configuration).or(initial);
        let follows = |before: &Configuration| next.recovers || before.may_precede(&next.configuration);
        next.replaces == self.newest_at() && before.is_none_or(follows)
    }

    /// Appends a configuration entry.
    pub(crate) fn push(&mut self, at: Position, configuration: Configuration) {
        assert!(at.index > self.newest_at().index, "configurations come in the order of the log");
        self.entries.push((at, Arc::new(configuration)));
    }

    /// Records a configuration entry whose bytes were lost before it was read.
    pub(crate) fn lose(&mut self, index: Index) {
        if !self.entries.iter().any(|(at, _)| at.index == index) {
            self.unknown.insert(index, index);
        }
    }

    /// Whether the entry is a configuration that is not known.
    pub(crate) fn is_unknown(&self, index: Index) -> bool {
        self.unknown.contains(index)
    }

    /// Returns the first unknown configuration entry at or after `from`.
    #[inline]
    pub(crate) fn unknown_from(&self, from: Index) -> Option<Index> {
        self.unknown.first_from(from).map(|(first, _)| first)
    }

    /// Records the content of a repaired configuration entry.
    pub(crate) fn find(&mut self, at: Position, configuration: Configuration) {
        self.unknown.remove(at.index, at.index);
        let place = self.entries.partition_point(|(before, _)| before.index < at.index);
        if self.entries.get(place).is_none_or(|(there, _)| there.index != at.index) {
            self.entries.insert(place, (at, Arc::new(configuration)));
        }
    }

    /// Takes the configuration at `covered` from a snapshot. Unknown entries up to there no longer matter.
    pub(crate) fn recall(&mut self, placed: &ConfigurationEntry, covered: Index) {
        if self.unknown.first_from(Index(1)).is_some_and(|(first, _)| first <= covered) {
            self.unknown.remove(Index(1), covered);
            if placed.0 != Position::ZERO {
                self.find(placed.0, Configuration::clone(&placed.1));
            }
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.unknown.truncate(keep);
        while self.entries.last().is_some_and(|(at, _)| at.index > keep) {
            self.entries.pop();
        }
    }

    /// Forgets old configurations of a log that begins after `base` and is committed up to `committed`.
    pub(crate) fn forget(&mut self, base: Index, committed: Index) {
        let passed = self.entries.partition_point(|(at, _)| at.index <= base).saturating_sub(1);
        let settled = self.entries.partition_point(|(at, _)| at.index <= committed);
        let gone = passed.max(settled.saturating_sub(KEPT_MAX));
        if gone > 0 {
            self.entries.drain(..gone);
            self.shortened = true;
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, u64::from(self.shortened));
        put(out, self.entries.len() as u64);
        for (at, configuration) in &self.entries {
            put(out, at.index.0);
            put(out, at.generation.0);
            configuration.encode(out);
        }
        self.unknown.encode(out);
    }

    /// Decodes the configurations of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Configurations, DecodeError> {
        let shortened = match input.number()? {
            0 => false,
            1 => true,
            _ => return Err(DecodeError::Contradiction("configurations")),
        };
        let mut entries: Vec<ConfigurationEntry> = Vec::new();
        for _ in 0..input.count(16)? {
            let at = Position::new(Index(input.number()?), Generation(input.number()?));
            let before = entries.last().map_or(Position::ZERO, |(at, _)| *at);
            if at.index <= before.index || at.generation < before.generation || at.index > last {
                return Err(DecodeError::Contradiction("configurations"));
            }
            entries.push((at, Arc::new(Configuration::decode(input)?)));
        }
        if shortened && entries.is_empty() {
            return Err(DecodeError::Contradiction("configurations"));
        }
        Ok(Configurations { entries, shortened, unknown: IndexSet::decode(input, last)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::NodeId;

    fn position(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    fn initial() -> Arc<Configuration> {
        Arc::new(Configuration::new(vec![NodeId(1)]))
    }

    /// Entry 5 adds learner 2, entry 8 learner 3.
    fn two() -> Configurations {
        let mut all = Configurations::default();
        let (one, learners) = ([NodeId(1)], [NodeId(2), NodeId(3)]);
        let first = initial().changed(position(5), &one, &learners[..1]);
        let second = first.changed(position(8), &one, &learners);
        for (at, replaces, configuration) in [(5, 0, first), (8, 5, second)] {
            let replaces = if replaces == 0 { Position::ZERO } else { position(replaces) };
            let next = Reconfiguration { replaces, configuration, recovers: false };
            assert!(all.fits(&next, Some(&initial())));
            all.push(position(at), next.configuration.clone());
            assert!(!all.fits(&next, Some(&initial())), "it names the one that it follows");
        }
        all
    }

    fn learners_at(all: &Configurations, index: u64) -> Option<usize> {
        all.at(Index(index), &initial()).map(|(_, configuration)| configuration.learners().len())
    }

    #[test]
    fn a_configuration_holds_from_its_entry_on_and_is_undone_by_a_cut() {
        let mut all = two();
        let found = [1, 4, 5, 7, 8, 99].map(|index| learners_at(&all, index));
        assert_eq!(found, [0, 0, 1, 1, 2, 2].map(Some));
        all.truncate(Index(7));
        assert_eq!((all.newest_at(), learners_at(&all, 99)), (position(5), Some(1)));
        all.truncate(Index(4));
        assert_eq!((all.newest_at(), learners_at(&all, 99)), (Position::ZERO, Some(0)));
    }

    #[test]
    fn a_lost_one_hides_those_that_hold_behind_it() {
        let mut all = two();
        all.truncate(Index(5));
        all.lose(Index(8));
        assert!(all.is_uncertain());
        assert_eq!([7, 8, 20].map(|index| learners_at(&all, index)), [Some(1), None, None]);
        all.find(position(8), Configuration::clone(&two().newest().unwrap().1));
        assert!(!all.is_uncertain());
        assert_eq!(learners_at(&all, 20), Some(2));
        all.lose(Index(5)); // it was already read
        assert_eq!(learners_at(&all, 6), Some(1));
    }

    #[test]
    fn what_the_beginning_of_the_log_has_passed_is_forgotten() {
        let mut all = two();
        all.forget(Index(4), Index(9));
        assert_eq!(learners_at(&all, 4), Some(0));
        all.forget(Index(8), Index(9));
        assert_eq!([7, 8].map(|index| learners_at(&all, index)), [None, Some(2)]);
        let mut bytes = Vec::new();
        all.encode(&mut bytes);
        let read = Configurations::decode(&mut NumberReader::new(&bytes), Index(9)).unwrap();
        assert_eq!([7, 8].map(|index| learners_at(&read, index)), [None, Some(2)]);
        assert!(Configurations::decode(&mut NumberReader::new(&bytes), Index(7)).is_err());
    }
}
