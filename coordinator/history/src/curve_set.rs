//! The curves (metric time series) and marks (timeline annotations) of one owner, which is a job or
//! a worker. An owner's data is read and updated together.

use std::collections::BTreeMap;

use muster_proto::v1::{Curve as CurveMessage, CurvesKnown, CurvesReply, CurvesRequest, Mark};
use serde::{Deserialize, Serialize};

use crate::chunks::Chunks;
use crate::curve::Curve;
use crate::error::Error;

/// Maximum number of curves per owner. A program can report arbitrary metric names.
const MAX_CURVES: usize = 64;

/// Maximum number of marks per job. The oldest are deleted first.
const MAX_MARKS: u64 = 500;

/// The default number of points per curve in a reply, roughly the width of a wide screen.
const DEFAULT_MAX_POINTS: u64 = 1500;

/// The metadata stored for a job or worker in addition to its chunks.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// The number of bytes of the job's event log that have been ingested.
    pub(crate) position: u64,
    /// The job's latest history ID, which increases at each rollback or resubmission.
    pub(crate) history: u64,
    pub(crate) step: u64,
    pub(crate) num_ranks: u32,
    /// Incremented whenever points are discarded.
    version: u64,
    num_marks: u64,
    /// The sequence number of the latest checkpoint mark, unless another kind of mark followed it.
    /// Of consecutive checkpoint marks, only the newest is kept.
    last_checkpoint: Option<u64>,
    pub(crate) curves: Vec<Curve>,
}

/// The state of a job or worker, including changes that have not been written yet.
pub(crate) struct CurveSet<'a> {
    pub(crate) metadata: Metadata,
    pub(crate) chunks: Chunks<'a>,
    /// Changed marks, keyed by number. `None` means that the mark is deleted.
    pub(crate) marks: BTreeMap<u64, Option<Mark>>,
}

impl CurveSet<'_> {
    /// Appends a value to the named curve, creating the curve if needed.
    pub(crate) fn append(&mut self, name: &str, position: u64, value: f64) -> Result<(), Error> {
        let curves = &mut self.metadata.curves;
        let index = match curves.iter().position(|curve| curve.name == name) {
            Some(index) => index,
            None if curves.len() < MAX_CURVES && value.is_finite() => {
                curves.push(Curve::new(name));
                curves.len() - 1
            }
            None => return Ok(()),
        };
        curves[index].add(&mut self.chunks, curve_index(index), position, value)
    }

    /// Returns the position of the last value across all curves.
    pub(crate) fn last(&self) -> Option<u64> {
        self.metadata.curves.iter().filter_map(Curve::last).max()
    }

    /// Discards all values after position `after`.
    pub(crate) fn truncate(&mut self, after: u64) -> Result<(), Error> {
        for (index, curve) in self.metadata.curves.iter_mut().enumerate() {
            if curve.truncate(&mut self.chunks, curve_index(index), after)? {
                self.metadata.version += 1;
            }
        }
        Ok(())
    }

    /// Records a mark for an event.
    pub(crate) fn mark(&mut self, mark: Mark) {
        let next = self.metadata.num_marks;
        let is_checkpoint = mark.kind == "checkpoint";
        if is_checkpoint && let Some(last) = self.metadata.last_checkpoint {
            self.marks.insert(last, None);
        }
        self.metadata.last_checkpoint = is_checkpoint.then_some(next);
        self.marks.insert(next, Some(mark));
        if let Some(oldest) = next.checked_sub(MAX_MARKS) {
            self.marks.insert(oldest, None);
        }
        self.metadata.num_marks += 1;
    }

    /// Returns the requested points. Positions in the request and the reply are the stored
    /// positions multiplied by `unit`.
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
            0 => DEFAULT_MAX_POINTS,
            max_points => u64::from(max_points),
        };
        let curves = self.metadata.curves.iter();
        let levels = curves.map(|curve| curve.level(from, to, max_points));
        let (level, stride) = levels.max().unwrap_or((0, 1));
        let known = request.known.as_ref();
        let known = known.filter(|known| {
            (known.stride, known.version) == (stride * unit, self.metadata.version)
        });
        let mut reply = CurvesReply {
            adds: known.is_some(),
            known: Some(CurvesKnown {
                stride: stride * unit,
                version: self.metadata.version,
                last: BTreeMap::new(),
                num_marks: self.metadata.num_marks,
            }),
            ..CurvesReply::default()
        };
        for (index, curve) in self.metadata.curves.iter().enumerate() {
            let last = curve.last().map(|last| last * unit);
            let client_last = known.and_then(|known| known.last.get(&curve.name).copied());
            if let (Some(last), Some(known)) = (last, &mut reply.known) {
                known.last.insert(curve.name.clone(), last);
            }
            if known.is_some() && last == client_last {
                continue;
            }
            let from = client_last.map_or(from, |client_last| client_last / unit);
            let level = level.min(curve.top_level());
            let points = curve.points(&mut self.chunks, curve_index(index), level, from, to)?;
            reply.curves.push(CurveMessage {
                name: curve.name.clone(),
                at: points.iter().map(|point| point.position * unit).collect(),
                mean: points.iter().map(|point| point.mean).collect(),
            });
        }
        Ok(reply)
    }
}

fn curve_index(index: usize) -> u8 {
    u8::try_from(index).unwrap_or(u8::MAX)
}
