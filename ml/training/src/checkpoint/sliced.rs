//! Sliced checkpoints, in which each rank writes a part of a program's state.
//!
//! `head` has the last tensor, and the shapes of all others under the metadata key `shapes`. The
//! files `segment.NN` have those others as flat slices, each named `<tensor>[a..b]`. A reader needs
//! no knowledge of how the slices were assigned to the files.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::{FileKind, NamedTensor};
use crate::flat_params::Layout;
use crate::snapshot::Snapshot;

pub(super) const SHAPES_KEY: &str = "shapes";

/// The shapes of tensors, by name.
pub type Shapes = BTreeMap<String, Vec<usize>>;

/// A range of the state that a snapshot holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateSlice {
    /// The file that stores the range, or `None` if the range is only hashed.
    pub file: Option<FileKind>,
    /// The indices in the state.
    pub range: Range<usize>,
}

/// Returns the shapes of the sliced tensors.
pub(super) fn shapes(layout: &Layout) -> Shapes {
    let entries = layout.entries().iter().rev().skip(1);
    entries
        .map(|entry| (entry.name.clone(), entry.shape.clone()))
        .collect()
}

/// Returns the shapes in a file's metadata, or `None` unless it is the head of a sliced checkpoint.
#[must_use]
pub fn stored_shapes(metadata: &HashMap<String, String>) -> Option<Shapes> {
    serde_json::from_str(metadata.get(SHAPES_KEY)?).ok()
}

/// Returns the tensors of one file.
pub(super) fn tensors(snapshot: &Snapshot, kind: FileKind) -> Vec<NamedTensor<'_>> {
    let mut remaining: &[f32] = snapshot.flat_params.as_deref().unwrap_or_default();
    let mut tensors = Vec::new();
    for StateSlice { file, range } in &snapshot.slices {
        let (values, after) = remaining.split_at(range.len());
        remaining = after;
        if *file != Some(kind) {
            continue;
        }
        for (entry, overlap) in snapshot.layout.entries_in(range.clone()) {
            let start = overlap.start - entry.offset;
            let end = overlap.end - entry.offset;
            let (name, shape) = match kind {
                FileKind::Head => (entry.name.clone(), entry.shape.clone()),
                _ => (format!("{}[{start}..{end}]", entry.name), vec![end - start]),
            };
            let values = &values[overlap.start - range.start..overlap.end - range.start];
            tensors.push(NamedTensor::new(name, shape, Cow::Borrowed(values)));
        }
    }
    tensors
}

/// The slices that a reader has found, by the name of their tensor.
#[derive(Debug)]
pub struct FoundSlices<T>(BTreeMap<String, Vec<(Range<usize>, T)>>);

impl<T> FoundSlices<T> {
    /// Groups values by the names of their slices. Other names are ignored.
    pub fn new(named: impl IntoIterator<Item = (String, T)>) -> Self {
        let mut found = Self(BTreeMap::new());
        for (name, value) in named {
            if let Some((tensor, range)) = parse_name(&name) {
                found
                    .0
                    .entry(tensor.to_owned())
                    .or_default()
                    .push((range, value));
            }
        }
        found
    }

    /// Removes a tensor's slices, and returns them in order.
    ///
    /// # Errors
    /// Returns an error unless they have each of the tensor's values exactly once.
    pub fn take(&mut self, name: &str, shape: &[usize]) -> Result<Vec<(Range<usize>, T)>, String> {
        let mut slices = self.0.remove(name).unwrap_or_default();
        slices.sort_by_key(|(range, _)| range.start);
        let end = slices.iter().try_fold(0, |end, (range, _)| {
            (range.start == end).then_some(range.end)
        });
        let len = shape
            .iter()
            .try_fold(1usize, |len, size| len.checked_mul(*size));
        if end.is_some() && end == len {
            Ok(slices)
        } else {
            Err(format!(
                "slices of the tensor {name:?} are missing or overlap"
            ))
        }
    }
}

fn parse_name(name: &str) -> Option<(&str, Range<usize>)> {
    let (tensor, range) = name.strip_suffix(']')?.rsplit_once('[')?;
    let (start, end) = range.split_once("..")?;
    let range: Range<usize> = start.parse().ok()?..end.parse().ok()?;
    (!range.is_empty()).then_some((tensor, range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_must_cover_their_tensor_exactly_once() {
        let take = |names: [&str; 2]| {
            FoundSlices::new(names.map(|name| (name.to_owned(), ()))).take("w[0]", &[3, 4])
        };
        assert_eq!(
            take(["w[0][9..12]", "w[0][0..9]"]),
            Ok(vec![(0..9, ()), (9..12, ())])
        );
        for other in ["w[0][8..12]", "w[0][10..12]", "w[0][9..13]", "w[9..12]"] {
            assert!(take(["w[0][0..9]", other]).is_err(), "{other}");
        }
    }
}
