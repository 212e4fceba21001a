//! The checkpoint file format, version 1.
//!
//! Each file is a safetensors file with the metadata key `muster`. Its value is a JSON object with
//! the keys `version`, `job`, `identity`, `history`, `step` and `trace`, in this order. `trace` is
//! the running hash of the samples read; see [`Meta`] for `identity` and `history`. Equal states
//! encode to identical bytes.
//!
//! If classes are named or features were standardized, the object in `params` also has the key
//! `data`. It holds the names of the `classes`, and the `means` and `deviations` of the features.
//!
//! All tensors are f32:
//!
//! - `params` has one tensor per layout entry (a parameter or buffer), with the entry's name.
//! - `optimizer` has one tensor per state vector and non-buffer entry, named `<vector>.<entry>`.
//! - `optimizer.NN` has the same for segment `NN`, one of 32 slices of the state. If the segment
//!   covers only the elements `a..b` of a flattened entry, the tensor is named
//!   `<vector>.<entry>[a..b]`.
//! - `segment.NN` has those tensors plus the segment's parameters, named `<entry>` or
//!   `<entry>[a..b]`.
//! - `head` has the metadata of `params` and no tensors.
//!
//! If the job keeps its best parameters, the object has the key `best`. Those parameters, including
//! buffers, are stored as an additional vector named `best`. The metadata of `params` and `head`
//! also contains the model card, which describes the model's architecture and inputs.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use muster_cluster::ids::{History, JobName};
use serde::{Deserialize, Serialize};

use super::{File, FileKind, NamedTensor, sliced, tensors};
use crate::best::Score;
use crate::flat_params::{Entry, Group, Layout};
use crate::segments::SegmentLayout;
use crate::snapshot::{Snapshot, StoredTableStats};
use crate::spike::SkipState;

pub(super) const VERSION: u32 = 1;
/// The key of the [`Header`] in the safetensors metadata.
pub const METADATA_KEY: &str = "muster";
/// The key of the model card in the safetensors metadata.
pub const CARD_KEY: &str = "model";
/// The name of the vector that holds the best parameters.
pub const BEST_VECTOR: &str = "best";

/// The metadata that ties a checkpoint to its job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The name of the job.
    pub job: JobName,
    /// The fingerprint of the settings that affect results, in hex.
    pub identity: String,
    /// An id that increases at each rollback or resubmission of the job.
    pub history: History,
}

/// The value of the `muster` metadata key. Fields are written in this order.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    version: u32,
    pub(super) job: String,
    pub(super) identity: String,
    pub(super) history: u64,
    /// The number of completed steps.
    pub step: u64,
    pub(super) trace: String,
    #[serde(default, skip_serializing_if = "StoredTableStats::is_empty")]
    data: StoredTableStats,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) best: Option<Score>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) skips: Option<SkipState>,
}

/// Encodes one checkpoint file. Most of the data is borrowed from the snapshot.
///
/// # Panics
/// Panics if the snapshot is missing state that the file requires, as for any
/// [`FileKind::Position`].
#[must_use]
pub fn encode<'a>(snapshot: &'a Snapshot, kind: FileKind, meta: &Meta) -> File<'a> {
    let layout = &snapshot.layout;
    let vectors = snapshot.optimizer.vector_names;
    let mut tensors: Vec<NamedTensor<'a>> = match kind {
        FileKind::Position(_) => panic!("only a program encodes the file of its position"),
        _ if snapshot.is_sliced() => sliced::tensors(snapshot, kind),
        FileKind::Params => {
            let flat_params = snapshot
                .flat_params
                .as_ref()
                .expect("the parameters were copied");
            let entries = layout.entries().iter();
            let tensor = |entry: &Entry| {
                let values = Cow::Borrowed(&flat_params[entry.range()]);
                NamedTensor::new(entry.name.clone(), entry.shape.clone(), values)
            };
            entries.map(tensor).collect()
        }
        FileKind::Optimizer => {
            let tensors = vectors.iter().enumerate().flat_map(|(index, vector)| {
                entries_with_state(layout).map(move |entry| {
                    let segment = |segment| &snapshot.optimizer.segments[&segment][..];
                    entry_tensor(layout, entry, (vector, index), segment)
                })
            });
            tensors.collect()
        }
        FileKind::Segment(segment) => state_tensors(snapshot, segment).collect(),
        FileKind::Head => Vec::new(),
        FileKind::Partitioned(segment) => {
            let range = SegmentLayout::new(layout.len()).range(segment);
            let parameters =
                split_into_tensors(layout, None, range, &snapshot.partitioned[&segment]);
            parameters.chain(state_tensors(snapshot, segment)).collect()
        }
    };
    tensors.extend(best_tensors(snapshot, kind));
    let header = Header {
        best: snapshot.best.as_ref().map(|(score, _)| *score),
        skips: snapshot.skips,
        version: VERSION,
        job: meta.job.to_string(),
        identity: meta.identity.clone(),
        history: meta.history.0,
        step: snapshot.step.0,
        trace: snapshot.sample_hash(),
        data: match kind {
            FileKind::Params | FileKind::Head => snapshot.table_stats.clone(),
            _ => StoredTableStats::default(),
        },
    };
    let header =
        serde_json::to_string(&header).expect("numbers and strings always serialize to JSON");
    let mut metadata = BTreeMap::from([(METADATA_KEY, header)]);
    if let (Some(card), FileKind::Params | FileKind::Head) = (&snapshot.card, kind) {
        metadata.insert(CARD_KEY, card.clone());
    }
    if snapshot.is_sliced() && kind == FileKind::Head {
        let shapes = serde_json::json!(sliced::shapes(layout));
        metadata.insert(sliced::SHAPES_KEY, shapes.to_string());
    }
    tensors::file(&metadata, tensors)
}

