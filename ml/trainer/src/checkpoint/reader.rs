//! Reads any part of the training state from checkpoint files, regardless of how it was sharded
//! when written. The files are treated as untrusted input, and only the requested values are
//! copied.
//!
//! A segment is a fixed, contiguous slice of the flat parameter buffer.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_cluster::Step;
use safetensors::tensor::{SafeTensors, TensorView};
use serde::Deserialize;

use super::format::{BEST_VECTOR, Header, METADATA_KEY, TensorSlice, VERSION, tensor_slices};
use super::{CheckpointError, FileKind, Files, parallel};
use crate::flat_params::Layout;
use crate::segments::{self, SegmentLayout};
use crate::snapshot::Progress;

/// An upper bound that no real job reaches. Larger steps are rejected so that the step counter
/// cannot overflow.
const MAX_STEP: u64 = 1 << 62;

/// A reader for one checkpoint. Errors name the file that is missing, malformed or mismatched.
pub(crate) struct Reader<'a> {
    files: &'a Files,
    layout: &'a Layout,
    /// The `params` or `head` file.
    primary: ParsedFile<'a>,
    /// The running hash of the samples read.
    trace: [u8; 32],
}

impl<'a> Reader<'a> {
    /// Opens a checkpoint. Its stored identity (the fingerprint of the settings that affect
    /// results) must equal `identity`.
    pub(crate) fn new(
        files: &'a Files,
        layout: &'a Layout,
        identity: &str,
    ) -> Result<Self, CheckpointError> {
        let is_partitioned = files.contains_key(&FileKind::Head.to_string());
        let primary = ParsedFile::from_files(
            files,
            if is_partitioned {
                FileKind::Head
            } else {
                FileKind::Params
            },
        )?;
        primary.check_equal("the identity", identity, &primary.header.identity)?;
        let Header { step, trace, .. } = &primary.header;
        if *step > MAX_STEP {
            return Err(primary.malformed(format!("step {step} exceeds the maximum of {MAX_STEP}")));
        }
        let trace = blake3::Hash::from_hex(trace)
            .map_err(|_| primary.malformed(format!("the trace {trace:?} is not 64 hex digits")))?;
        primary.check_tensor_count(if is_partitioned {
            0
        } else {
            layout.entries().len()
        })?;
        Ok(Self {
            files,
            layout,
            primary,
            trace: trace.into(),
        })
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            step: Step(self.primary.header.step),
            trace: self.trace,
            best: self.primary.header.best,
        }
    }

    /// Reads the `requested` range of the parameter buffer.
    pub(crate) fn parameters(&self, requested: Range<usize>) -> Result<Vec<f32>, CheckpointError> {
        const PART_LEN: usize = parallel::PART_BYTES / size_of::<f32>();
        let mut values = vec![0.0; requested.len()];
        let num_bytes = size_of_val(values.as_slice());
        let parts = requested.step_by(PART_LEN).zip(values.chunks_mut(PART_LEN));
        let results = parallel::map(parts, num_bytes, |(start, part)| {
            self.read_parameters(&(start..start + part.len()), part)
        });
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(values)
    }

    fn read_parameters(
        &self,
        requested: &Range<usize>,
        out: &mut [f32],
    ) -> Result<(), CheckpointError> {
        let layout = self.layout;
        if self.primary.file == FileKind::Params {
            let tensors = tensor_slices(layout, None, 0..layout.len());
            return self.primary.read(tensors, requested, out);
        }
        for segment in segments::all() {
            let range = SegmentLayout::new(layout.len()).range(segment);
            if !intersect(&range, requested).is_empty() {
                let file = self.open(FileKind::Partitioned(segment))?;
                file.read(tensor_slices(layout, None, range), requested, out)?;
            }
        }
        Ok(())
    }

    /// Reads the segments in `indices` from an optimizer state whose vectors are named `vectors`.
    pub(crate) fn segments(
        &self,
        vectors: &[&str],
        indices: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        self.read_vectors(vectors, vectors, indices)
    }

    /// Reads the best model's parameters for the segments in `indices`. They are stored with the
    /// optimizer state, whose vectors are named `vectors`.
    pub(crate) fn best(
        &self,
        vectors: &[&str],
        indices: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        self.read_vectors(vectors, &[BEST_VECTOR], indices)
    }

    fn read_vectors(
        &self,
        optimizer_vectors: &[&str],
        vectors: &[&str],
        indices: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        let stored_vectors = [
            optimizer_vectors,
            self.primary.header.best.map(|_| BEST_VECTOR).as_slice(),
        ]
        .concat();
        let layout = self.layout;
        let is_single_file = self.files.contains_key(&FileKind::Optimizer.to_string());
        let single_file = is_single_file
            .then(|| self.open(FileKind::Optimizer))
            .transpose()?;
        if let Some(single_file) = &single_file {
            single_file.check_tensor_count(
                stored_vectors
                    .iter()
                    .flat_map(|vector| tensor_slices(layout, Some(vector), 0..layout.len()))
                    .count(),
            )?;
        }
        let range_of = |segment: u32| SegmentLayout::new(layout.len()).range(segment);
        let len: usize = indices.iter().map(|&segment| range_of(segment).len()).sum();
        let num_bytes = len * vectors.len() * size_of::<f32>();
        let segments = parallel::map(indices.iter(), num_bytes, |&segment| {
            let requested = range_of(segment);
            let (file, range) = match &single_file {
                Some(single_file) => (single_file, 0..layout.len()),
                None => (
                    &self.open_segment(segment, &stored_vectors)?,
                    requested.clone(),
                ),
            };
            let mut values = vec![0.0; requested.len() * vectors.len()];
            for (vector, values) in vectors
                .iter()
                .zip(values.chunks_mut(requested.len().max(1)))
            {
                file.read(
                    tensor_slices(layout, Some(vector), range.clone()),
                    &requested,
                    values,
                )?;
            }
            Ok((segment, values))
        });
        segments.into_iter().collect()
    }

    fn open_segment(
        &self,
        segment: u32,
        vectors: &[&str],
    ) -> Result<ParsedFile<'a>, CheckpointError> {
        let count = |vector| {
            tensor_slices(
                self.layout,
                vector,
                SegmentLayout::new(self.layout.len()).range(segment),
            )
            .count()
        };
        let (content, num_parameters) = match self.primary.file {
            FileKind::Head => (FileKind::Partitioned(segment), count(None)),
            _ => (FileKind::Segment(segment), 0),
        };
        let file = self.open(content)?;
        file.check_tensor_count(
            num_parameters
                + vectors
                    .iter()
                    .map(|vector| count(Some(vector)))
                    .sum::<usize>(),
        )?;
        Ok(file)
    }

    fn open(&self, content: FileKind) -> Result<ParsedFile<'a>, CheckpointError> {
        let file = ParsedFile::from_files(self.files, content)?;
        file.check_same_checkpoint(&self.primary.header)?;
        Ok(file)
    }
}

