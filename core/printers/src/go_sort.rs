//! Pattern-defeating quicksort with the parameters of Go's `sort.Sort`.
//!
//! That sort is not stable, and kubectl's output shows it: Events of the same second, or Pods
//! sorted by node, come in its order of ties. Unlike `slice::sort_by`, it also accepts comparisons
//! that are not total orders, such as those of `--sort-by` and of YAML keys.

use core::ops::Range;

/// The longest range that is sorted by insertion.
const SHORT: usize = 12;
/// The shortest range that gets nine pivot samples, and repairs if it is nearly sorted.
const LONG: usize = 50;
const MAX_REPAIRS: usize = 5;
/// How many comparisons choose among nine samples.
const NINTHER_COMPARISONS: usize = 12;

/// Sorts in place. `is_less` tells whether its first argument goes before its second.
pub fn sort<T>(items: &mut [T], is_less: impl FnMut(&T, &T) -> bool) {
    let length = items.len();
    Sorter { items, is_less }.sort(0..length, bit_length(length));
}

fn bit_length(number: usize) -> u32 {
    usize::BITS - number.leading_zeros()
}

struct Sorter<'a, T, F> {
    items: &'a mut [T],
    is_less: F,
}

impl<T, F: FnMut(&T, &T) -> bool> Sorter<'_, T, F> {
    fn less(&mut self, first: usize, second: usize) -> bool {
        (self.is_less)(&self.items[first], &self.items[second])
    }

    /// After `tolerance` unbalanced partitions, heapsort takes over.
    fn sort(&mut self, mut range: Range<usize>, mut tolerance: u32) {
        let (mut was_balanced, mut was_partitioned) = (true, true);
        while range.len() > SHORT {
            if tolerance == 0 {
                self.heapsort(&range);
                return;
            }
            if !was_balanced {
                self.shuffle_middle(&range);
                tolerance -= 1;
            }
            let (pivot, looks_sorted) = self.choose_pivot(&range);
            if was_balanced && was_partitioned && looks_sorted && self.repair(&range) {
                return;
            }
            let first = range.start;
            let is_minimum = first > 0 && !self.less(first - 1, pivot);
            self.items.swap(first, pivot);
            if is_minimum {
                range.start = self.partition(&range, |this, at| !this.less(first, at)).0;
                continue;
            }
            let (boundary, swaps) = self.partition(&range, |this, at| this.less(at, first));
            self.items.swap(first, boundary - 1);
            let (left, right) = (first..boundary - 1, boundary..range.end);
            let (smaller, larger) =
                if left.len() < right.len() { (left, right) } else { (right, left) };
            was_balanced = smaller.len() >= range.len() / 8;
            was_partitioned = swaps == 0;
            self.sort(smaller, tolerance);
            range = larger;
        }
        for at in range.clone() {
            self.shift_left(at, range.start);
        }
    }

    fn shift_left(&mut self, mut at: usize, floor: usize) {
        while at > floor && self.less(at, at - 1) {
            self.items.swap(at, at - 1);
            at -= 1;
        }
    }

    /// Partitions what follows the pivot at the start of the range. Returns where the right part
    /// starts, and the number of swaps.
    fn partition(
        &mut self,
        range: &Range<usize>,
        mut goes_left: impl FnMut(&mut Self, usize) -> bool,
    ) -> (usize, usize) {
        let (mut low, mut high, mut swaps) = (range.start + 1, range.end - 1, 0);
        loop {
            while low <= high && goes_left(self, low) {
                low += 1;
            }
            while low <= high && !goes_left(self, high) {
                high -= 1;
            }
            if low > high {
                return (high + 1, swaps);
            }
            self.items.swap(low, high);
            (low, high, swaps) = (low + 1, high - 1, swaps + 1);
        }
    }

    /// The pivot, and whether the samples were in order. A descending range is reversed first.
    fn choose_pivot(&mut self, range: &Range<usize>) -> (usize, bool) {
        let mut inversions = 0;
        let mut samples = [1, 2, 3].map(|quarter: usize| range.start + range.len() / 4 * quarter);
        if range.len() >= LONG {
            samples = samples.map(|at| self.median([at - 1, at, at + 1], &mut inversions));
        }
        let pivot = self.median(samples, &mut inversions);
        if inversions == NINTHER_COMPARISONS {
            self.items[range.clone()].reverse();
            return (range.end - 1 - (pivot - range.start), true);
        }
        (pivot, inversions == 0)
    }

    fn median(&mut self, mut samples: [usize; 3], inversions: &mut usize) -> usize {
        for at in [0, 1, 0] {
            if self.less(samples[at + 1], samples[at]) {
                samples.swap(at, at + 1);
                *inversions += 1;
            }
        }
        samples[1]
    }

    /// Moves a few misplaced items, and returns whether the range is known to be sorted.
    fn repair(&mut self, range: &Range<usize>) -> bool {
        let mut at = range.start + 1;
        for _ in 0..MAX_REPAIRS {
            while at < range.end && !self.less(at, at - 1) {
                at += 1;
            }
            if at == range.end || range.len() < LONG {
                return at == range.end;
            }
            self.items.swap(at, at - 1);
            if at - range.start >= 2 {
                self.shift_left(at - 1, 0);
            }
            let mut next = at + 1;
            while next < range.end && self.less(next, next - 1) {
                self.items.swap(next, next - 1);
                next += 1;
            }
        }
        false
    }

    /// Swaps three items with others that xorshift picks, seeded by the length.
    fn shuffle_middle(&mut self, range: &Range<usize>) {
        let (length, mut state) = (range.len(), range.len() as u64);
        let mask = (1_u64 << bit_length(length)) - 1;
        let middle = range.start + length / 4 * 2;
        for at in middle - 1..=middle + 1 {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            self.items.swap(at, range.start + (state & mask) as usize % length);
        }
    }

    fn heapsort(&mut self, range: &Range<usize>) {
        let (base, length) = (range.start, range.len());
        for root in (0..length.div_ceil(2)).rev() {
            self.sift_down(base, root, length);
        }
        for last in (0..length).rev() {
            self.items.swap(base, base + last);
            self.sift_down(base, 0, last);
        }
    }

    fn sift_down(&mut self, base: usize, mut root: usize, length: usize) {
        while 2 * root + 1 < length {
            let mut child = 2 * root + 1;
            if child + 1 < length && self.less(base + child, base + child + 1) {
                child += 1;
            }
            if !self.less(base + root, base + child) {
                return;
            }
            self.items.swap(base + root, base + child);
            root = child;
        }
    }
}
