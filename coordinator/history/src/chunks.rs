//! Chunks, the units in which curves are stored. They are loaded on demand and written back in one
//! batch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::error::Error;

/// The mean of consecutive values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    /// The position of the first value: a step or a time.
    pub(crate) at: u64,
    pub(crate) mean: f32,
    /// The number of values averaged.
    pub(crate) count: u32,
}

/// Identifies one chunk among the curves of a job or worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) curve: u8,
    pub(crate) level: u8,
    pub(crate) number: u64,
}

/// Loads a chunk from the store.
type Load<'a> = dyn Fn(Key) -> Result<Vec<Point>, Error> + 'a;

/// A write-back cache of the chunks of one job or worker.
pub(crate) struct Chunks<'a> {
    load: Box<Load<'a>>,
    /// The loaded or modified chunks, each with a dirty flag. An empty dirty chunk is deleted.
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

    /// Marks a chunk for deletion without loading it.
    pub(crate) fn remove(&mut self, key: Key) {
        self.known.insert(key, (Vec::new(), true));
    }

    /// Returns the modified chunks.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Key, Vec<Point>)> {
        let known = self.known.into_iter();
        known.filter_map(|(key, (points, is_changed))| is_changed.then_some((key, points)))
    }
}

/// Encodes points as 16 bytes each.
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

/// Decodes the output of [`encode`]. Returns `None` if the bytes are invalid.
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
