//! Splits samples into evaluation chunks, and evaluates them in parallel while the next chunks are
//! being read.

use std::ops::Range;

use muster_data::Row;
use muster_data::{DataError, Reference, SampleReader};
use muster_trainer::trainer::SAMPLES_PER_EVAL_CHUNK;
use muster_trainer::{Batch, Dataset, Inputs};
use rayon::prelude::*;

use crate::{Error, Model};

/// The approximate number of input and output values computed at once.
const VALUES_PER_BATCH: usize = 1 << 18;

/// A group of consecutive samples that is evaluated in one forward pass.
pub(crate) struct Chunk {
    pub(crate) batch: Batch,
    /// The 1-based row number of each sample.
    pub(crate) rows: Vec<u64>,
    /// The reference of each regression target of each sample.
    pub(crate) references: Vec<Reference>,
    /// The range of row numbers read for this chunk, including dropped rows. Empty if the chunk
    /// comes from a job's validation set.
    pub(crate) row_range: Range<u64>,
    /// A text for each row in `row_range`, such as its file name. Empty if the rows have none.
    pub(crate) texts: Vec<String>,
    /// The [`SampleReader::keys`] of each row in `row_range`.
    pub(crate) keys: Vec<Vec<String>>,
}

impl Chunk {
    /// Returns the text of a row in `row_range`.
    pub(crate) fn text(&self, row: u64) -> Option<&str> {
        let index = row.checked_sub(self.row_range.start)?;
        self.texts.get(index as usize).map(String::as_str)
    }
}

/// Returns the chunks of a job's validation set.
pub(crate) fn validation_chunks(
    dataset: &Dataset,
) -> impl Iterator<Item = Result<Chunk, DataError>> {
    let samples = dataset.samples();
    let row_chunks = samples.validation().chunks(SAMPLES_PER_EVAL_CHUNK as usize);
    row_chunks
        .zip((0..).step_by(SAMPLES_PER_EVAL_CHUNK as usize))
        .map(move |(rows, start)| {
            Ok(Chunk {
                batch: dataset.validation_batch(start..start + rows.len() as u64),
                rows: rows.iter().map(|row| samples.last_row(*row) + 1).collect(),
                references: rows
                    .iter()
                    .flat_map(|row| samples.references(*row))
                    .collect(),
                row_range: 0..0,
                texts: Vec::new(),
                keys: Vec::new(),
            })
        })
}

/// Returns the chunks of new data up to the first invalid row, followed by that row's error.
///
/// `label` appends a row's label, or returns `false` to drop the row. The chunks' texts are the
/// values of `column`, or the samples' names without a column.
pub(crate) fn reader_chunks(
    model: &Model,
    reader: &mut dyn SampleReader,
    column: Option<usize>,
    mut label: impl FnMut(&dyn SampleReader, &mut Vec<u32>) -> Result<bool, DataError>,
) -> impl Iterator<Item = Result<Chunk, DataError>> {
    let mut next = 1;
    let mut end = None;
    std::iter::from_fn(move || {
        let first = next;
        let mut features = Vec::new();
        let mut labels = Vec::new();
        let mut rows = Vec::new();
        let mut texts = Vec::new();
        let mut keys = Vec::new();
        let mut references = Vec::new();
        while end.is_none() && next < first + SAMPLES_PER_EVAL_CHUNK {
            let starts = (features.len(), labels.len());
            let outcome = reader.read(&mut features).and_then(|row| match row {
                Some(Row::Read) => label(reader, &mut labels).map(Some),
                other => Ok(other.map(|_| false)),
            });
            if let Ok(Some(true)) = outcome {
                rows.push(next);
                references.extend_from_slice(reader.references());
            } else {
                features.truncate(starts.0);
                labels.truncate(starts.1);
            }
            match outcome {
                Ok(Some(_)) => {
                    let field = column.map(|column| reader.field(column));
                    texts.extend(field.or(reader.sample_name()).map(str::to_owned));
                    keys.push(reader.keys());
                    next += 1;
                }
                last => end = Some(last.err()),
            }
        }
        if next == first {
            return end.as_mut()?.take().map(Err);
        }
        let batch = Batch {
            shape: model.samples().shape.clone(),
            inputs: Inputs::Features(features),
            labels,
        };
        Some(Ok(Chunk {
            batch,
            rows,
            references,
            row_range: first..next,
            texts,
            keys,
        }))
    })
}

/// Runs `process_chunk` on the chunks in parallel, and passes the results to `on_result` in chunk
/// order.
pub(crate) fn compute<T: Send>(
    model: &Model,
    mut chunks: impl Iterator<Item = Result<Chunk, DataError>>,
    process_chunk: impl Fn(&Chunk) -> Result<T, Error> + Sync,
    mut on_result: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error> {
    let values_per_chunk =
        (model.samples().num_features() + model.num_outputs()) * SAMPLES_PER_EVAL_CHUNK as usize;
    let chunks_per_batch = (VALUES_PER_BATCH / values_per_chunk)
        .max(1)
        .next_multiple_of(rayon::current_num_threads());
    let mut read_chunks = || chunks.by_ref().take(chunks_per_batch).collect::<Vec<_>>();
    let mut current = read_chunks();
    while !current.is_empty() {
        let mut results = Vec::new();
        current = rayon::in_place_scope(|scope| {
            scope.spawn(|_| {
                results = current
                    .into_par_iter()
                    .map(|chunk| process_chunk(&chunk?))
                    .collect();
            });
            read_chunks()
        });
        results
            .into_iter()
            .try_for_each(|result| on_result(result?))?;
    }
    Ok(())
}
