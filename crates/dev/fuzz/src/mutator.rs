//! Derives inputs from valid ones: bit flips, extreme numbers, splices, truncation, repetition and
//! nesting.

use std::ops::Range;

use knarr_random_core::Random;

const MAX_INPUT: usize = 32 << 10;
/// Boundary values for length fields: fixed-width, varint, DER and CBOR.
const EXTREMES: [&[u8]; 14] = [
    b"\0",
    b"\x01",
    b"\x7f",
    b"\x80",
    b"\xff",
    b"\0\0",
    b"\xff\xff",
    b"\0\0\0\0",
    b"\x7f\xff\xff\xff",
    b"\xff\xff\xff\xff",
    b"\x84\xff\xff\xff\xff",
    b"\x9b\x00\x00\x00\x01\x00\x00\x00\x00",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
];

/// The tag of an element, and its content.
pub type Element = (Vec<u8>, Vec<u8>);

/// A format of nested elements with length prefixes. With it, most mutations keep the enclosing
/// lengths valid, and so reach the code that reads the inner elements.
#[derive(Clone, Copy)]
pub struct Framing {
    /// Removes the first element; `None` if there is none.
    pub take: fn(&mut &[u8]) -> Option<Element>,
    /// Encodes a tag and a content.
    pub encode: fn(&[u8], &[u8]) -> Vec<u8>,
}

impl Framing {
    /// Splits bytes into elements; `None` if any are left over.
    fn split(self, mut bytes: &[u8]) -> Option<Vec<Element>> {
        let elements = Vec::from_iter(std::iter::from_fn(|| (self.take)(&mut bytes)));
        (bytes.is_empty() && !elements.is_empty()).then_some(elements)
    }
}

pub(crate) struct Mutator<'a> {
    random: Random,
    corpus: &'a [Vec<u8>],
    framing: Option<Framing>,
}

impl<'a> Mutator<'a> {
    pub(crate) fn new(seed: u64, corpus: &'a [Vec<u8>], framing: Option<Framing>) -> Self {
        Self { random: Random(seed), corpus, framing }
    }

    pub(crate) fn next_input(&mut self) -> Vec<u8> {
        let mut input = self.pick(self.corpus).clone();
        for _ in 0..*self.pick(&[1, 1, 1, 2, 2, 3, 6]) {
            self.mutate(&mut input);
        }
        input
    }

    fn pick<'s, T>(&mut self, choices: &'s [T]) -> &'s T {
        &choices[self.random.index(choices.len())]
    }

    fn range(&mut self, length: usize) -> Range<usize> {
        let start = self.random.index(length + 1);
        let longest = *self.pick(&[1, 2, 4, 16, 64]);
        start..length.min(start + 1 + self.random.index(longest))
    }

    /// A repeat count, mostly small because long inputs are slow.
    fn repetitions(&mut self) -> usize {
        if self.random.index(40) == 0 {
            MAX_INPUT
        } else {
            *self.pick(&[2, 2, 2, 2, 3, 5, 20, 130, 300])
        }
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let framing = self.framing.filter(|_| self.random.index(16) != 0);
        match framing.and_then(|framing| Some((framing, framing.split(bytes)?))) {
            Some((framing, mut elements)) => {
                self.mutate_elements(framing, &mut elements);
                let encoded = elements.iter().map(|(tag, content)| (framing.encode)(tag, content));
                *bytes = Vec::from_iter(encoded).concat();
            }
            None => self.mutate_bytes(bytes),
        }
        bytes.truncate(MAX_INPUT);
    }

    fn mutate_bytes(&mut self, bytes: &mut Vec<u8>) {
        let range = self.range(bytes.len());
        let start = range.start;
        let length = bytes.len();
        let overwritten = |new: &[u8]| (start..length.min(start + new.len()), new.to_vec());

        let donor = self.pick(self.corpus);
        let donated = &donor[self.range(donor.len())];
        let byte = bytes.get(start).copied().unwrap_or_default();

        let (range, new) = match self.random.index(12) {
            0..=2 => overwritten(&[byte ^ 1 << self.random.index(8)]),
            3 => overwritten(&[byte.wrapping_add(*self.pick(&[1, 0xff]))]),
            4 => overwritten(self.pick::<&[u8]>(&EXTREMES)),
            5 => (range, self.pick(&EXTREMES).to_vec()),
            6 => overwritten(donated),
            7 => (start..start, donated.to_vec()),
            8 => (range, Vec::new()),
            9 => (start..length, Vec::new()),
            _ => {
                let count = self.repetitions().min(MAX_INPUT / range.len().max(1));
                (range.clone(), bytes[range].repeat(count))
            }
        };
        bytes.splice(range, new);
    }

    /// Picks an element in proportion to its size, and mostly descends into it.
    fn mutate_elements(&mut self, framing: Framing, elements: &mut Vec<Element>) {
        let first = self.random.index(elements.len());
        let second = self.random.index(elements.len());

        let sizes = elements.iter().map(|(_, content)| content.len() + 1);
        let offset = self.random.index(sizes.clone().sum());
        let mut end = 0;
        let before_offset = sizes.take_while(|size| {
            end += size;
            end <= offset
        });
        let index = before_offset.count();

        let (tag, content) = &mut elements[index];
        match self.random.index(40) {
            0 => drop(elements.remove(index)),
            1 => elements.swap(first, second),
            2 => tag[0] ^= 1 << self.random.index(8),
            3 => elements.insert(first, self.donated_element(framing)),
            4 => {
                let count = self.repetitions().min(MAX_INPUT / (content.len() + 2));
                let copies = vec![elements[index].clone(); count];
                elements.splice(index..=index, copies);
            }
            5 => {
                for _ in 1..self.repetitions() {
                    if content.len() < MAX_INPUT / 2 {
                        *content = (framing.encode)(tag, content);
                    }
                }
            }
            _ => self.mutate(content),
        }
    }

    /// An element of the corpus, at any depth.
    fn donated_element(&mut self, framing: Framing) -> Element {
        let mut element = (vec![0], self.pick(self.corpus).clone());
        for _ in 0..=self.random.index(8) {
            let Some(children) = framing.split(&element.1) else { break };
            element = self.pick(&children).clone();
        }
        element
    }
}
