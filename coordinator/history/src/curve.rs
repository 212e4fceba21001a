//! A curve: one metric stored at several resolutions, called levels. A value's position is its step
//! or time. Each point of a level averages four points of the level below. A level keeps only its
//! newest points, and older data is read from the coarser levels.

use serde::{Deserialize, Serialize};

use crate::chunks::{Chunks, Key, Point};
use crate::error::Error;

/// The number of points of one level that are averaged into one point of the next.
const DOWNSAMPLE_FACTOR: u64 = 4;

/// The number of point positions in a chunk.
const CHUNK_LEN: u64 = 64;

/// The number of chunks that each level retains.
const RETAINED_CHUNKS: u64 = 32;

/// A coarser level is added once the top level spans this many points.
const MAX_TOP_LEVEL_POINTS: u64 = 1024;

/// A curve's name and extent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Curve {
    pub(crate) name: String,
    /// The positions of the first and last value, or `None` if the curve is empty.
    #[serde(rename = "ends")]
    extent: Option<(u64, u64)>,
    /// For each level, the first position that is still retained.
    #[serde(rename = "begins")]
    retained_from: Vec<u64>,
}

/// Returns the number of positions that one point covers at `level`.
fn stride(level: u8) -> u64 {
    DOWNSAMPLE_FACTOR.saturating_pow(u32::from(level))
}

fn key(curve: u16, level: u8, position: u64) -> Key {
    let number = position / stride(level) / CHUNK_LEN;
    Key {
        curve,
        level,
        number,
    }
}

/// Returns the keys of the chunks that cover `from..=to` at `level`.
fn chunk_keys(curve: u16, level: u8, from: u64, to: u64) -> impl Iterator<Item = Key> {
    let first = key(curve, level, from);
    let last = key(curve, level, to);
    (first.number..=last.number).map(move |number| Key { number, ..first })
}

