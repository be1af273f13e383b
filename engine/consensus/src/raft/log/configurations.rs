//! The membership configurations of a log, and which one is in force at each index.
//!
//! A configuration is in force from its entry on, committed or not, and a truncation undoes it. Before the first such
//! entry, the partition has its initial configuration. If a configuration entry is unknown, the log cannot tell the
//! membership from there on, until the entry is repaired or a later configuration is known.
//!
//! Committed configurations are forgotten when the start of the log has passed them, when there are more than
//! [`RETAINED_MAX`], or when a snapshot stands in for an unknown one. A log may therefore not know the configuration at
//! its own start. A replica that catches up from such a log knows none until it receives the next configuration entry.

use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::raft::log::index_set::IndexSet;
use crate::raft::membership::{Configuration, Reconfiguration};
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position};

/// The maximum number of committed configurations that are retained.
const RETAINED_MAX: usize = 64;

/// A configuration with the position of its entry.
pub(crate) type ConfigurationEntry = (Position, Arc<Configuration>);

/// The configurations of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Configurations {
    /// Ascending by index. Empty if there is only the initial configuration, or if all were forgotten.
    entries: Vec<ConfigurationEntry>,
    /// Whether configurations before the first one in `entries` were forgotten. Otherwise the initial configuration
    /// precedes it.
    is_pruned: bool,
    /// Configuration entries that were corrupt before they were read.
    unknown: IndexSet,
}

impl Configurations {
    /// Creates the configurations of a log whose earlier entries were removed. `entry` is the configuration in force at
    /// the last removed entry.
    pub(crate) fn from(entry: ConfigurationEntry) -> Configurations {
        let is_initial = entry.0 == Position::ZERO;
        let entries = if is_initial { Vec::new() } else { vec![entry] };
        Configurations { is_pruned: !is_initial, entries, unknown: IndexSet::default() }
    }

    /// Creates the configurations of a log that does not know the configuration at its last removed entry.
    pub(crate) fn forgotten() -> Configurations {
        Configurations { is_pruned: true, ..Configurations::default() }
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
        self.newest().map_or(Position::ZERO, |(position, _)| *position)
    }

    /// Whether the log knows no configuration, or has an unknown configuration entry after the newest known one.
    #[inline]
    pub(crate) fn is_newest_unknown(&self) -> bool {
        self.is_pruned && self.entries.is_empty()
            || !self.unknown.is_empty() && self.unknown.first_from(self.newest_at().index.next()).is_some()
    }

    /// Returns the configuration in force at `index`, or `None` if it is unknown or forgotten. `initial` is the initial
    /// configuration.
    pub(crate) fn at(&self, index: Index, initial: &Arc<Configuration>) -> Option<ConfigurationEntry> {
        let next_slot = self.entries.partition_point(|(at, _)| at.index <= index);
        let entry = match next_slot.checked_sub(1).and_then(|last| self.entries.get(last)) {
            Some(entry) => entry.clone(),
            None if self.is_pruned => return None,
            None => (Position::ZERO, Arc::clone(initial)),
        };
        let next_unknown_range = self.unknown.first_from(entry.0.index.next());
        next_unknown_range.is_none_or(|(first_unknown, _)| first_unknown > index).then_some(entry)
    }

    /// Returns all known configurations, oldest first, without the initial one.
    pub(crate) fn known(&self) -> impl Iterator<Item = &Configuration> {
        self.entries.iter().map(|(_, configuration)| &**configuration)
    }

    /// Whether `next` may follow the current configurations. `initial` is the initial configuration.
    pub(crate) fn accepts(&self, next: &Reconfiguration, initial: Option<&Configuration>) -> bool {
        if self.is_newest_unknown() {
            return true; // its predecessor may be the unknown entry
        }
        let previous = self.newest().map(|(_, configuration)| &**configuration).or(initial);
        // In a forced recovery, an operator makes one member the only voter after the quorum was lost. The old voters
        // cannot agree to that, so the usual rules for the next configuration do not apply.
        let is_valid_successor =
            |previous: &Configuration| next.is_forced_recovery || previous.may_precede(&next.configuration);
        next.replaces == self.newest_at() && previous.is_none_or(is_valid_successor)
    }

