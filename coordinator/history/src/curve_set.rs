//! The curves (metric time series) and marks (timeline annotations) of one owner, which is a job or
//! a worker. An owner's data is read and updated together.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use muster_proto::v1::{Curve as CurveMessage, CurvesKnown, CurvesReply, CurvesRequest, Mark};
use serde::{Deserialize, Serialize};

use crate::chunks::Chunks;
use crate::curve::Curve;
use crate::error::Error;

/// Maximum number of curves of each [`Kind`]. A step has at most 1,000 metrics, but a program can
/// log other names in each step.
const MAX_CURVES: usize = 2000;

/// Maximum number of names that are kept of the metrics beyond that limit.
const MAX_UNSTORED_NAMES: usize = 100;

/// The start of the name of a validation metric's curve.
pub(crate) const VALIDATION_PREFIX: &str = "held-out ";

/// The curves that every job has.
pub(crate) const BUILT_IN_CURVES: [&str; 8] = [
    "loss",
    "ranks",
    "samples/s",
    "learning rate",
    "gradient norm",
    "contribute ms",
    "reduce ms",
    "update ms",
];

/// Maximum number of marks per job. The oldest are deleted first.
const MAX_MARKS: u64 = 500;

/// The default number of points per curve in a reply, roughly the width of a wide screen.
const DEFAULT_MAX_POINTS: u64 = 1500;

/// The curves that share a limit, so that one kind never displaces another.
#[derive(Clone, Copy)]
enum Kind {
    BuiltIn,
    Validation,
    Other,
}

impl Kind {
    fn of(name: &str) -> Self {
        if BUILT_IN_CURVES.contains(&name) {
            Self::BuiltIn
        } else if name.starts_with(VALIDATION_PREFIX) {
            Self::Validation
        } else {
            Self::Other
        }
    }
}

/// The number of curves of each [`Kind`].
#[derive(Default)]
struct Counts([usize; 3]);

impl Counts {
    /// Counts a curve, unless its kind has reached `limit`. Returns whether it was counted.
    fn admit(&mut self, name: &str, limit: usize) -> bool {
        let kind = Kind::of(name);
        let count = &mut self.0[kind as usize];
        let has_room = *count < limit || matches!(kind, Kind::BuiltIn);
        *count += usize::from(has_room);
        has_room
    }
}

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
    /// The first metrics beyond [`MAX_CURVES`]. `None` if a release up to 0.6.0 has written this.
    #[serde(default)]
    pub(crate) unstored: Option<BTreeSet<String>>,
}

impl Metadata {
    /// Whether curves may be missing, because a release that kept only 64 has written this.
    pub(crate) fn is_outdated(&self) -> bool {
        self.unstored.is_none() && self.curves.len() == 64
    }
}

/// The state of a job or worker, including changes that have not been written yet.
pub(crate) struct CurveSet<'a> {
    pub(crate) metadata: Metadata,
    pub(crate) chunks: Chunks<'a>,
    /// Changed marks, keyed by number. `None` means that the mark is deleted.
    pub(crate) marks: BTreeMap<u64, Option<Mark>>,
    /// The index of each curve. It is filled by the first [`Self::append`].
    indices: HashMap<String, usize>,
    counts: Counts,
}

impl<'a> CurveSet<'a> {
    pub(crate) fn new(metadata: Metadata, chunks: Chunks<'a>) -> Self {
        Self {
            metadata,
            chunks,
            marks: BTreeMap::new(),
            indices: HashMap::new(),
            counts: Counts::default(),
        }
    }

    /// Appends a value to the named curve, creating the curve if needed.
    pub(crate) fn append(&mut self, name: &str, position: u64, value: f64) -> Result<(), Error> {
        let curves = &mut self.metadata.curves;
        let unstored = self.metadata.unstored.get_or_insert_default();
        for (index, curve) in curves.iter().enumerate().skip(self.indices.len()) {
            self.indices.insert(curve.name.clone(), index);
            self.counts.admit(&curve.name, MAX_CURVES);
        }
        let index = match self.indices.get(name) {
            Some(index) => *index,
            None if self.counts.admit(name, MAX_CURVES) => {
                self.indices.insert(name.to_owned(), curves.len());
                curves.push(Curve::new(name));
                curves.len() - 1
            }
            None => {
                if unstored.len() < MAX_UNSTORED_NAMES {
                    unstored.insert(name.to_owned());
                }
                return Ok(());
            }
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
            unstored: self.metadata.unstored.iter().flatten().cloned().collect(),
            ..CurvesReply::default()
        };
        let search = request.search.to_lowercase();
        let max_curves = match request.max_curves {
            0 => usize::MAX,
            count => count as usize,
        };
        let mut counts = Counts::default();
        for (index, curve) in self.metadata.curves.iter().enumerate() {
            let name = curve.name.to_lowercase();
            if !search.split_whitespace().all(|word| name.contains(word)) {
                continue;
            }
            if !counts.admit(&curve.name, max_curves) {
                reply.omitted.push(curve.name.clone());
                continue;
            }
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

fn curve_index(index: usize) -> u16 {
    u16::try_from(index).unwrap_or(u16::MAX)
}
