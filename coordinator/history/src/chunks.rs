//! Chunked storage for curves (metric time series). Chunks are loaded on demand and written back in
//! one batch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::error::Error;

/// The mean of consecutive values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    /// The position of the first value: a step or a time.
    pub(crate) position: u64,
    /// NaN if none of the values is finite.
    pub(crate) mean: f32,
    /// The number of finite values.
    pub(crate) count: u32,
}

/// Identifies one chunk among the curves of a job or worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) curve: u16,
    pub(crate) level: u8,
    pub(crate) number: u64,
}

/// Loads a chunk from the store.
type Load<'a> = dyn Fn(Key) -> Result<Vec<Point>, Error> + 'a;

/// A write-back cache of the chunks of one job or worker.
pub(crate) struct Chunks<'a> {
    load: Box<Load<'a>>,
    /// The loaded or modified chunks, each with a dirty flag. An empty dirty chunk is deleted.
    cache: BTreeMap<Key, (Vec<Point>, bool)>,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(load: impl Fn(Key) -> Result<Vec<Point>, Error> + 'a) -> Self {
        Self {
            load: Box::new(load),
            cache: BTreeMap::new(),
        }
    }

    fn entry(&mut self, key: Key) -> Result<&mut (Vec<Point>, bool), Error> {
        Ok(match self.cache.entry(key) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(((self.load)(key)?, false)),
        })
    }

    pub(crate) fn read(&mut self, key: Key) -> Result<&[Point], Error> {
        Ok(&self.entry(key)?.0)
    }

    pub(crate) fn get_mut(&mut self, key: Key) -> Result<&mut Vec<Point>, Error> {
        let (points, is_dirty) = self.entry(key)?;
        *is_dirty = true;
        Ok(points)
    }

    /// Marks a chunk for deletion without loading it.
    pub(crate) fn remove(&mut self, key: Key) {
        self.cache.insert(key, (Vec::new(), true));
    }

    /// Returns the modified chunks.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Key, Vec<Point>)> {
        let cache = self.cache.into_iter();
        cache.filter_map(|(key, (points, is_dirty))| is_dirty.then_some((key, points)))
    }
}

/// Encodes points as 16 bytes each.
pub(crate) fn encode(points: &[Point]) -> Vec<u8> {
    let bytes = points.iter().flat_map(|point| {
        let position = point.position.to_le_bytes();
        let mean = point.mean.to_le_bytes();
        let count = point.count.to_le_bytes();
        position.into_iter().chain(mean).chain(count)
    });
    bytes.collect()
}

/// Decodes the output of [`encode`]. Returns `None` if the bytes are invalid.
pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<Point>> {
    let (points, []) = bytes.as_chunks::<16>() else {
        return None;
    };
    let point = |bytes: &[u8; 16]| {
        let (position, rest) = bytes.split_first_chunk::<8>()?;
        let (mean, count) = rest.split_first_chunk::<4>()?;
        Some(Point {
            position: u64::from_le_bytes(*position),
            mean: f32::from_le_bytes(*mean),
            count: u32::from_le_bytes(count.try_into().ok()?),
        })
    };
    points.iter().map(point).collect()
}
