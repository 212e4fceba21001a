//! Locates any part of the training state in checkpoint files, regardless of how it was sharded
//! when written. The files are treated as untrusted input. `load` then copies the located values.

use std::borrow::Cow;
use std::ops::Range;

use muster_cluster::Step;
use safetensors::tensor::{Metadata, SafeTensors, TensorInfo};
use serde::Deserialize;

use super::format::{BEST_VECTOR, Header, METADATA_KEY, TensorSlice, VERSION, tensor_slices};
use super::load::{Extent, Located, load};
use super::sliced::{self, FoundSlices, Shapes};
use super::{CheckpointError, Content, FileKind, Files};
use crate::flat_params::Layout;
use crate::segments::{self, SegmentLayout};
use crate::snapshot::Progress;

/// An upper bound that no real job reaches. Larger steps are rejected so that the step counter
/// cannot overflow.
const MAX_STEP: u64 = 1 << 62;

/// A reader for one checkpoint. Errors name the file that is missing, malformed or mismatched.
pub struct Reader<'a> {
    files: &'a Files,
    layout: &'a Layout,
    /// The `params` or `head` file.
    primary: ParsedFile<'a>,
    /// The running hash of the samples read.
    trace: [u8; 32],
}

impl std::fmt::Debug for Reader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader")
            .field("progress", &self.progress())
            .finish_non_exhaustive()
    }
}

impl<'a> Reader<'a> {
    /// Opens a checkpoint. Its stored identity (the fingerprint of the settings that affect
    /// results) must equal `identity`.
    ///
    /// # Errors
    /// Returns an error if the `params` or `head` file is missing or invalid, or belongs to another
    /// job.
    pub fn new(
        files: &'a Files,
        layout: &'a Layout,
        identity: &str,
    ) -> Result<Self, CheckpointError> {
        let primary = ParsedFile::primary(files)?;
        primary.check_equal("the identity", identity, &primary.header.identity)?;
        let Header { step, trace, .. } = &primary.header;
        if *step > MAX_STEP {
            return Err(primary.malformed(format!("step {step} exceeds the maximum of {MAX_STEP}")));
        }
        let trace = blake3::Hash::from_hex(trace)
            .map_err(|_| primary.malformed(format!("the trace {trace:?} is not 64 hex digits")))?;
        primary.check_tensor_count(match primary.file {
            FileKind::Head => usize::from(primary.sliced_shapes().is_some()),
            _ => layout.entries().len(),
        })?;
        Ok(Self {
            files,
            layout,
            primary,
            trace: trace.into(),
        })
    }

