//! A curve: one metric over steps or time, stored at several resolutions. Each level averages four
//! points of the level below it. A level keeps only its newest points, and older data is read from
//! the coarser levels.

use serde::{Deserialize, Serialize};

use crate::chunks::{Chunks, Key, Point};
use crate::error::Error;

/// The number of points of one level that are averaged into one point of the next.
const FACTOR: u64 = 4;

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
    ends: Option<(u64, u64)>,
    /// For each level, the first position that is still retained.
    begins: Vec<u64>,
}

/// Returns the number of positions that one point covers at `level`.
fn stride(level: u8) -> u64 {
    FACTOR.saturating_pow(u32::from(level))
}

fn key(curve: u8, level: u8, at: u64) -> Key {
    let number = at / stride(level) / CHUNK_LEN;
    Key {
        curve,
        level,
        number,
    }
}

/// Returns the keys of the chunks that cover `from..=to` at `level`.
fn chunk_keys(curve: u8, level: u8, from: u64, to: u64) -> impl Iterator<Item = Key> {
    let (first, last) = (key(curve, level, from), key(curve, level, to));
    (first.number..=last.number).map(move |number| Key { number, ..first })
}

impl Curve {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ends: None,
            begins: vec![0],
        }
    }

    /// Returns the position of the last value.
    pub(crate) fn last(&self) -> Option<u64> {
        self.ends.map(|(_, last)| last)
    }

    fn num_levels(&self) -> u8 {
        u8::try_from(self.begins.len()).unwrap_or(u8::MAX)
    }

    /// Returns the coarsest level.
    pub(crate) fn top(&self) -> u8 {
        self.num_levels().saturating_sub(1)
    }

    /// Returns the first position that is still retained at `level`.
    fn begin(&self, level: u8) -> u64 {
        self.begins
            .get(usize::from(level))
            .copied()
            .unwrap_or_default()
    }

    /// Appends a value, unless it is non-finite or not after the last one. `number` is the curve's
    /// index within its job or worker.
    pub(crate) fn add(
        &mut self,
        chunks: &mut Chunks<'_>,
        number: u8,
        at: u64,
        value: f64,
    ) -> Result<(), Error> {
        if !value.is_finite() || self.last().is_some_and(|last| at <= last) {
            return Ok(());
        }
        if self.ends.is_none() {
            self.begins = vec![at / CHUNK_LEN * CHUNK_LEN];
        }
        let (first, last) = self.ends.unwrap_or((at, at));
        for level in 1..self.num_levels() {
            // Positions that share a point at this level also share one at every coarser level.
            if last / stride(level) == at / stride(level) {
                break;
            }
            let begin = last / stride(level) * stride(level);
            let below = self.kept(chunks, number, level - 1, begin, last)?;
            if let Some(merged) = below.into_iter().reduce(merge) {
                chunks.change(key(number, level, merged.at))?.push(merged);
            }
        }
        // Build new levels before the finer levels evict the points that they are computed from.
        while (at - first) / stride(self.top()) >= MAX_TOP_LEVEL_POINTS {
            let (below, level) = (self.top(), self.num_levels());
            for merged in grouped(
                self.kept(chunks, number, below, first, last)?,
                stride(level),
            ) {
                if merged.at / stride(level) != at / stride(level) {
                    chunks.change(key(number, level, merged.at))?.push(merged);
                }
            }
            self.begins
                .push(self.begin(below) / stride(level) * stride(level));
        }
        let point = Point {
            at,
            mean: value as f32,
            count: 1,
        };
        chunks.change(key(number, 0, at))?.push(point);
        if self.ends.is_some() {
            self.evict(chunks, number, last, at);
        }
        self.ends = Some((first, at));
        Ok(())
    }

    /// Evicts the chunks that become too old when the end of the curve advances from `from` to
    /// `to`.
    fn evict(&mut self, chunks: &mut Chunks<'_>, curve: u8, from: u64, to: u64) {
        for (level, begin) in (0u8..).zip(&mut self.begins) {
            let (last, now) = (key(curve, level, from).number, key(curve, level, to).number);
            if last == now {
                return;
            }
            let oldest = (now + 1).saturating_sub(RETAINED_CHUNKS);
            for key in chunk_keys(curve, level, *begin, from).take_while(|key| key.number < oldest)
            {
                chunks.remove(key);
            }
            *begin = (*begin).max(oldest * CHUNK_LEN * stride(level));
        }
    }

    /// Returns the stored points of `level` in `from..=to`.
    fn kept(
        &self,
        chunks: &mut Chunks<'_>,
        curve: u8,
        level: u8,
        from: u64,
        to: u64,
    ) -> Result<Vec<Point>, Error> {
        let Some((first, last)) = self.ends else {
            return Ok(Vec::new());
        };
        let from = from.max(first / stride(level) * stride(level));
        let (from, to) = (from.max(self.begin(level)), to.min(last));
        let mut points = Vec::new();
        for key in chunk_keys(curve, level, from, to) {
            let chunk = chunks.read(key)?.iter();
            points.extend(chunk.filter(|point| (from..=to).contains(&point.at)));
        }
        Ok(points)
    }

    /// Returns the finest level that covers `from..=to` in at most about `max_points` points, and
    /// that level's stride.
    pub(crate) fn level(&self, from: u64, to: u64, max_points: u64) -> (u8, u64) {
        let (first, last) = self.ends.unwrap_or_default();
        let (from, to) = (from.max(first), to.min(last));
        let fits = |level: &u8| {
            let num_points = to.saturating_sub(from) / stride(*level);
            num_points < max_points && (self.begin(*level) <= from)
        };
        let level = (0..self.num_levels()).find(fits);
        let level = level.unwrap_or(self.top());
        (level, stride(level))
    }

    /// Returns the points of `level` in `from..=to`, including a point that starts before `from`
    /// but covers it.
    pub(crate) fn points(
        &self,
        chunks: &mut Chunks<'_>,
        curve: u8,
        level: u8,
        from: u64,
        to: u64,
    ) -> Result<Vec<Point>, Error> {
        let from = from / stride(level) * stride(level);
        let mut points = self.kept(chunks, curve, level, from, to)?;
        let (Some(below), Some(last)) = (level.checked_sub(1), self.last()) else {
            return Ok(points);
        };
        // The last point is stored only once a later point begins, so compute it from the level
        // below.
        let open = last / stride(level) * stride(level);
        if open <= to {
            let parts = self.points(chunks, curve, below, open.max(from), to)?;
            points.extend(parts.into_iter().reduce(merge));
        }
        Ok(points)
    }

    /// Discards all values after position `after`. Returns whether there were any.
    pub(crate) fn truncate(
        &mut self,
        chunks: &mut Chunks<'_>,
        curve: u8,
        after: u64,
    ) -> Result<bool, Error> {
        let Some((first, last)) = self.ends.filter(|(_, last)| *last > after) else {
            return Ok(false);
        };
        for level in 0..self.num_levels() {
            // Points from this position on are recomputed from the level below.
            let end = match level {
                0 => after + 1,
                _ => after / stride(level) * stride(level),
            };
            let stale = chunk_keys(curve, level, end.max(self.begin(level)), last);
            // If the retained range starts after the cut, move it back so that new points are
            // visible.
            if let Some(begin) = self.begins.get_mut(usize::from(level)) {
                *begin = (*begin).min(end);
            }
            for key in stale {
                chunks.change(key)?.retain(|point| point.at < end);
            }
        }
        if first <= after {
            self.ends = Some((first, after));
        } else {
            (self.ends, self.begins) = (None, vec![0]);
        }
        Ok(true)
    }
}

