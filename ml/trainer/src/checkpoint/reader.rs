//! Reads any part of the training state from checkpoint files, regardless of how it was sharded
//! when written. The files are treated as untrusted input, and only the requested values are
//! copied.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_cluster::Step;
use safetensors::tensor::{SafeTensors, TensorView};
use serde::Deserialize;

use super::format::{BEST, Header, METADATA_KEY, Piece, VERSION, pieces};
use super::{CheckpointError, Content, Files};
use crate::arena::Layout;
use crate::segments::{self, Cut};
use crate::snapshot::Head;

/// An upper bound that no real job reaches. Larger steps are rejected so that the step counter
/// cannot overflow.
const MAX_STEP: u64 = 1 << 62;

/// A reader for one checkpoint. Errors name the file that is missing, malformed or mismatched.
pub(crate) struct Reader<'a> {
    files: &'a Files,
    layout: &'a Layout,
    /// The `params` or `head` file.
    first: ParsedFile<'a>,
    trace: [u8; 32],
}

impl<'a> Reader<'a> {
    /// Opens a checkpoint, which must belong to the job with the digest `identity`.
    pub(crate) fn new(
        files: &'a Files,
        layout: &'a Layout,
        identity: &str,
    ) -> Result<Self, CheckpointError> {
        let is_partitioned = files.contains_key(&Content::Head.to_string());
        let first = ParsedFile::of(
            files,
            if is_partitioned {
                Content::Head
            } else {
                Content::Params
            },
        )?;
        first.expect("the identity", identity, &first.header.identity)?;
        let Header { step, trace, .. } = &first.header;
        if *step > MAX_STEP {
            return Err(first.malformed(format!("step {step} exceeds the maximum of {MAX_STEP}")));
        }
        let trace = blake3::Hash::from_hex(trace)
            .map_err(|_| first.malformed(format!("the trace {trace:?} is not 64 hex digits")))?;
        first.expect_count(if is_partitioned {
            0
        } else {
            layout.entries().len()
        })?;
        Ok(Self {
            files,
            layout,
            first,
            trace: trace.into(),
        })
    }

    pub(crate) fn head(&self) -> Head {
        Head {
            step: Step(self.first.header.step),
            trace: self.trace,
            best: self.first.header.best,
        }
    }

    /// Reads the elements `wanted` of the arena.
    pub(crate) fn parameters(&self, wanted: Range<usize>) -> Result<Vec<f32>, CheckpointError> {
        let (layout, mut values) = (self.layout, vec![0.0; wanted.len()]);
        if self.first.file == Content::Params {
            self.first
                .read(pieces(layout, None, 0..layout.len()), &wanted, &mut values)?;
            return Ok(values);
        }
        for segment in segments::all() {
            let range = Cut::new(layout.len()).range(segment);
            if !common(&range, &wanted).is_empty() {
                self.open(Content::Partitioned(segment))?.read(
                    pieces(layout, None, range),
                    &wanted,
                    &mut values,
                )?;
            }
        }
        Ok(values)
    }

    /// Reads the segments `kept` of an optimizer state whose vectors are named `vectors`.
    pub(crate) fn segments(
        &self,
        vectors: &[&str],
        kept: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        self.read_vectors(vectors, vectors, kept)
    }

    /// Reads the best parameters of the segments `kept`, which are stored with the optimizer state
    /// `vectors`.
    pub(crate) fn best(
        &self,
        vectors: &[&str],
        kept: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        self.read_vectors(vectors, &[BEST], kept)
    }

    fn read_vectors(
        &self,
        of_optimizer: &[&str],
        vectors: &[&str],
        kept: &[u32],
    ) -> Result<Vec<(u32, Vec<f32>)>, CheckpointError> {
        let all = [
            of_optimizer,
            self.first.header.best.map(|_| BEST).as_slice(),
        ]
        .concat();
        let layout = self.layout;
        let is_whole = self.files.contains_key(&Content::Optimizer.to_string());
        let whole = is_whole
            .then(|| self.open(Content::Optimizer))
            .transpose()?;
        if let Some(whole) = &whole {
            whole.expect_count(
                all.iter()
                    .flat_map(|vector| pieces(layout, Some(vector), 0..layout.len()))
                    .count(),
            )?;
        }
        let segments = kept.iter().map(|&segment| {
            let wanted = Cut::new(layout.len()).range(segment);
            let (file, range) = match &whole {
                Some(whole) => (whole, 0..layout.len()),
                None => (&self.open_segment(segment, &all)?, wanted.clone()),
            };
            let mut values = vec![0.0; wanted.len() * vectors.len()];
            for (vector, values) in vectors.iter().zip(values.chunks_mut(wanted.len().max(1))) {
                file.read(pieces(layout, Some(vector), range.clone()), &wanted, values)?;
            }
            Ok((segment, values))
        });
        segments.collect()
    }