    /// Appends a configuration entry.
    pub(crate) fn push(&mut self, position: Position, configuration: Configuration) {
        assert!(position.index > self.newest_at().index, "configurations must be appended in log order");
        self.entries.push((position, Arc::new(configuration)));
    }

    /// Records a configuration entry that was corrupt before it was read.
    pub(crate) fn mark_unknown(&mut self, index: Index) {
        if !self.entries.iter().any(|(position, _)| position.index == index) {
            self.unknown.insert(index, index);
        }
    }

    /// Whether the entry at `index` is a configuration with unknown content.
    pub(crate) fn is_unknown(&self, index: Index) -> bool {
        self.unknown.contains(index)
    }

    /// Returns the first unknown configuration entry at or after `from`.
    #[inline]
    pub(crate) fn unknown_from(&self, from: Index) -> Option<Index> {
        self.unknown.first_from(from).map(|(first, _)| first)
    }

    /// Records the content of a repaired configuration entry.
    pub(crate) fn resolve(&mut self, at: Position, configuration: Configuration) {
        self.unknown.remove(at.index, at.index);
        let slot = self.entries.partition_point(|(position, _)| position.index < at.index);
        if self.entries.get(slot).is_none_or(|(existing, _)| existing.index != at.index) {
            self.entries.insert(slot, (at, Arc::new(configuration)));
        }
    }

