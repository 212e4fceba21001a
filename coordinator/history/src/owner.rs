//! A job or a worker, whose curves are changed and read together.

use std::collections::BTreeMap;

use muster_proto::v1::{Curve as Points, CurvesKnown, CurvesReply, CurvesRequest, Mark};
use serde::{Deserialize, Serialize};

use crate::chunks::Chunks;
use crate::curve::Curve;
use crate::error::Error;

/// The most curves of an owner: a program may name its metrics after anything.
const MAX_CURVES: usize = 64;

/// The most marks of a job; the oldest go.
const MAX_MARKS: u64 = 500;

/// Where a request does not say how many points it wants: about what a wide screen has room for.
const POINTS: u64 = 1500;

/// What is kept of a job or a worker beside its curves.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// So many bytes of the job's events are in the curves.
    pub(crate) position: u64,
    pub(crate) history: u64,
    pub(crate) step: u64,
    pub(crate) num_ranks: u32,
    /// Rises when points become void.
    version: u64,
    num_marks: u64,
    /// The last mark, where it is a checkpoint: of several in a row the newest stays.
    last_checkpoint: Option<u64>,
    pub(crate) curves: Vec<Curve>,
}

/// A job or a worker, with its changes.
pub(crate) struct Owner<'a> {
    pub(crate) facts: Facts,
    pub(crate) chunks: Chunks<'a>,
    /// New ones by their number; `None` where one goes.
    pub(crate) marks: BTreeMap<u64, Option<Mark>>,
}

impl Owner<'_> {
    /// Adds a value to one of the curves.
    pub(crate) fn put(&mut self, name: &str, at: u64, value: f64) -> Result<(), Error> {
        let curves = &mut self.facts.curves;
        let place = match curves.iter().position(|curve| curve.name == name) {
            Some(place) => place,
            None if curves.len() < MAX_CURVES && value.is_finite() => {
                curves.push(Curve::new(name));
                curves.len() - 1
            }
            None => return Ok(()),
        };
        curves[place].add(&mut self.chunks, number(place), at, value)
    }

    /// Where the last value of any curve is.
    pub(crate) fn last(&self) -> Option<u64> {
        self.facts.curves.iter().filter_map(Curve::last).max()
    }

    /// Makes all void that is behind a place.
    pub(crate) fn cut(&mut self, behind: u64) -> Result<(), Error> {
        for (place, curve) in self.facts.curves.iter_mut().enumerate() {
            if curve.cut(&mut self.chunks, number(place), behind)? {
                self.facts.version += 1;
            }
        }
        Ok(())
    }

    /// Adds something that happened.
    pub(crate) fn mark(&mut self, mark: Mark) {
        let next = self.facts.num_marks;
        let is_checkpoint = mark.kind == "checkpoint";
        if is_checkpoint && let Some(last) = self.facts.last_checkpoint {
            self.marks.insert(last, None);
        }
        self.facts.last_checkpoint = is_checkpoint.then_some(next);
        self.marks.insert(next, Some(mark));
        if let Some(oldest) = next.checked_sub(MAX_MARKS) {
            self.marks.insert(oldest, None);
        }
        self.facts.num_marks += 1;
    }

    /// What a request wants of the curves; a place in them is so many of the request's places.
    pub(crate) fn read(
        &mut self,
        request: &CurvesRequest,
        unit: u64,
    ) -> Result<CurvesReply, Error> {
        let from = request.from / unit;
        let to = match request.to {
            0 => u64::MAX,
            to => to / unit,
        };
        let max_points = match request.max_points {
            0 => POINTS,
            max_points => u64::from(max_points),
        };
        let curves = self.facts.curves.iter();
        let levels = curves.map(|curve| curve.level(from, to, max_points));
        let (level, stride) = levels.max().unwrap_or((0, 1));
        let known = request.known.as_ref();
        let known = known
            .filter(|known| (known.stride, known.version) == (stride * unit, self.facts.version));
        let mut reply = CurvesReply {
            adds: known.is_some(),
            known: Some(CurvesKnown {
                stride: stride * unit,
                version: self.facts.version,
                last: BTreeMap::new(),
                num_marks: self.facts.num_marks,
            }),
            ..CurvesReply::default()
        };
        for (place, curve) in self.facts.curves.iter().enumerate() {
            let last = curve.last().map(|last| last * unit);
            let had = known.and_then(|known| known.last.get(&curve.name).copied());
            if let (Some(last), Some(known)) = (last, &mut reply.known) {
                known.last.insert(curve.name.clone(), last);
            }
            if known.is_some() && last == had {
                continue;
            }
            let from = had.map_or(from, |had| had / unit);
            let level = level.min(curve.top());
            let points = curve.points(&mut self.chunks, number(place), level, from, to)?;
            reply.curves.push(Points {
                name: curve.name.clone(),
                at: points.iter().map(|point| point.at * unit).collect(),
                mean: points.iter().map(|point| point.mean).collect(),
            });
        }
        Ok(reply)
    }
}

fn number(place: usize) -> u8 {
    u8::try_from(place).unwrap_or(u8::MAX)
}