fn intersect(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    a.start.max(b.start)..a.end.min(b.end)
}

/// Returns the bytes of one tensor in the `params` file.
pub(super) fn tensor(params: &[u8], name: &str) -> Result<Vec<u8>, CheckpointError> {
    let params = ParsedFile::new(FileKind::Params, params)?;
    let found = params.tensors.get(name);
    let found = found.ok_or_else(|| params.malformed(format!("it has no tensor {name:?}")))?;
    Ok(found.data().to_vec())
}

/// A file whose structure has been validated. Its tensors are validated on read.
struct ParsedFile<'a> {
    file: FileKind,
    header: Header,
    tensors: BTreeMap<String, TensorView<'a>>,
}

impl<'a> ParsedFile<'a> {
    fn from_files(files: &'a Files, content: FileKind) -> Result<Self, CheckpointError> {
        let file = content.to_string();
        Self::new(
            content,
            files.get(&file).ok_or(CheckpointError::Missing { file })?,
        )
    }

    fn new(file: FileKind, bytes: &'a [u8]) -> Result<Self, CheckpointError> {
        let malformed = |reason: String| CheckpointError::Malformed {
            file: file.to_string(),
            reason,
        };
        let (_, metadata) =
            SafeTensors::read_metadata(bytes).map_err(|error| malformed(format!("{error:?}")))?;
        let text = metadata
            .metadata()
            .as_ref()
            .and_then(|metadata| metadata.get(METADATA_KEY));
        let text =
            text.ok_or_else(|| malformed(format!("its metadata has no key {METADATA_KEY:?}")))?;
        // Check the version first, since other versions may have different keys.
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let json = |error: serde_json::Error| malformed(format!("invalid metadata: {error}"));
        let Versioned { version } = serde_json::from_str(text).map_err(json)?;
        if version != VERSION {
            return Err(CheckpointError::Mismatch {
                file: file.to_string(),
                property: "the format version".to_owned(),
                expected: VERSION.to_string(),
                found: version.to_string(),
            });
        }
        let header = serde_json::from_str(text).map_err(json)?;
        let tensors =
            SafeTensors::deserialize(bytes).map_err(|error| malformed(format!("{error:?}")))?;
        Ok(Self {
            file,
            header,
            tensors: tensors.tensors().into_iter().collect(),
        })
    }