impl Curve {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            extent: None,
            retained_from: vec![0],
        }
    }

    /// Returns the position of the last value.
    pub(crate) fn last(&self) -> Option<u64> {
        self.extent.map(|(_, last)| last)
    }

    fn num_levels(&self) -> u8 {
        u8::try_from(self.retained_from.len()).unwrap_or(u8::MAX)
    }

    /// Returns the coarsest level.
    pub(crate) fn top_level(&self) -> u8 {
        self.num_levels().saturating_sub(1)
    }

    /// Returns the first position that is still retained at `level`.
    fn retained_start(&self, level: u8) -> u64 {
        self.retained_from
            .get(usize::from(level))
            .copied()
            .unwrap_or_default()
    }

    /// Appends a value, unless its position is not after the last one. `curve_index` is the curve's
    /// index within its job or worker.
    pub(crate) fn add(
        &mut self,
        chunks: &mut Chunks<'_>,
        curve_index: u16,
        position: u64,
        value: f64,
    ) -> Result<(), Error> {
        if self.last().is_some_and(|last| position <= last) {
            return Ok(());
        }
        if self.extent.is_none() {
            self.retained_from = vec![position / CHUNK_LEN * CHUNK_LEN];
        }
        let (first, last) = self.extent.unwrap_or((position, position));
        for level in 1..self.num_levels() {
            // Positions that share a point at this level also share one at every coarser level.
            if last / stride(level) == position / stride(level) {
                break;
            }
            let start = last / stride(level) * stride(level);
            let finer = self.stored_points(chunks, curve_index, level - 1, start, last)?;
            if let Some(merged) = finer.into_iter().reduce(merge) {
                chunks
                    .get_mut(key(curve_index, level, merged.position))?
                    .push(merged);
            }
        }
        // Build new levels before the finer levels evict the points that they are computed from.
        while (position - first) / stride(self.top_level()) >= MAX_TOP_LEVEL_POINTS {
            let finer = self.top_level();
            let level = self.num_levels();
            for merged in downsample(
                self.stored_points(chunks, curve_index, finer, first, last)?,
                stride(level),
            ) {
                if merged.position / stride(level) != position / stride(level) {
                    chunks
                        .get_mut(key(curve_index, level, merged.position))?
                        .push(merged);
                }
            }
            self.retained_from
                .push(self.retained_start(finer) / stride(level) * stride(level));
        }
        let mean = Some(value as f32).filter(|mean| mean.is_finite());
        let point = Point {
            position,
            mean: mean.unwrap_or(f32::NAN),
            count: mean.is_some().into(),
        };
        chunks.get_mut(key(curve_index, 0, position))?.push(point);
        if self.extent.is_some() {
            self.evict(chunks, curve_index, last, position);
        }
        self.extent = Some((first, position));
        Ok(())
    }

    /// Evicts the chunks that become too old when the end of the curve advances from `from` to
    /// `to`.
    fn evict(&mut self, chunks: &mut Chunks<'_>, curve: u16, from: u64, to: u64) {
        for (level, start) in (0u8..).zip(&mut self.retained_from) {
            let last = key(curve, level, from).number;
            let newest = key(curve, level, to).number;
            if last == newest {
                return;
            }
            let oldest = (newest + 1).saturating_sub(RETAINED_CHUNKS);
            for key in chunk_keys(curve, level, *start, from).take_while(|key| key.number < oldest)
            {
                chunks.remove(key);
            }
            *start = (*start).max(oldest * CHUNK_LEN * stride(level));
        }
    }

    /// Returns the stored points of `level` in `from..=to`.
    fn stored_points(
        &self,
        chunks: &mut Chunks<'_>,
        curve: u16,
        level: u8,
        from: u64,
        to: u64,
    ) -> Result<Vec<Point>, Error> {
        let Some((first, last)) = self.extent else {
            return Ok(Vec::new());
        };
        let from = from.max(first / stride(level) * stride(level));
        let from = from.max(self.retained_start(level));
        let to = to.min(last);
        let mut points = Vec::new();
        for key in chunk_keys(curve, level, from, to) {
            let chunk = chunks.read(key)?.iter();
            points.extend(chunk.filter(|point| (from..=to).contains(&point.position)));
        }
        Ok(points)
    }

    /// Returns the finest level that covers `from..=to` in at most about `max_points` points, and
    /// that level's stride.
    pub(crate) fn level(&self, from: u64, to: u64, max_points: u64) -> (u8, u64) {
        let (first, last) = self.extent.unwrap_or_default();
        let from = from.max(first);
        let to = to.min(last);
        let fits = |level: &u8| {
            let num_points = to.saturating_sub(from) / stride(*level);
            num_points < max_points && (self.retained_start(*level) <= from)
        };
        let level = (0..self.num_levels()).find(fits);
        let level = level.unwrap_or(self.top_level());
        (level, stride(level))
    }

    /// Returns the points of `level` in `from..=to`, including a point that starts before `from`
    /// but covers it.
    pub(crate) fn points(
        &self,
        chunks: &mut Chunks<'_>,
        curve: u16,
        level: u8,
        from: u64,
        to: u64,
    ) -> Result<Vec<Point>, Error> {
        let from = from / stride(level) * stride(level);
        let mut points = self.stored_points(chunks, curve, level, from, to)?;
        let (Some(finer), Some(last)) = (level.checked_sub(1), self.last()) else {
            return Ok(points);
        };
        // The last point is stored only once a later point begins, so compute it from the level
        // below.
        let open_start = last / stride(level) * stride(level);
        if open_start <= to {
            let parts = self.points(chunks, curve, finer, open_start.max(from), to)?;
            points.extend(parts.into_iter().reduce(merge));
        }
        Ok(points)
    }

    /// Discards all values after position `after`. Returns whether there were any.
    pub(crate) fn truncate(
        &mut self,
        chunks: &mut Chunks<'_>,
        curve: u16,
        after: u64,
    ) -> Result<bool, Error> {
        let Some((first, last)) = self.extent.filter(|(_, last)| *last > after) else {
            return Ok(false);
        };
        for level in 0..self.num_levels() {
            // Points from this position on are recomputed from the level below.
            let end = match level {
                0 => after + 1,
                _ => after / stride(level) * stride(level),
            };
            let stale = chunk_keys(curve, level, end.max(self.retained_start(level)), last);
            // If the retained range starts after the truncation point, move it back so that new
            // points are visible.
            if let Some(start) = self.retained_from.get_mut(usize::from(level)) {
                *start = (*start).min(end);
            }
            for key in stale {
                chunks.get_mut(key)?.retain(|point| point.position < end);
            }
        }
        if first <= after {
            self.extent = Some((first, after));
        } else {
            self.extent = None;
            self.retained_from = vec![0];
        }
        Ok(true)
    }
}

/// Merges the points that fall into the same interval of `stride` positions.
fn downsample(points: Vec<Point>, stride: u64) -> Vec<Point> {
    let mut groups: Vec<Point> = Vec::new();
    for point in points {
        match groups.last_mut() {
            Some(last) if last.position / stride == point.position / stride => {
                *last = merge(*last, point);
            }
            _ => groups.push(point),
        }
    }
    groups
}