    /// Returns the progress that the checkpoint records.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            step: Step(self.primary.header.step),
            trace: self.trace,
            best: self.primary.header.best,
            skips: self.primary.header.skips,
        }
    }

    /// Locates a state that is a single vector, which may be stored in slices.
    pub(super) fn flat_state(&self) -> Result<Located, CheckpointError> {
        let head = &self.primary;
        let len = self.layout.len();
        let (Some(shapes), Some((last, entries))) =
            (head.sliced_shapes(), self.layout.entries().split_last())
        else {
            return self.parameters(0..len);
        };
        let counts = [entries.len(), shapes.len()].map(|count| (count + 1).to_string());
        head.check_equal("the number of tensors", &counts[0], &counts[1])?;
        let files = segments::all().map(|segment| self.open(FileKind::Partitioned(segment)));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let mut found = FoundSlices::new(files.iter().flat_map(|file| {
            let names = file.metadata.tensors().into_keys();
            names.map(move |name| (name.clone(), (file, name)))
        }));
        let mut extents = Vec::new();
        for entry in entries {
            let shape = shapes
                .get(&entry.name)
                .ok_or_else(|| head.missing_tensor(&entry.name))?;
            head.check_shape(&entry.name, &entry.shape, shape)?;
            let slices = found.take(&entry.name, shape);
            for (range, (file, name)) in slices.map_err(|reason| head.malformed(reason))? {
                extents.push(Extent {
                    file: file.file,
                    offset: file.offset_of(&name, &[range.len()])?,
                    values: entry.offset + range.start..entry.offset + range.end,
                });
            }
        }
        extents.extend(head.locate(
            tensor_slices(self.layout, None, last.range()),
            &(0..len),
            0,
        )?);
        Ok(Located { len, extents })
    }

    /// Locates the `requested` range of the parameter buffer.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, or its tensors do not match the layout.
    pub fn parameters(&self, requested: Range<usize>) -> Result<Located, CheckpointError> {
        let layout = self.layout;
        let mut extents = Vec::new();
        if self.primary.file == FileKind::Params {
            let tensors = tensor_slices(layout, None, 0..layout.len());
            extents = self.primary.locate(tensors, &requested, 0)?;
        } else {
            for segment in segments::all() {
                let range = SegmentLayout::new(layout.len()).range(segment);
                if !intersect(&range, &requested).is_empty() {
                    let file = self.open(FileKind::Partitioned(segment))?;
                    extents.extend(file.locate(
                        tensor_slices(layout, None, range),
                        &requested,
                        0,
                    )?);
                }
            }
        }
        let len = requested.len();
        Ok(Located { len, extents })
    }

    /// Locates the segments in `indices` of an optimizer state whose vectors are named `vectors`.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, or its tensors do not match the layout.
    pub fn segments(
        &self,
        vectors: &[&str],
        indices: &[u32],
    ) -> Result<Vec<Located>, CheckpointError> {
        self.locate_vectors(vectors, vectors, indices)
    }

    /// Locates the best model's parameters for the segments in `indices`. They are stored with the
    /// optimizer state, whose vectors are named `vectors`.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid, or its tensors do not match the layout.
    pub fn best(&self, vectors: &[&str], indices: &[u32]) -> Result<Vec<Located>, CheckpointError> {
        self.locate_vectors(vectors, &[BEST_VECTOR], indices)
    }

    fn locate_vectors(
        &self,
        optimizer_vectors: &[&str],
        vectors: &[&str],
        indices: &[u32],
    ) -> Result<Vec<Located>, CheckpointError> {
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
        let segments = indices.iter().map(|&segment| {
            let requested = SegmentLayout::new(layout.len()).range(segment);
            let (file, range) = match &single_file {
                Some(single_file) => (single_file, 0..layout.len()),
                None => (
                    &self.open_segment(segment, &stored_vectors)?,
                    requested.clone(),
                ),
            };
            let mut extents = Vec::new();
            let mut len = 0;
            for vector in vectors {
                let tensors = tensor_slices(layout, Some(vector), range.clone());
                extents.extend(file.locate(tensors, &requested, len)?);
                len += requested.len();
            }
            Ok(Located { len, extents })
        });
        segments.collect()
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
        let file = ParsedFile::new(self.files, content)?;
        file.check_same_checkpoint(&self.primary.header)?;
        Ok(file)
    }
}

fn intersect(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    a.start.max(b.start)..a.end.min(b.end)
}

/// Returns the number of values of one tensor in a checkpoint's `params` or `head` file.
///
/// # Errors
/// Returns an error if the file is missing or invalid, or has no such tensor.
pub fn tensor_len(files: &Files, name: &str) -> Result<usize, CheckpointError> {
    let (start, end) = ParsedFile::primary(files)?.info(name)?.data_offsets;
    Ok((end - start) / size_of::<f32>())
}

/// Returns the bytes of one tensor in a checkpoint's `params` or `head` file.
///
/// # Errors
/// Returns the same errors as [`tensor_len`].
pub fn tensor(files: &Files, name: &str) -> Result<Vec<u8>, CheckpointError> {
    let primary = ParsedFile::primary(files)?;
    let len = tensor_len(files, name)?;
    let extents = vec![Extent {
        file: primary.file,
        offset: primary.data_start + primary.info(name)?.data_offsets.0,
        values: 0..len,
    }];
    let loaded = load(files, &[Located { len, extents }])?;
    Ok(bytemuck::cast_slice(&loaded[0]).to_vec())
}

