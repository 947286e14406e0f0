//! Sorting by a `less` function that need not be a total order, which Go's `sort` accepts.
//!
//! Several of upstream's comparisons are not transitive, and `slice::sort_by` may panic on those.
//! This is a stable merge sort. Go leaves the order of ties unspecified: it keeps it for up to 12
//! items, and mixes it for more.

use alloc::vec::Vec;

/// The longest list that is sorted by insertion. With an inconsistent comparison, the result for
/// such a list is also Go's.
const SHORT: usize = 12;

/// Sorts items. `is_less` tells whether its first argument goes before its second.
pub fn sorted<T>(
    items: impl IntoIterator<Item = T>,
    mut is_less: impl FnMut(&T, &T) -> bool,
) -> Vec<T> {
    merge_sort(items.into_iter().collect(), &mut is_less)
}

fn merge_sort<T>(mut items: Vec<T>, is_less: &mut impl FnMut(&T, &T) -> bool) -> Vec<T> {
    if items.len() <= SHORT {
        insertion_sort(&mut items, is_less);
        return items;
    }

    let mut merged = Vec::with_capacity(items.len());
    let second_half = items.split_off(items.len() / 2);
    let mut second_half = merge_sort(second_half, is_less).into_iter().peekable();

    for item in merge_sort(items, is_less) {
        while let Some(smaller) = second_half.next_if(|other| is_less(other, &item)) {
            merged.push(smaller);
        }
        merged.push(item);
    }
    merged.extend(second_half);
    merged
}

fn insertion_sort<T>(items: &mut [T], is_less: &mut impl FnMut(&T, &T) -> bool) {
    for next in 1..items.len() {
        let predecessor = (0..next).rfind(|index| !is_less(&items[next], &items[*index]));
        let position = predecessor.map_or(0, |index| index + 1);
        items[position..=next].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn sort_is_stable(keys in vec(0_u8..20, 0..200)) {
            let mut items = Vec::from_iter(keys.into_iter().enumerate());
            let actual = sorted(items.clone(), |left, right| left.1 < right.1);
            items.sort_by_key(|item| item.1);
            prop_assert_eq!(actual, items);
        }

        #[test]
        fn inconsistent_comparator_still_yields_a_permutation(
            answers in vec(any::<bool>(), 1..9), length in 0_u8..200,
        ) {
            let mut answers = answers.into_iter().cycle();
            let mut numbers = sorted(0..length, |_, _| answers.next() == Some(true));
            numbers.sort_unstable();
            prop_assert!(numbers.into_iter().eq(0..length));
        }
    }
}