    fn open_segment(
        &self,
        segment: u32,
        vectors: &[&str],
    ) -> Result<ParsedFile<'a>, CheckpointError> {
        let count = |vector| {
            pieces(
                self.layout,
                vector,
                Cut::new(self.layout.len()).range(segment),
            )
            .count()
        };
        let (content, num_parameters) = match self.first.file {
            Content::Head => (Content::Partitioned(segment), count(None)),
            _ => (Content::Segment(segment), 0),
        };
        let file = self.open(content)?;
        file.expect_count(
            num_parameters
                + vectors
                    .iter()
                    .map(|vector| count(Some(vector)))
                    .sum::<usize>(),
        )?;
        Ok(file)
    }

    fn open(&self, content: Content) -> Result<ParsedFile<'a>, CheckpointError> {
        let file = ParsedFile::of(self.files, content)?;
        file.expect_same_state(&self.first.header)?;
        Ok(file)
    }
}

fn common(one: &Range<usize>, other: &Range<usize>) -> Range<usize> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// Returns the bytes of one tensor in the `params` file.
pub(super) fn tensor(params: &[u8], name: &str) -> Result<Vec<u8>, CheckpointError> {
    let params = ParsedFile::new(Content::Params, params)?;
    let found = params.tensors.get(name);
    let found = found.ok_or_else(|| params.malformed(format!("it has no tensor {name:?}")))?;
    Ok(found.data().to_vec())
}

/// A file whose structure has been validated. Its tensors are validated on read.
struct ParsedFile<'a> {
    file: Content,
    header: Header,
    tensors: BTreeMap<String, TensorView<'a>>,
}

impl<'a> ParsedFile<'a> {
    fn of(files: &'a Files, content: Content) -> Result<Self, CheckpointError> {
        let file = content.to_string();
        Self::new(
            content,
            files.get(&file).ok_or(CheckpointError::Missing { file })?,
        )
    }

    fn new(file: Content, bytes: &'a [u8]) -> Result<Self, CheckpointError> {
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
                what: "the format version".to_owned(),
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

    /// Checks that this file belongs to the same checkpoint as the header `first`.
    fn expect_same_state(&self, first: &Header) -> Result<(), CheckpointError> {
        let own = &self.header;
        let pairs = [
            ("the identity", first.identity.clone(), &own.identity),
            ("the job", first.job.clone(), &own.job),
            (
                "the history",
                first.history.to_string(),
                &own.history.to_string(),
            ),
            ("the step", first.step.to_string(), &own.step.to_string()),
            ("the trace", first.trace.clone(), &own.trace),
        ];
        let mut pairs = pairs.into_iter();
        pairs.try_for_each(|(what, expected, found)| self.expect(what, &expected, found))
    }

    fn malformed(&self, reason: String) -> CheckpointError {
        CheckpointError::Malformed {
            file: self.file.to_string(),
            reason,
        }
    }

    fn expect(&self, what: &str, expected: &str, found: &str) -> Result<(), CheckpointError> {
        if expected == found {
            return Ok(());
        }
        let [what, expected, found] = [what, expected, found].map(str::to_owned);
        Err(CheckpointError::Mismatch {
            file: self.file.to_string(),
            what,
            expected,
            found,
        })
    }

    fn expect_count(&self, expected: usize) -> Result<(), CheckpointError> {
        self.expect(
            "the number of tensors",
            &expected.to_string(),
            &self.tensors.len().to_string(),
        )
    }

    /// Copies the parts of `tensors` that overlap the arena range `wanted` into `out`.
    fn read<'b>(
        &self,
        tensors: impl Iterator<Item = Piece<'b>>,
        wanted: &Range<usize>,
        out: &mut [f32],
    ) -> Result<(), CheckpointError> {
        for piece in tensors {
            let inside = common(&piece.inside, wanted);
            if inside.is_empty() {
                continue;
            }
            let values =
                &self.values(&piece.name(), &piece.shape())?[inside.start - piece.inside.start..];
            for (out, value) in out[inside.start - wanted.start..inside.end - wanted.start]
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
        self.expect(
            &format!("the type of {name}"),
            "F32",
            &format!("{:?}", tensor.dtype()),
        )?;
        self.expect(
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