    /// Checks that this file belongs to the same checkpoint as the header `primary`. The history is
    /// an id that increases at each rollback or resubmission.
    fn check_same_checkpoint(&self, primary: &Header) -> Result<(), CheckpointError> {
        let header = &self.header;
        let pairs = [
            ("the identity", primary.identity.clone(), &header.identity),
            ("the job", primary.job.clone(), &header.job),
            (
                "the history",
                primary.history.to_string(),
                &header.history.to_string(),
            ),
            (
                "the step",
                primary.step.to_string(),
                &header.step.to_string(),
            ),
            ("the trace", primary.trace.clone(), &header.trace),
        ];
        let mut pairs = pairs.into_iter();
        pairs.try_for_each(|(property, expected, found)| {
            self.check_equal(property, &expected, found)
        })
    }

    fn malformed(&self, reason: String) -> CheckpointError {
        CheckpointError::Malformed {
            file: self.file.to_string(),
            reason,
        }
    }

    fn check_equal(
        &self,
        property: &str,
        expected: &str,
        found: &str,
    ) -> Result<(), CheckpointError> {
        if expected == found {
            return Ok(());
        }
        let [property, expected, found] = [property, expected, found].map(str::to_owned);
        Err(CheckpointError::Mismatch {
            file: self.file.to_string(),
            property,
            expected,
            found,
        })
    }

    fn check_tensor_count(&self, expected: usize) -> Result<(), CheckpointError> {
        self.check_equal(
            "the number of tensors",
            &expected.to_string(),
            &self.tensors.len().to_string(),
        )
    }

    /// Copies the parts of `tensors` that overlap the element range `requested` into `out`.
    fn read<'b>(
        &self,
        tensors: impl Iterator<Item = TensorSlice<'b>>,
        requested: &Range<usize>,
        out: &mut [f32],
    ) -> Result<(), CheckpointError> {
        for slice in tensors {
            let overlap = intersect(&slice.overlap, requested);
            if overlap.is_empty() {
                continue;
            }
            let values =
                &self.values(&slice.name(), &slice.shape())?[overlap.start - slice.overlap.start..];
            for (out, value) in out[overlap.start - requested.start..overlap.end - requested.start]
                .iter_mut()
                .zip(values)
            {
                *out = f32::from_le_bytes(*value);
            }
        }
        Ok(())
    }

    fn values(&self, name: &str, shape: &[usize]) -> Result<&[[u8; 4]], CheckpointError> {
        let tensor = self
            .tensors
            .get(name)
            .ok_or_else(|| self.malformed(format!("it has no tensor {name:?}")))?;
        self.check_equal(
            &format!("the type of {name}"),
            "F32",
            &format!("{:?}", tensor.dtype()),
        )?;
        self.check_equal(
            &format!("the shape of {name}"),
            &format!("{shape:?}"),
            &format!("{:?}", tensor.shape()),
        )?;
        // Tensor data in the file may not be aligned for f32.
        let (values, rest) = tensor.data().as_chunks();
        if values.len() != shape.iter().product::<usize>() || !rest.is_empty() {
            return Err(
                self.malformed(format!("tensor {name:?} has {} bytes", tensor.data().len()))
            );
        }
        Ok(values)
    }
}
