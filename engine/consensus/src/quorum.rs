//! Majority arithmetic.
//!
//! The functions work on one value per voter of one set. A voter that has not reported has the type's smallest value.
//! Any two majorities of a set intersect. This module knows nothing of nodes, logs or joint configurations; replicas
//! use their [`crate::Configuration`].

use tidelog_types::limits::VOTERS_MAX;

/// The least number of `voters` such that any two groups of it have a voter in common.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether `granted` of `voters` are a majority.
pub const fn won(granted: usize, voters: usize) -> bool {
    voters > 0 && granted >= majority(voters)
}

/// Whether `refused` refusals leave no majority of `voters`.
pub const fn blocked(refused: usize, voters: usize) -> bool {
    refused <= voters && !won(voters - refused, voters)
}

/// Returns the highest value that a majority of `values` (one per voter) has reached, or `None` without voters. Sorts
/// `values`.
pub fn agreed<T: Ord + Copy>(values: &mut [T]) -> Option<T> {
    values.sort_unstable_by(|a, b| b.cmp(a));
    // Sorted downwards, the value at position `majority - 1` has exactly that many at or above it. The
    // middle element of an upward sort is one too high when the number of voters is even.
    values.get(majority(values.len()) - 1).copied()
}

/// [`agreed`] over the `value` of each voter, without allocating.
///
/// # Panics
/// If there are no voters or more than [`VOTERS_MAX`]: configurations are checked when a replica is made.
#[inline(always)]
pub(crate) fn agreed_of<V: Copy, T: Ord + Copy + Default>(voters: &[V], value: impl Fn(V) -> T) -> T {
    match *voters {
        [only] => value(only),
        [a, b, c] => {
            let (a, b, c) = (value(a), value(b), value(c));
            a.min(b).max(a.max(b).min(c))
        }
        _ => agreed_by_sorting(voters, value),
    }
}

#[inline(never)]
fn agreed_by_sorting<V: Copy, T: Ord + Copy + Default>(voters: &[V], value: impl Fn(V) -> T) -> T {
    let mut held = [T::default(); VOTERS_MAX];
    let held = held.get_mut(..voters.len()).expect("more voters than a configuration may have");
    held.iter_mut().zip(voters).for_each(|(place, voter)| *place = value(*voter));
    agreed(held).expect("a configuration has at least one voter")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Every subset of `n` voters, as a mask.
    fn subsets(n: usize) -> impl Iterator<Item = u32> {
        0..1u32 << n
    }

    #[test]
    fn majorities_intersect_and_are_the_smallest_that_do() {
        for n in 1..=9 {
            let quorums: Vec<u32> = subsets(n).filter(|s| won(s.count_ones() as usize, n)).collect();
            for a in &quorums {
                for b in &quorums {
                    assert!(a & b != 0, "{a:b} and {b:b} of {n}");
                }
            }
            let fewer = majority(n) - 1;
            assert!(2 * fewer <= n, "two disjoint groups of {fewer} fit into {n}: one less is too few");
        }
        assert_eq!((1..=9).map(majority).collect::<Vec<_>>(), [1, 2, 2, 3, 3, 4, 4, 5, 5]);
        assert!(!won(0, 0) && agreed::<u64>(&mut []).is_none(), "nobody is no majority of nobody");
    }

    #[test]
    fn even_numbers_need_more_than_half() {
        assert_eq!(agreed(&mut [7, 7, 1, 1]), Some(1), "two of four are not a majority");
        assert_eq!(agreed(&mut [7, 7, 7, 1]), Some(7));
        assert_eq!(agreed(&mut [9, 4]), Some(4));
    }

    #[test]
    fn three_voters_agree_on_their_median_in_every_order() {
        for mut values in (0..27).map(|n| [n % 3, n / 3 % 3, n / 9]) {
            assert_eq!(Some(agreed_of(&values, |value| value)), agreed(&mut values));
        }
    }

    proptest! {
        #[test]
        fn agreed_is_the_highest_that_a_majority_reaches(values in proptest::collection::vec(0u64..20, 1..=9)) {
            let found = agreed(&mut values.clone()).unwrap();
            let at_or_above = |x: u64| values.iter().filter(|v| **v >= x).count();
            prop_assert!(won(at_or_above(found), values.len()));
            prop_assert!(!won(at_or_above(found + 1), values.len()));
            prop_assert_eq!(found, agreed_of(&values, |value| value));
        }
    }
}
