//! How often each fault and each trial has occurred in a run. Reports show these counts, and a campaign uses them to
//! notice a kind of fault that never occurs. The world counts its own faults separately.

use std::collections::BTreeMap;

/// The counts, by their names in reports.
#[derive(Debug, Default)]
pub(crate) struct FaultCounts {
    by_name: BTreeMap<&'static str, u64>,
}

impl FaultCounts {
    /// Lists these faults in reports even if they never occur.
    pub(crate) fn declare(&mut self, names: impl IntoIterator<Item = &'static str>) {
        for name in names {
            self.by_name.entry(name).or_default();
        }
    }

    /// Counts one occurrence of a fault.
    pub(crate) fn record(&mut self, name: &'static str) {
        *self.by_name.entry(name).or_default() += 1;
    }

    /// Returns how often a fault has occurred.
    #[cfg(test)]
    pub(crate) fn get(&self, name: &str) -> u64 {
        self.by_name.get(name).copied().unwrap_or(0)
    }

    /// Returns the counts of all faults that were declared or have occurred.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.by_name.iter().map(|(name, count)| (*name, *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_faults_are_listed_and_keep_their_counts() {
        let mut counts = FaultCounts::default();
        counts.record("crash");
        counts.declare(["crash", "pause"]);
        assert_eq!(Vec::from_iter(counts.iter()), [("crash", 1), ("pause", 0)]);
    }
}
