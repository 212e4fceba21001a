//! Processes image files on several threads, with results in the order of the files.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::listing::quoted_names;
use crate::error::DataError;
use crate::humanize::format_count;

/// The maximum number of files whose results are held in memory.
pub(super) const MAX_BATCH: usize = 256;

/// The maximum number of threads. Each holds one image at its full size.
const MAX_THREADS: usize = 8;

/// Returns the number of files per batch, such that their results take at most about 32 MiB.
pub(super) fn batch_len(result_bytes: usize) -> usize {
    ((32 << 20) / result_bytes.max(1)).clamp(1, MAX_BATCH)
}

/// Applies `work` to every file. Uses its own threads, because Rayon's global pool is configured
/// only after the data is loaded.
pub(super) fn map<T: Send + Sync>(names: &[PathBuf], work: impl Fn(&Path) -> T + Sync) -> Vec<T> {
    let results: Vec<OnceLock<T>> = names.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    let run = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(name) = names.get(index) else { break };
            results[index].get_or_init(|| work(name));
        }
    };
    let num_threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 1..num_threads.min(MAX_THREADS).min(names.len()) {
            // If a thread cannot be started, the others do its share.
            let builder = thread::Builder::new().name("images".to_owned());
            let _ = builder.spawn_scoped(scope, run);
        }
        run();
    });
    let results = results.into_iter().map(OnceLock::into_inner);
    results
        .map(|result| result.expect("every index was processed"))
        .collect()
}

/// Applies `work` to the files `names` under `root`, and passes each result to `consume` in order.
/// Continues after an unusable image, so that one error can list all of them.
pub(super) fn for_each<T: Send + Sync>(
    root: &Path,
    names: &[PathBuf],
    result_bytes: usize,
    work: impl Fn(&Path) -> Result<T, DataError> + Sync,
    mut consume: impl FnMut(&Path, T) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let mut first_error = None;
    let mut others = Vec::new();
    for names in names.chunks(batch_len(result_bytes)) {
        for (name, result) in names.iter().zip(map(names, |name| work(&root.join(name)))) {
            match (result, &first_error) {
                (Ok(result), None) => consume(name, result)?,
                (Ok(_), Some(_)) => {}
                (Err(error @ DataError::Unsuitable { .. }), None) => first_error = Some(error),
                (Err(error), None) => return Err(error),
                (Err(_), Some(_)) => others.push(name),
            }
        }
    }
    if let Some(DataError::Unsuitable { problem, .. }) = &mut first_error
        && !others.is_empty()
    {
        let count = format_count(others.len() as u64, "other image");
        *problem += &format!(". {count} cannot be used either: {}", quoted_names(&others));
    }
    first_error.map_or(Ok(()), Err)
}