/// Averages the finite values, because rare overflows would otherwise erase a long curve.
fn merge(left: Point, right: Point) -> Point {
    if right.count == 0 {
        return left;
    }
    if left.count == 0 {
        let position = left.position;
        return Point { position, ..right };
    }
    let count = left.count.saturating_add(right.count);
    let share = f64::from(right.count) / f64::from(count);
    let mean = f64::from(left.mean);
    let next = f64::from(right.mean);
    Point {
        position: left.position,
        mean: (mean + (next - mean) * share) as f32,
        count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A curve that keeps all of its chunks in memory.
    struct InMemory(Curve, Chunks<'static>);

    impl InMemory {
        fn new() -> Self {
            Self(Curve::new("loss"), Chunks::new(|_| Ok(Vec::new())))
        }

        fn add(&mut self, position: u64, value: f64) {
            self.0.add(&mut self.1, 0, position, value).unwrap();
        }

        fn read(&mut self, from: u64, to: u64, max_points: u64) -> Vec<Point> {
            let (level, _) = self.0.level(from, to, max_points);
            self.0.points(&mut self.1, 0, level, from, to).unwrap()
        }
    }

    #[test]
    fn long_curve_keeps_its_extent_mean_and_newest_points() {
        let mut curve = InMemory::new();
        for step in 1..=100_000 {
            curve.add(step, step as f64);
        }
        let all_points = curve.read(0, u64::MAX, 1500);
        assert!(
            (300..=1500).contains(&all_points.len()),
            "{}",
            all_points.len()
        );
        assert_eq!(
            all_points.iter().map(|point| point.count).sum::<u32>(),
            100_000
        );
        let sum: f64 = all_points
            .iter()
            .map(|point| f64::from(point.mean) * f64::from(point.count))
            .sum();
        assert!((sum / 100_000.0 - 50_000.5).abs() < 0.1, "{sum}");
        assert_eq!(all_points[0].position, 1);

        let newest = curve.read(99_000, 99_999, 1500);
        assert_eq!(newest.len(), 1000);
        assert!(newest.iter().all(|point| point.count == 1));
        let old = curve.read(10_000, 11_000, 1500);
        assert!((2..1000).contains(&old.len()), "{}", old.len());
        let retained = curve
            .1
            .into_changes()
            .filter(|(_, points)| !points.is_empty());
        assert!(
            retained.count() < 6 * 40,
            "the number of retained chunks is bounded"
        );
    }

    #[test]
    fn truncated_values_leave_no_trace_at_any_level() {
        let mut reference = InMemory::new();
        let mut rolled_back = InMemory::new();
        for step in 1..=5000 {
            reference.add(step, f64::from(step as u32).sin());
            rolled_back.add(step, f64::from(step as u32).sin());
        }
        for step in 5001..=5600 {
            rolled_back.add(step, 1e6);
        }
        let num_levels = rolled_back.0.num_levels();
        assert!(rolled_back.0.truncate(&mut rolled_back.1, 0, 5000).unwrap());
        assert!(!rolled_back.0.truncate(&mut rolled_back.1, 0, 5000).unwrap());
        for step in 5001..=5700 {
            reference.add(step, 0.5);
            rolled_back.add(step, 0.5);
        }
        for level in 0..num_levels {
            let left = reference
                .0
                .points(&mut reference.1, 0, level, 4000, 5700)
                .unwrap();
            let right = rolled_back
                .0
                .points(&mut rolled_back.1, 0, level, 4000, 5700)
                .unwrap();
            assert_eq!(left.len(), right.len());
            for (left, right) in left.iter().zip(&right) {
                assert_eq!((left.position, left.count), (right.position, right.count));
                assert!((left.mean - right.mean).abs() < 1e-5, "{left:?} {right:?}");
            }
        }
    }

    #[test]
    fn steps_repeated_after_a_long_rollback_are_visible() {
        let mut curve = InMemory::new();
        for after in [5000, 0] {
            for step in 1..=20_000 {
                curve.add(step, 1.0);
            }
            assert!(curve.0.truncate(&mut curve.1, 0, after).unwrap());
            for step in after + 1..=after + 100 {
                curve.add(step, 2.0);
            }
            let newest = curve.read(after + 1, u64::MAX, 1500);
            assert_eq!(newest.len(), 100, "after step {after}");
            let all_points = curve.read(0, u64::MAX, 1500);
            let last = all_points.last().unwrap();
            assert!(
                (last.mean - 2.0).abs() < 0.3 && last.position > after,
                "{last:?}"
            );
            curve.0.truncate(&mut curve.1, 0, 0).unwrap();
        }
        let retained = curve
            .1
            .into_changes()
            .filter(|(_, points)| !points.is_empty());
        assert_eq!(retained.count(), 0, "truncation removes all chunks");
    }

    #[test]
    fn point_is_not_finite_only_if_none_of_its_values_is() {
        let mut curve = InMemory::new();
        for step in 0..4096 {
            let is_finite = step % 2 == 1 && step < 2048;
            curve.add(step, if is_finite { 3.0 } else { f64::INFINITY });
        }
        let points = curve.read(0, u64::MAX, 1500);
        let (before, after) = points.split_at(points.len() / 2);
        assert!(before.iter().all(|point| point.mean == 3.0));
        assert_eq!(after[0].position, 2048);
        assert!(after.iter().all(|point| point.mean.is_nan()));
    }

    #[test]
    fn out_of_order_values_are_ignored() {
        let mut curve = InMemory::new();
        for (position, value) in [(5, 1.0), (4, 2.0), (5, 2.0), (900_000, 3.0)] {
            curve.add(position, value);
        }
        let points = curve.read(0, u64::MAX, 1500);
        let values: Vec<(u64, f32)> = points
            .iter()
            .map(|point| (point.position, point.mean))
            .collect();
        assert_eq!(values, [(5, 1.0), (900_000, 3.0)]);
    }
}
