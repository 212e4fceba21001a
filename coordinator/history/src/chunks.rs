//! Pieces of curves, read when they are needed, and written together.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::error::Error;

/// The mean of neighbouring values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    /// Where the first of them is: a step, or a time.
    pub(crate) at: u64,
    pub(crate) mean: f32,
    /// How many there are.
    pub(crate) count: u32,
}

/// Which piece of which curve of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) curve: u8,
    pub(crate) level: u8,
    pub(crate) number: u64,
}

/// Reads a piece from the store.
type Load<'a> = dyn Fn(Key) -> Result<Vec<Point>, Error> + 'a;

/// The pieces of one owner.
pub(crate) struct Chunks<'a> {
    load: Box<Load<'a>>,
    /// Those that were read or changed; an empty one is to be removed.
    known: BTreeMap<Key, (Vec<Point>, bool)>,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(load: impl Fn(Key) -> Result<Vec<Point>, Error> + 'a) -> Self {
        Self {
            load: Box::new(load),
            known: BTreeMap::new(),
        }
    }

    fn entry(&mut self, key: Key) -> Result<&mut (Vec<Point>, bool), Error> {
        Ok(match self.known.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(((self.load)(key)?, false)),
        })
    }

    pub(crate) fn read(&mut self, key: Key) -> Result<&[Point], Error> {
        Ok(&self.entry(key)?.0)
    }

    pub(crate) fn change(&mut self, key: Key) -> Result<&mut Vec<Point>, Error> {
        let (points, is_changed) = self.entry(key)?;
        *is_changed = true;
        Ok(points)
    }

    /// Has a piece removed, without a look at it.
    pub(crate) fn remove(&mut self, key: Key) {
        self.known.insert(key, (Vec::new(), true));
    }

    /// All that has changed.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Key, Vec<Point>)> {
        let known = self.known.into_iter();
        known.filter_map(|(key, (points, is_changed))| is_changed.then_some((key, points)))
    }
}

/// Points as bytes, each 16.
pub(crate) fn encode(points: &[Point]) -> Vec<u8> {
    let bytes = points.iter().flat_map(|point| {
        let (at, mean, count) = (
            point.at.to_le_bytes(),
            point.mean.to_le_bytes(),
            point.count.to_le_bytes(),
        );
        at.into_iter().chain(mean).chain(count)
    });
    bytes.collect()
}

/// The points of [`encode`]; `None` where the bytes are none.
pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<Point>> {
    let (points, []) = bytes.as_chunks::<16>() else {
        return None;
    };
    let point = |bytes: &[u8; 16]| {
        let (at, rest) = bytes.split_first_chunk::<8>()?;
        let (mean, count) = rest.split_first_chunk::<4>()?;
        Some(Point {
            at: u64::from_le_bytes(*at),
            mean: f32::from_le_bytes(*mean),
            count: u32::from_le_bytes(count.try_into().ok()?),
        })
    };
    points.iter().map(point).collect()
}
