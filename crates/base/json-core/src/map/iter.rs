//! The iterators over an object's members.

use alloc::collections::btree_map;
use alloc::vec;
use core::{iter, slice};

use super::Member;
use crate::{Str, Value};

/// An iterator over a vector or a tree.
#[derive(Clone, Debug)]
pub enum Either<V, T> {
    Vector(V),
    Tree(T),
}

pub type Iter<'a> = Either<slice::Iter<'a, Member>, btree_map::Iter<'a, Str, Value>>;
pub type IterMut<'a> = Either<slice::IterMut<'a, Member>, btree_map::IterMut<'a, Str, Value>>;
pub type IntoIter = Either<vec::IntoIter<Member>, btree_map::IntoIter<Str, Value>>;
pub type Keys<'a> = iter::Map<Iter<'a>, fn((&'a Str, &'a Value)) -> &'a Str>;
pub type Values<'a> = iter::Map<Iter<'a>, fn((&'a Str, &'a Value)) -> &'a Value>;

/// Converts a vector's item to the pair that a tree's iterator gives.
pub trait Split<Pair> {
    fn split(self) -> Pair;
}

impl<'a> Split<(&'a Str, &'a Value)> for &'a Member {
    #[inline]
    fn split(self) -> (&'a Str, &'a Value) {
        (&self.0, &self.1)
    }
}

impl<'a> Split<(&'a Str, &'a mut Value)> for &'a mut Member {
    #[inline]
    fn split(self) -> (&'a Str, &'a mut Value) {
        (&self.0, &mut self.1)
    }
}

impl Split<Member> for Member {
    #[inline]
    fn split(self) -> Member {
        self
    }
}

impl<V: Iterator<Item: Split<T::Item>>, T: Iterator> Iterator for Either<V, T> {
    type Item = T::Item;

    #[inline]
    fn next(&mut self) -> Option<T::Item> {
        match self {
            Self::Vector(members) => members.next().map(Split::split),
            Self::Tree(members) => members.next(),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            Self::Vector(members) => members.size_hint(),
            Self::Tree(members) => members.size_hint(),
        }
    }
}

impl<V, T> DoubleEndedIterator for Either<V, T>
where
    V: DoubleEndedIterator<Item: Split<T::Item>>,
    T: DoubleEndedIterator,
{
    fn next_back(&mut self) -> Option<T::Item> {
        match self {
            Self::Vector(members) => members.next_back().map(Split::split),
            Self::Tree(members) => members.next_back(),
        }
    }
}

impl<V: ExactSizeIterator<Item: Split<T::Item>>, T: ExactSizeIterator> ExactSizeIterator
    for Either<V, T>
{
}
