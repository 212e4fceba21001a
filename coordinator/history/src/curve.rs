//! One number over steps or over time, at several levels of detail: each level puts four points of the one below it
//! together, and keeps so many of its newest points that the next one has all that it lacks.

use serde::{Deserialize, Serialize};

use crate::chunks::{Chunks, Key, Point};
use crate::error::Error;

/// How many points of a level are one of the next.
const FACTOR: u64 = 4;

/// The places of a piece.
const CHUNK: u64 = 64;

/// The pieces that a level keeps.
const KEPT: u64 = 32;

/// As soon as a level has so many places, there is another one above it.
const MAX_OF_LAST: u64 = 1024;

/// A curve's name, and how far it goes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Curve {
    pub(crate) name: String,
    /// Where its first and its last value are; `None` while it has none.
    ends: Option<(u64, u64)>,
    /// By level: from which place on its points are kept.
    begins: Vec<u64>,
}

/// How many places a point of a level stands for.
fn stride(level: u8) -> u64 {
    FACTOR.saturating_pow(u32::from(level))
}

fn key(curve: u8, level: u8, at: u64) -> Key {
    let number = at / stride(level) / CHUNK;
    Key {
        curve,
        level,
        number,
    }
}

/// The pieces of a level between two places, both included.
fn pieces(curve: u8, level: u8, from: u64, to: u64) -> impl Iterator<Item = Key> {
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

    /// Where its last value is.
    pub(crate) fn last(&self) -> Option<u64> {
        self.ends.map(|(_, last)| last)
    }

    fn num_levels(&self) -> u8 {
        u8::try_from(self.begins.len()).unwrap_or(u8::MAX)
    }

    /// The level with the fewest points.
    pub(crate) fn top(&self) -> u8 {
        self.num_levels().saturating_sub(1)
    }

    /// From which place on the points of a level are kept.
    fn begin(&self, level: u8) -> u64 {
        self.begins
            .get(usize::from(level))
            .copied()
            .unwrap_or_default()
    }

    /// Adds a value behind the last one; `number` is that of the curve among those of its owner.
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
            self.begins = vec![at / CHUNK * CHUNK];
        }
        let (first, last) = self.ends.unwrap_or((at, at));
        for level in 1..self.num_levels() {
            // Whoever shares a point here shares it above, too.
            if last / stride(level) == at / stride(level) {
                break;
            }
            let begin = last / stride(level) * stride(level);
            let below = self.kept(chunks, number, level - 1, begin, last)?;
            if let Some(whole) = below.into_iter().reduce(together) {
                chunks.change(key(number, level, whole.at))?.push(whole);
            }
        }
        // Before the finest levels forget what the new one is made of.
        while (at - first) / stride(self.top()) >= MAX_OF_LAST {
            let (below, level) = (self.top(), self.num_levels());
            for whole in grouped(
                self.kept(chunks, number, below, first, last)?,
                stride(level),
            ) {
                if whole.at / stride(level) != at / stride(level) {
                    chunks.change(key(number, level, whole.at))?.push(whole);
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
            self.forget(chunks, number, last, at);
        }
        self.ends = Some((first, at));
        Ok(())
    }

    /// Removes the pieces that are too old now that the curve goes on from one place to another.
    fn forget(&mut self, chunks: &mut Chunks<'_>, curve: u8, from: u64, to: u64) {
        for (level, begin) in (0u8..).zip(&mut self.begins) {
            let (last, now) = (key(curve, level, from).number, key(curve, level, to).number);
            if last == now {
                return;
            }
            let oldest = (now + 1).saturating_sub(KEPT);
            for key in pieces(curve, level, *begin, from).take_while(|key| key.number < oldest) {
                chunks.remove(key);
            }
            *begin = (*begin).max(oldest * CHUNK * stride(level));
        }
    }

    /// The points of a level between two places, both included.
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
        for key in pieces(curve, level, from, to) {
            let chunk = chunks.read(key)?.iter();
            points.extend(chunk.filter(|point| (from..=to).contains(&point.at)));
        }
        Ok(points)
    }

    /// The finest level that has all between two places in no more than about so many points, and its stride.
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

    /// The points of a level between two places, those that begin before the first of them and reach it included.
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
        // The last point is not in its level before there is another one behind it.
        let open = last / stride(level) * stride(level);
        if open <= to {
            let parts = self.points(chunks, curve, below, open.max(from), to)?;
            points.extend(parts.into_iter().reduce(together));
        }
        Ok(points)
    }

    /// Makes all void that is behind a place.
    pub(crate) fn cut(
        &mut self,
        chunks: &mut Chunks<'_>,
        curve: u8,
        behind: u64,
    ) -> Result<bool, Error> {
        let Some((first, last)) = self.ends.filter(|(_, last)| *last > behind) else {
            return Ok(false);
        };
        for level in 0..self.num_levels() {
            // From here on points are made again of those below them.
            let end = match level {
                0 => behind + 1,
                _ => behind / stride(level) * stride(level),
            };
            let void = pieces(curve, level, end.max(self.begin(level)), last);
            // What comes next is kept from here on, where nothing before it is.
            if let Some(begin) = self.begins.get_mut(usize::from(level)) {
                *begin = (*begin).min(end);
            }
            for key in void {
                chunks.change(key)?.retain(|point| point.at < end);
            }
        }
        if first <= behind {
            self.ends = Some((first, behind));
        } else {
            (self.ends, self.begins) = (None, vec![0]);
        }
        Ok(true)
    }
}