/// Returns the tensors of the best parameters, which are stored with the optimizer state.
fn best_tensors(snapshot: &Snapshot, kind: FileKind) -> Vec<NamedTensor<'_>> {
    let (layout, Some((_, segments))) = (&snapshot.layout, &snapshot.best) else {
        return Vec::new();
    };
    match kind {
        FileKind::Params | FileKind::Head | FileKind::Position(_) => Vec::new(),
        FileKind::Optimizer => {
            let segment = |segment| &segments[&segment][..];
            let tensor = |entry| entry_tensor(layout, entry, (BEST_VECTOR, 0), segment);
            layout.entries().iter().map(tensor).collect()
        }
        FileKind::Segment(segment) | FileKind::Partitioned(segment) => split_into_tensors(
            layout,
            Some(BEST_VECTOR),
            SegmentLayout::new(layout.len()).range(segment),
            &segments[&segment],
        )
        .collect(),
    }
}

fn entries_with_state(layout: &Layout) -> impl Iterator<Item = &Entry> {
    let entries = layout.entries().iter();
    entries.filter(|entry| entry.group != Group::Buffer)
}

/// Returns the tensors of one segment of the optimizer state.
fn state_tensors(snapshot: &Snapshot, segment: u32) -> impl Iterator<Item = NamedTensor<'_>> {
    let layout = &snapshot.layout;
    let state = &snapshot.optimizer;
    let range = SegmentLayout::new(layout.len()).range(segment);
    let parts = state
        .vector_names
        .iter()
        .zip(state.segments[&segment].chunks(range.len().max(1)));
    parts.flat_map(move |(vector, values)| {
        split_into_tensors(layout, Some(vector), range.clone(), values)
    })
}

/// Splits `values`, the elements in `range` of a vector, into named tensors.
fn split_into_tensors<'a>(
    layout: &'a Layout,
    vector: Option<&'a str>,
    range: Range<usize>,
    values: &'a [f32],
) -> impl Iterator<Item = NamedTensor<'a>> {
    let start = range.start;
    tensor_slices(layout, vector, range).map(move |slice| {
        let values = Cow::Borrowed(&values[slice.overlap.start - start..slice.overlap.end - start]);
        NamedTensor::new(slice.name(), slice.shape(), values)
    })
}

/// The slice of a parameter or buffer that a file stores as one tensor.
pub(super) struct TensorSlice<'a> {
    entry: &'a Entry,
    /// The name of the optimizer state vector; `None` for parameters.
    vector: Option<&'a str>,
    /// The part's element range in the flat parameter buffer.
    pub(super) overlap: Range<usize>,
}

/// Lists the tensors of a file that stores the elements in `range` of a vector.
pub(super) fn tensor_slices<'a>(
    layout: &'a Layout,
    vector: Option<&'a str>,
    range: Range<usize>,
) -> impl Iterator<Item = TensorSlice<'a>> {
    let entries = layout.entries_in(range);
    let tensor_slices = entries.map(move |(entry, overlap)| TensorSlice {
        entry,
        vector,
        overlap,
    });
    tensor_slices.filter(|slice| {
        matches!(slice.vector, None | Some(BEST_VECTOR)) || slice.entry.group != Group::Buffer
    })
}

fn state_name(vector: &str, entry: &Entry) -> String {
    format!("{vector}.{}", entry.name)
}

impl TensorSlice<'_> {
    fn covers_entry(&self) -> bool {
        self.overlap == self.entry.range()
    }

    pub(super) fn name(&self) -> String {
        let name = match self.vector {
            Some(vector) => state_name(vector, self.entry),
            None => self.entry.name.clone(),
        };
        if self.covers_entry() {
            return name;
        }
        let offset = self.entry.offset;
        let start = self.overlap.start - offset;
        let end = self.overlap.end - offset;
        format!("{name}[{start}..{end}]")
    }

    pub(super) fn shape(&self) -> Vec<usize> {
        if self.covers_entry() {
            self.entry.shape.clone()
        } else {
            vec![self.overlap.len()]
        }
    }
}

/// Returns an entry's values in one optimizer state vector, which is given by its name and its
/// index within a segment. The tensor borrows the values from every segment that the entry spans.
fn entry_tensor<'a>(
    layout: &Layout,
    entry: &Entry,
    (vector, index): (&str, usize),
    segment_values: impl Fn(u32) -> &'a [f32],
) -> NamedTensor<'a> {
    let segment_layout = SegmentLayout::new(layout.len());
    let slices = segment_layout.parts(entry.range()).map(|(segment, part)| {
        let range = segment_layout.range(segment);
        let start = index * range.len() + part.start - range.start;
        Cow::Borrowed(&segment_values(segment)[start..start + part.len()])
    });
    NamedTensor::from_slices(state_name(vector, entry), entry.shape.clone(), slices)
}