/// A file whose structure has been validated. Its tensors are validated when they are located.
struct ParsedFile<'a> {
    file: FileKind,
    header: Header,
    metadata: Cow<'a, Metadata>,
    /// The offset of the first tensor.
    data_start: usize,
}

impl<'a> ParsedFile<'a> {
    fn new(files: &'a Files, file: FileKind) -> Result<Self, CheckpointError> {
        let malformed = |reason: String| CheckpointError::Malformed {
            file: file.to_string(),
            reason,
        };
        let name = file.to_string();
        let (data_start, metadata) = match files
            .get(&name)
            .ok_or(CheckpointError::Missing { file: name })?
        {
            Content::Streamed(file) => (file.header.len(), Cow::Borrowed(&file.metadata)),
            Content::Bytes(bytes) => {
                let parsed = SafeTensors::read_metadata(bytes);
                let (json_len, metadata) =
                    parsed.map_err(|error| malformed(format!("{error:?}")))?;
                (size_of::<u64>() + json_len, Cow::Owned(metadata))
            }
        };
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
        Ok(Self {
            file,
            header,
            metadata,
            data_start,
        })
    }

    /// Parses the `head` file if there is one, and otherwise `params`.
    fn primary(files: &'a Files) -> Result<Self, CheckpointError> {
        if files.contains_key(&FileKind::Head.to_string()) {
            Self::new(files, FileKind::Head)
        } else {
            Self::new(files, FileKind::Params)
        }
    }

    fn sliced_shapes(&self) -> Option<Shapes> {
        sliced::stored_shapes(self.metadata.metadata().as_ref()?)
    }

    /// Checks that this file belongs to the same checkpoint as the header `primary`.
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
            &self.metadata.tensors().len().to_string(),
        )
    }

    /// Locates the parts of `tensors` that overlap the element range `requested`, which starts at
    /// index `first` of its vector.
    fn locate<'b>(
        &self,
        tensors: impl Iterator<Item = TensorSlice<'b>>,
        requested: &Range<usize>,
        first: usize,
    ) -> Result<Vec<Extent>, CheckpointError> {
        let mut extents = Vec::new();
        for slice in tensors {
            let overlap = intersect(&slice.overlap, requested);
            if !overlap.is_empty() {
                let skipped_bytes = (overlap.start - slice.overlap.start) * size_of::<f32>();
                let start = first + overlap.start - requested.start;
                extents.push(Extent {
                    file: self.file,
                    offset: self.offset_of(&slice.name(), &slice.shape())? + skipped_bytes,
                    values: start..start + overlap.len(),
                });
            }
        }
        Ok(extents)
    }

    fn info(&self, name: &str) -> Result<&TensorInfo, CheckpointError> {
        let info = self.metadata.info(name);
        info.ok_or_else(|| self.missing_tensor(name))
    }

    fn missing_tensor(&self, name: &str) -> CheckpointError {
        self.malformed(format!("it has no tensor {name:?}"))
    }

    fn check_shape(
        &self,
        name: &str,
        expected: &[usize],
        found: &[usize],
    ) -> Result<(), CheckpointError> {
        let [expected, found] = [expected, found].map(|shape| format!("{shape:?}"));
        self.check_equal(&format!("the shape of {name}"), &expected, &found)
    }

    /// Checks a tensor's type and shape, and returns its offset in the file. Parsing the header has
    /// checked that its size matches them.
    fn offset_of(&self, name: &str, shape: &[usize]) -> Result<usize, CheckpointError> {
        let tensor = self.info(name)?;
        self.check_equal(
            &format!("the type of {name}"),
            "F32",
            &format!("{:?}", tensor.dtype),
        )?;
        self.check_shape(name, shape, &tensor.shape)?;
        Ok(self.data_start + tensor.data_offsets.0)
    }
}