    /// Adopts `entry`, which a snapshot or a snapshot point has as the configuration at `covered`. Unknown entries up
    /// to there no longer need a repair. Those that `entry` does not explain count as forgotten, like everything before
    /// them.
    pub(crate) fn resolve_from_snapshot(&mut self, entry: Option<&ConfigurationEntry>, covered: Index) {
        let known_from = entry.map_or(covered.next(), |(position, _)| position.index);
        while let Some(unknown) = self.unknown_from(Index(1)).filter(|unknown| *unknown <= covered) {
            self.unknown.remove(unknown, unknown);
            if unknown < known_from {
                self.entries.retain(|(position, _)| position.index > unknown);
                self.is_pruned = true;
            }
            if let Some((position, configuration)) = entry.filter(|(position, _)| *position != Position::ZERO)
            {
                self.resolve(*position, Configuration::clone(configuration));
            }
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.unknown.truncate(keep);
        while self.entries.last().is_some_and(|(position, _)| position.index > keep) {
            self.entries.pop();
        }
    }

    /// Forgets old configurations of a log that begins after `snapshot_point` and is committed up to `high_water`.
    pub(crate) fn prune(&mut self, snapshot_point: Index, high_water: Index) {
        let superseded_count =
            self.entries.partition_point(|(position, _)| position.index <= snapshot_point).saturating_sub(1);
        let committed_count = self.entries.partition_point(|(position, _)| position.index <= high_water);
        let prune_count = superseded_count.max(committed_count.saturating_sub(RETAINED_MAX));
        if prune_count > 0 {
            self.entries.drain(..prune_count);
            self.is_pruned = true;
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, u64::from(self.is_pruned));
        put_u64(out, self.entries.len() as u64);
        for (position, configuration) in &self.entries {
            put_u64(out, position.index.0);
            put_u64(out, position.generation.0);
            configuration.encode(out);
        }
        self.unknown.encode(out);
    }

    /// Decodes the configurations of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Configurations, DecodeError> {
        let is_pruned = match input.number()? {
            0 => false,
            1 => true,
            _ => return Err(DecodeError::Contradiction("configurations")),
        };
        let mut entries: Vec<ConfigurationEntry> = Vec::new();
        let entry_bytes_min = 16; // the index and the generation
        for _ in 0..input.count(entry_bytes_min)? {
            let position = Position::new(Index(input.number()?), Generation(input.number()?));
            let previous = entries.last().map_or(Position::ZERO, |(position, _)| *position);
            if position.index <= previous.index
                || position.generation < previous.generation
                || position.index > last
            {
                return Err(DecodeError::Contradiction("configurations"));
            }
            entries.push((position, Arc::new(Configuration::decode(input)?)));
        }
        Ok(Configurations { entries, is_pruned, unknown: IndexSet::decode(input, last)? })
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

    /// Returns two configurations: entry 5 adds learner 2, and entry 8 adds learner 3.
    fn two_configurations() -> Configurations {
        let mut configurations = Configurations::default();
        let voters = [NodeId(1)];
        let learners = [NodeId(2), NodeId(3)];
        let first = initial().with_members(position(5), &voters, &learners[..1]);
        let second = first.with_members(position(8), &voters, &learners);
        for (at, replaces, configuration) in [(5, 0, first), (8, 5, second)] {
            let replaces = if replaces == 0 { Position::ZERO } else { position(replaces) };
            let next = Reconfiguration { replaces, configuration, is_forced_recovery: false };
            assert!(configurations.accepts(&next, Some(&initial())));
            configurations.push(position(at), next.configuration.clone());
            assert!(
                !configurations.accepts(&next, Some(&initial())),
                "a change must name the configuration that it replaces"
            );
        }
        configurations
    }

    fn learner_count_at(configurations: &Configurations, index: u64) -> Option<usize> {
        configurations.at(Index(index), &initial()).map(|(_, configuration)| configuration.learners().len())
    }

    #[test]
    fn configuration_applies_from_its_entry_until_truncated() {
        let mut configurations = two_configurations();
        let learner_counts = [1, 4, 5, 7, 8, 99].map(|index| learner_count_at(&configurations, index));
        assert_eq!(learner_counts, [0, 0, 1, 1, 2, 2].map(Some));
        configurations.truncate(Index(7));
        assert_eq!(
            (configurations.newest_at(), learner_count_at(&configurations, 99)),
            (position(5), Some(1))
        );
        configurations.truncate(Index(4));
        assert_eq!(
            (configurations.newest_at(), learner_count_at(&configurations, 99)),
            (Position::ZERO, Some(0))
        );
    }

    #[test]
    fn unknown_configuration_hides_membership_after_it() {
        let mut configurations = two_configurations();
        configurations.truncate(Index(5));
        configurations.mark_unknown(Index(8));
        assert!(configurations.is_newest_unknown());
        assert_eq!([7, 8, 20].map(|index| learner_count_at(&configurations, index)), [Some(1), None, None]);
        configurations.resolve(position(8), Configuration::clone(&two_configurations().newest().unwrap().1));
        assert!(!configurations.is_newest_unknown());
        assert_eq!(learner_count_at(&configurations, 20), Some(2));
        configurations.mark_unknown(Index(5)); // this entry was already read, so it stays known
        assert_eq!(learner_count_at(&configurations, 6), Some(1));
    }

    #[test]
    fn later_snapshot_does_not_reveal_an_unknown_configuration() {
        let mut configurations = two_configurations();
        configurations.mark_unknown(Index(6));
        configurations.resolve_from_snapshot(two_configurations().newest(), Index(9));
        assert_eq!(configurations.unknown_from(Index(1)), None);
        assert_eq!([7, 8].map(|index| learner_count_at(&configurations, index)), [None, Some(2)]);
    }

    #[test]
    fn configurations_before_log_start_are_pruned() {
        let mut configurations = two_configurations();
        configurations.prune(Index(4), Index(9));
        assert_eq!(learner_count_at(&configurations, 4), Some(0));
        configurations.prune(Index(8), Index(9));
        assert_eq!([7, 8].map(|index| learner_count_at(&configurations, index)), [None, Some(2)]);
        let mut bytes = Vec::new();
        configurations.encode(&mut bytes);
        let decoded = Configurations::decode(&mut NumberReader::new(&bytes), Index(9)).unwrap();
        assert_eq!([7, 8].map(|index| learner_count_at(&decoded, index)), [None, Some(2)]);
        assert!(Configurations::decode(&mut NumberReader::new(&bytes), Index(7)).is_err());
    }
}