/// Merges the points that fall into the same interval of `stride` positions.
fn grouped(points: Vec<Point>, stride: u64) -> Vec<Point> {
    let mut groups: Vec<Point> = Vec::new();
    for point in points {
        match groups.last_mut() {
            Some(last) if last.at / stride == point.at / stride => *last = merge(*last, point),
            _ => groups.push(point),
        }
    }
    groups
}

fn merge(one: Point, other: Point) -> Point {
    let count = one.count.saturating_add(other.count);
    let share = f64::from(other.count) / f64::from(count);
    let (mean, next) = (f64::from(one.mean), f64::from(other.mean));
    Point {
        at: one.at,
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

        fn add(&mut self, at: u64, value: f64) {
            self.0.add(&mut self.1, 0, at, value).unwrap();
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
        let all = curve.read(0, u64::MAX, 1500);
        assert!((300..=1500).contains(&all.len()), "{}", all.len());
        assert_eq!(all.iter().map(|point| point.count).sum::<u32>(), 100_000);
        let sum: f64 = all
            .iter()
            .map(|point| f64::from(point.mean) * f64::from(point.count))
            .sum();
        assert!((sum / 100_000.0 - 50_000.5).abs() < 0.1, "{sum}");
        assert_eq!(all[0].at, 1);

        let newest = curve.read(99_000, 99_999, 1500);
        assert_eq!(newest.len(), 1000);
        assert!(newest.iter().all(|point| point.count == 1));
        let old = curve.read(10_000, 11_000, 1500);
        assert!((2..1000).contains(&old.len()), "{}", old.len());
        let kept = curve
            .1
            .into_changes()
            .filter(|(_, points)| !points.is_empty());
        assert!(
            kept.count() < 6 * 40,
            "the number of retained chunks is bounded"
        );
    }

    #[test]
    fn truncated_values_leave_no_trace_at_any_level() {
        let (mut once, mut again) = (InMemory::new(), InMemory::new());
        for step in 1..=5000 {
            once.add(step, f64::from(step as u32).sin());
            again.add(step, f64::from(step as u32).sin());
        }
        for step in 5001..=5600 {
            again.add(step, 1e6);
        }
        let num_levels = again.0.num_levels();
        assert!(again.0.truncate(&mut again.1, 0, 5000).unwrap());
        assert!(!again.0.truncate(&mut again.1, 0, 5000).unwrap());
        for step in 5001..=5700 {
            once.add(step, 0.5);
            again.add(step, 0.5);
        }
        for level in 0..num_levels {
            let one = once.0.points(&mut once.1, 0, level, 4000, 5700).unwrap();
            let other = again.0.points(&mut again.1, 0, level, 4000, 5700).unwrap();
            assert_eq!(one.len(), other.len());
            for (one, other) in one.iter().zip(&other) {
                assert_eq!((one.at, one.count), (other.at, other.count));
                assert!((one.mean - other.mean).abs() < 1e-5, "{one:?} {other:?}");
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
            let all = curve.read(0, u64::MAX, 1500);
            let last = all.last().unwrap();
            assert!((last.mean - 2.0).abs() < 0.3 && last.at > after, "{last:?}");
            curve.0.truncate(&mut curve.1, 0, 0).unwrap();
        }
        let kept = curve
            .1
            .into_changes()
            .filter(|(_, points)| !points.is_empty());
        assert_eq!(kept.count(), 0, "truncation removes all chunks");
    }

    #[test]
    fn non_finite_and_out_of_order_values_are_ignored() {
        let mut curve = InMemory::new();
        for (at, value) in [(5, 1.0), (4, 2.0), (5, 2.0), (6, f64::NAN), (900_000, 3.0)] {
            curve.add(at, value);
        }
        let points = curve.read(0, u64::MAX, 1500);
        let values: Vec<(u64, f32)> = points.iter().map(|point| (point.at, point.mean)).collect();
        assert_eq!(values, [(5, 1.0), (900_000, 3.0)]);
    }
}