/// Puts those together that share a point of so many places.
fn grouped(points: Vec<Point>, stride: u64) -> Vec<Point> {
    let mut groups: Vec<Point> = Vec::new();
    for point in points {
        match groups.last_mut() {
            Some(last) if last.at / stride == point.at / stride => *last = together(*last, point),
            _ => groups.push(point),
        }
    }
    groups
}

fn together(one: Point, other: Point) -> Point {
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

    /// A curve whose pieces are all in memory.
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
    fn a_long_curve_keeps_its_ends_and_its_mean_and_its_newest_points() {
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
        assert!(kept.count() < 6 * 40, "what is kept is bounded");
    }

    #[test]
    fn what_is_void_leaves_every_level_as_if_it_had_not_been() {
        let (mut once, mut again) = (InMemory::new(), InMemory::new());
        for step in 1..=5000 {
            once.add(step, f64::from(step as u32).sin());
            again.add(step, f64::from(step as u32).sin());
        }
        for step in 5001..=5600 {
            again.add(step, 1e6);
        }
        let num_levels = again.0.num_levels();
        assert!(again.0.cut(&mut again.1, 0, 5000).unwrap());
        assert!(!again.0.cut(&mut again.1, 0, 5000).unwrap());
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
    fn steps_are_seen_that_are_made_again_from_far_back() {
        let mut curve = InMemory::new();
        for behind in [5000, 0] {
            for step in 1..=20_000 {
                curve.add(step, 1.0);
            }
            assert!(curve.0.cut(&mut curve.1, 0, behind).unwrap());
            for step in behind + 1..=behind + 100 {
                curve.add(step, 2.0);
            }
            let newest = curve.read(behind + 1, u64::MAX, 1500);
            assert_eq!(newest.len(), 100, "behind {behind}");
            let all = curve.read(0, u64::MAX, 1500);
            let last = all.last().unwrap();
            assert!(
                (last.mean - 2.0).abs() < 0.3 && last.at > behind,
                "{last:?}"
            );
            curve.0.cut(&mut curve.1, 0, 0).unwrap();
        }
        let kept = curve
            .1
            .into_changes()
            .filter(|(_, points)| !points.is_empty());
        assert_eq!(kept.count(), 0, "nothing is left of what is void");
    }

    #[test]
    fn a_value_that_is_none_or_late_is_left_out() {
        let mut curve = InMemory::new();
        for (at, value) in [(5, 1.0), (4, 2.0), (5, 2.0), (6, f64::NAN), (900_000, 3.0)] {
            curve.add(at, value);
        }
        let points = curve.read(0, u64::MAX, 1500);
        let values: Vec<(u64, f32)> = points.iter().map(|point| (point.at, point.mean)).collect();
        assert_eq!(values, [(5, 1.0), (900_000, 3.0)]);
    }
}
