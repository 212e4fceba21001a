//! Splits samples into evaluation chunks, and evaluates them in parallel while the next chunks are
//! being read.

use std::ops::Range;

use muster_data::DataError;
use muster_data::formats::csv::{InferenceRows, Row};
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
    /// The range of row numbers read for this chunk, including dropped rows. Empty if the chunk
    /// comes from a job's validation set.
    pub(crate) row_range: Range<u64>,
}

/// Returns the chunks of a job's validation set.
pub(crate) fn validation_chunks(
    dataset: &Dataset,
) -> impl Iterator<Item = Result<Chunk, DataError>> {
    let row_chunks = dataset
        .samples()
        .validation()
        .chunks(SAMPLES_PER_EVAL_CHUNK as usize);
    row_chunks
        .zip((0..).step_by(SAMPLES_PER_EVAL_CHUNK as usize))
        .map(|(rows, start)| {
            Ok(Chunk {
                batch: dataset.validation_batch(start..start + rows.len() as u64),
                rows: rows.iter().map(|row| row + 1).collect(),
                row_range: 0..0,
            })
        })
}

/// Returns the chunks of a table up to the first invalid row, followed by that row's error. Drops
/// rows for which `label` returns `None`.
pub(crate) fn table_chunks(
    model: &Model,
    table: &mut InferenceRows<'_>,
    mut label: impl FnMut(&InferenceRows<'_>) -> Result<Option<u32>, DataError>,
) -> impl Iterator<Item = Result<Chunk, DataError>> {
    let (mut next, mut end) = (1, None);
    std::iter::from_fn(move || {
        let (first, mut features, mut labels, mut rows) =
            (next, Vec::new(), Vec::new(), Vec::new());
        while end.is_none() && next < first + SAMPLES_PER_EVAL_CHUNK {
            let start = features.len();
            let outcome = table.read(&mut features).and_then(|row| match row {
                Some(Row::Read) => label(table).map(Some),
                other => Ok(other.map(|_| None)),
            });
            if let Ok(Some(Some(label))) = outcome {
                labels.push(label);
                rows.push(next);
            } else {
                features.truncate(start);
            }
            match outcome {
                Ok(Some(_)) => next += 1,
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
            row_range: first..next,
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
    let values_per_chunk = (model.samples().num_features() + model.samples().num_classes)
        * SAMPLES_PER_EVAL_CHUNK as usize;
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
