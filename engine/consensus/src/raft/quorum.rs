//! Majority arithmetic.
//!
//! The functions work on one value per voter of a single voter set. A voter that has not reported has the type's
//! smallest value. Any two majorities of a set intersect. This module knows nothing about nodes, logs or joint
//! configurations; replicas use their [`crate::Configuration`] for those.

use tidelog_types::limits::VOTERS_MAX;

/// Returns the smallest group size such that any two groups of `voters` have a voter in common.
pub(crate) const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether `granted` out of `voters` form a majority.
pub(crate) const fn has_majority(granted: usize, voters: usize) -> bool {
    voters > 0 && granted >= majority(voters)
}

/// Whether `rejected` rejections make a majority of `voters` impossible.
pub(crate) const fn blocks_majority(rejected: usize, voters: usize) -> bool {
    rejected <= voters && !has_majority(voters - rejected, voters)
}

/// Returns the highest value that a majority of `values` (one per voter) has reached, or `None` without voters. Sorts
/// `values`.
pub(crate) fn majority_value<T: Ord + Copy>(values: &mut [T]) -> Option<T> {
    values.sort_unstable_by(|a, b| b.cmp(a));
    // In descending order, the value at position `majority - 1` has exactly a majority at or above it. The middle
    // element of an ascending sort would be one too high when the number of voters is even.
    values.get(majority(values.len()) - 1).copied()
}

/// [`majority_value`] over the `value` of each voter, without allocating.
///
/// # Panics
/// If there are no voters or more than [`VOTERS_MAX`]. Configurations are validated when a replica is created.
#[inline]
pub(crate) fn majority_value_by<V: Copy, T: Ord + Copy + Default>(voters: &[V], value: impl Fn(V) -> T) -> T {
    match *voters {
        [only] => value(only),
        [a, b, c] => {
            let a = value(a);
            let b = value(b);
            let c = value(c);
            a.min(b).max(a.max(b).min(c)) // the median
        }
        _ => majority_value_by_sorting(voters, value),
    }
}

fn majority_value_by_sorting<V: Copy, T: Ord + Copy + Default>(voters: &[V], value: impl Fn(V) -> T) -> T {
    let mut values = [T::default(); VOTERS_MAX];
    let values = values.get_mut(..voters.len()).expect("more voters than a configuration may have");
    values.iter_mut().zip(voters).for_each(|(slot, voter)| *slot = value(*voter));
    majority_value(values).expect("a configuration has at least one voter")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Every subset of `n` voters, as a bit mask.
    fn subsets(n: usize) -> impl Iterator<Item = u32> {
        0..1u32 << n
    }

    #[test]
    fn majorities_intersect_and_are_minimal() {
        for voters in 1..=9 {
            let quorums: Vec<u32> =
                subsets(voters).filter(|s| has_majority(s.count_ones() as usize, voters)).collect();
            for a in &quorums {
                for b in &quorums {
                    assert!(a & b != 0, "{a:b} and {b:b} of {voters}");
                }
            }
            let below_majority = majority(voters) - 1;
            assert!(
                2 * below_majority <= voters,
                "two disjoint groups of {below_majority} fit into {voters}: a smaller quorum would not intersect"
            );
        }
        assert_eq!((1..=9).map(majority).collect::<Vec<_>>(), [1, 2, 2, 3, 3, 4, 4, 5, 5]);
        assert!(
            !has_majority(0, 0) && majority_value::<u64>(&mut []).is_none(),
            "an empty voter set has no majority"
        );
    }

    #[test]
    fn even_voter_counts_need_more_than_half() {
        assert_eq!(majority_value(&mut [7, 7, 1, 1]), Some(1), "two of four are not a majority");
        assert_eq!(majority_value(&mut [7, 7, 7, 1]), Some(7));
        assert_eq!(majority_value(&mut [9, 4]), Some(4));
    }

    #[test]
    fn three_voter_fast_path_matches_sorting() {
        // All 27 ways to give each of three voters the value 0, 1 or 2.
        for mut values in (0..27).map(|n| [n % 3, n / 3 % 3, n / 9]) {
            assert_eq!(Some(majority_value_by(&values, |value| value)), majority_value(&mut values));
        }
    }

    proptest! {
        #[test]
        fn majority_value_is_highest_reached_by_majority(values in proptest::collection::vec(0u64..20, 1..=9)) {
            let majority_reached = majority_value(&mut values.clone()).unwrap();
            let at_or_above = |x: u64| values.iter().filter(|v| **v >= x).count();
            prop_assert!(has_majority(at_or_above(majority_reached), values.len()));
            prop_assert!(!has_majority(at_or_above(majority_reached + 1), values.len()));
            prop_assert_eq!(majority_reached, majority_value_by(&values, |value| value));
        }
    }
}
