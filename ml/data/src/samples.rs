//! A job's samples, stored in one memory-mapped file that all processes on a machine share, and
//! their split into training and validation sets.
//!
//! ```text
//! table    row 0: features, label | row 1 | ...           f32 each; a class is bit-cast
//! series   as a table, or with a `series::row_tail`; windows are assembled when they are read
//! images   image 0: pixels, class | image 1 | ...           1 byte per value; a class is a u32
//! tokens   token 0 | token 1 | ...                         1, 2 or 4 bytes each
//! trailer  metadata as JSON | metadata length | MAGIC
//! ```

mod windows;

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::sync::Arc;

use crate::cache::{Cache, Entry};
use crate::conversion::{Conversion, Metadata};
use crate::digest::{FileStamp, digest_data};
use crate::error::{DataError, MapWriteError};
use crate::formats::images;
use crate::holdout::Holdout;
use crate::objective::Objective;
use crate::preprocessing::Preprocessing;
use crate::series::SeriesIndex;
use crate::spec::DataSpec;
use crate::table::TableStats;

/// The last bytes of every sample file. Change them if the layout changes.
const MAGIC: &[u8; 8] = b"muster 1";

/// A job's samples: table rows or token windows. Method names use "row" for both.
#[derive(Clone, Debug)]
pub struct Samples {
    entry: Arc<Entry>,
    metadata: Arc<Metadata>,
    num_features: usize,
    label_len: usize,
    is_tokens: bool,
    is_images: bool,
    split: Split,
    /// The windows and their split, if a table has several series.
    series_index: Option<Arc<SeriesIndex>>,
}

/// Returns the number of values in one sample of the given shape.
fn num_features(shape: &[u32]) -> usize {
    shape.iter().fold(1, |product: usize, &size| {
        product.saturating_mul(size as usize)
    })
}

impl Samples {
    /// Opens a job's samples. The data file is read and verified only if the samples are not yet in
    /// the user's cache.
    ///
    /// Out of `n` rows, `round(holdout * n)` form the validation set. Which rows are chosen depends
    /// only on `n`. In a time series, they are the last windows. From parser version 3, identical
    /// images count as one row.
    ///
    /// # Errors
    /// Returns an error that names the file, and the location of any invalid row or token.
    pub fn open(spec: &DataSpec) -> Result<Self, DataError> {
        Self::open_in(&Cache::for_user(), spec)
    }

    /// Like [`Samples::open`], but uses the given cache.
    ///
    /// # Errors
    /// See [`Samples::open`].
    pub fn open_in(cache: &Cache, spec: &DataSpec) -> Result<Self, DataError> {
        let cache_error = |source| DataError::Cache {
            path: spec.source.clone(),
            folder: cache.folder().to_owned(),
            source,
        };
        let name = cache_entry_name(spec);
        let entry = cache.get(&name, cache_error, |file| {
            write_samples(spec, file, &cache_error)
        })?;
        let metadata = |entry: &Entry| read_metadata(entry, spec);
        let (entry, metadata) = match metadata(&entry) {
            Some(metadata) => (entry, metadata),
            // Rebuild an entry that is corrupt, for example after a disk failure.
            None => {
                cache.remove(&name);
                let entry = cache.get(&name, cache_error, |file| {
                    write_samples(spec, file, &cache_error)
                })?;
                let metadata = metadata(&entry).ok_or_else(|| {
                    cache_error(io::Error::other(
                        "the cache entry is corrupt immediately after being written",
                    ))
                })?;
                (entry, metadata)
            }
        };
        let num_features = num_features(&spec.shape);
        if let (Some(series), [num_steps, _]) = (metadata.series, &spec.shape[..])
            && *num_steps != series.window
        {
            let problem = format!(
                "a window has the shape [{}, {}], but data.shape is {:?}; remove data.shape",
                series.window,
                metadata.row_features(num_features),
                spec.shape
            );
            return Err(DataError::unsuitable(&spec.source, problem));
        }
        let num_rows = if spec.format.is_tokens() {
            // Every token in a window needs the next token as its target.
            metadata.count.saturating_sub(1) / num_features.max(1) as u64
        } else if let Some(series) = metadata.series {
            series.num_samples(metadata.count)
        } else {
            metadata.count
        };
        let is_chronological = metadata.series.is_some();
        let split =
            Split::open(cache, num_rows, spec.holdout, is_chronological).map_err(cache_error)?;
        let mut samples = Self {
            entry: Arc::new(entry),
            metadata: Arc::new(metadata),
            num_features,
            label_len: spec.label_len(),
            is_tokens: spec.format.is_tokens(),
            is_images: spec.format.is_images(),
            split,
            series_index: None,
        };
        samples.series_index = samples.index_series(spec.holdout).map(Arc::new);
        Ok(samples)
    }

    /// Returns the indices of the training rows, in file order.
    #[must_use]
    pub fn training(&self) -> &[u64] {
        match (&self.series_index, &self.metadata.split) {
            (Some(index), _) => &index.training,
            (None, Some([training, _])) => training,
            (None, None) => self.split.parts().0,
        }
    }

    /// Returns the indices of the validation rows, in file order.
    #[must_use]
    pub fn validation(&self) -> &[u64] {
        match (&self.series_index, &self.metadata.split) {
            (Some(index), _) => &index.validation,
            (None, Some([_, validation])) => validation,
            (None, None) => self.split.parts().1,
        }
    }

    /// Returns a table's class names and the means and standard deviations of its features.
    #[must_use]
    pub fn table_stats(&self) -> &TableStats {
        &self.metadata.stats
    }

    /// Returns the preprocessing that converted the table's rows to these samples.
    #[must_use]
    pub fn preprocessing(&self) -> Option<&Preprocessing> {
        self.metadata.preprocessing.as_ref()
    }

    /// Returns the classes that appear in no training row.
    #[must_use]
    pub fn absent_classes(&self) -> &[u32] {
        &self.metadata.absent_classes
    }

    /// Returns the number of tokens, or 0 for a table.
    #[must_use]
    pub fn num_tokens(&self) -> u64 {
        if self.is_tokens {
            self.metadata.count
        } else {
            0
        }
    }

    /// Appends a row's features and its label, as described in [`Objective::label_len`].
    ///
    /// # Panics
    /// Panics if the row is out of range or the samples are tokens.
    pub fn read_row(&self, row: u64, features: &mut Vec<f32>, labels: &mut Vec<u32>) {
        assert!(!self.is_tokens, "only tables have rows");
        if self.is_images {
            let stride = images::sample_bytes(self.num_features, self.label_len);
            let sample = &self.entry.bytes()[self.value_range(row, stride)];
            return images::read_sample(sample, self.num_features, features, labels);
        }
        if let Some(series) = self.metadata.series {
            return self.read_series(series, row, features, labels);
        }
        let (values, label) = self.stored_row(row);
        features.extend_from_slice(values);
        labels.extend(label.iter().map(|word| word.to_bits()));
    }

    /// Returns the features of a table row, and the words that follow them.
    fn stored_row(&self, row: u64) -> (&[f32], &[f32]) {
        let stride = self.metadata.row_len(self.num_features, self.label_len);
        self.values::<f32>()[self.value_range(row, stride)]
            .split_at(self.metadata.row_features(self.num_features))
    }

    /// Appends the tokens of a window to `inputs`, and their next-token targets to `targets`.
    ///
    /// # Panics
    /// Panics if the window is out of range or the samples are table rows.
    pub fn read_window(&self, window: u64, inputs: &mut Vec<u32>, targets: &mut Vec<u32>) {
        assert!(self.is_tokens, "only token data has windows");
        let Range { start, end } = self.value_range(window, self.num_features);
        match self.metadata.token_bytes {
            1 => append_window(self.values::<u8>(), start, end, inputs, targets),
            2 => append_window(self.values::<u16>(), start, end, inputs, targets),
            _ => append_window(self.values::<u32>(), start, end, inputs, targets),
        }
    }

    fn values<T: bytemuck::AnyBitPattern>(&self) -> &[T] {
        let width = if self.is_tokens {
            self.metadata.token_bytes
        } else {
            self.metadata.row_len(self.num_features, self.label_len) * 4
        };
        let bytes = usize::try_from(self.metadata.count)
            .unwrap_or(usize::MAX)
            .saturating_mul(width);
        cast(&self.entry.bytes()[..bytes])
    }

    fn value_range(&self, row: u64, stride: usize) -> Range<usize> {
        let start = usize::try_from(row)
            .unwrap_or(usize::MAX)
            .saturating_mul(stride);
        start..start.saturating_add(stride)
    }
}

/// Casts mapped bytes to typed values. An empty file is not mapped, so its slice may be unaligned.
fn cast<T: bytemuck::AnyBitPattern>(bytes: &[u8]) -> &[T] {
    if bytes.is_empty() {
        &[]
    } else {
        bytemuck::cast_slice(bytes)
    }
}

fn append_window<T: Copy + Into<u32>>(
    tokens: &[T],
    start: usize,
    end: usize,
    inputs: &mut Vec<u32>,
    targets: &mut Vec<u32>,
) {
    inputs.extend(tokens[start..end].iter().map(|&token| token.into()));
    targets.extend(tokens[start + 1..=end].iter().map(|&token| token.into()));
}

/// Returns the name of the cache entry for the samples. The name depends on every setting that
/// affects the entry's contents. The name ignores the shape of token data, because tokens are split
/// into windows only when they are read.
fn cache_entry_name(spec: &DataSpec) -> String {
    // Destructure every field, so that a new one cannot be overlooked.
    let DataSpec {
        source: _,
        format,
        shape,
        objective,
        num_classes,
        scale,
        holdout,
        digest,
        parse_settings,
    } = spec;
    let mut hasher = blake3::Hasher::new_derive_key("muster 3: samples of a file");
    let mut hash_text = |text: &str| {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    };
    hash_text(digest);
    hash_text(format.name);
    hash_text(parse_settings);
    hash_text(&num_classes.to_string());
    if *objective != Objective::Classification {
        hash_text(objective.name());
    }
    if format.is_images() {
        // Change this whenever a decoder is corrected, so that its wrong pixels are not reused.
        hash_text("decoders 2");
    }
    if !format.is_tokens() {
        hash_text(&num_features(shape).to_string());
        hash_text(&format!("{scale:?}"));
        // Means and standard deviations depend on the training split.
        hash_text(&format!("{holdout:?}"));
    }
    format!("samples-{}", &hasher.finalize().to_hex()[..32])
}

/// Verifies that a job's data file is the one that was submitted.
///
/// # Errors
/// Returns [`DataError::WrongDigest`] if the file differs, or an error if it cannot be read.
pub fn check_file(spec: &DataSpec) -> Result<(), DataError> {
    let found = digest_data(&spec.source, spec.image_rules())?;
    if found == spec.digest {
        return Ok(());
    }
    Err(DataError::WrongDigest {
        path: spec.source.clone(),
        expected: spec.digest.clone(),
        found,
    })
}

/// Writes the samples of a job's data file, followed by their metadata.
fn write_samples(
    spec: &DataSpec,
    file: &File,
    cache_error: MapWriteError<'_>,
) -> Result<(), DataError> {
    let path = &spec.source;
    let stamp = FileStamp::read(path)?;
    check_file(spec)?;
    let conversion = Conversion {
        source: path,
        parse_settings: &spec.parse_settings,
        num_features: num_features(&spec.shape),
        objective: spec.objective,
        num_classes: spec.num_classes,
        scale: spec.scale,
        holdout: spec.holdout,
    };
    let metadata = (spec.format.write)(&conversion, file, cache_error)?;
    // The file may have been modified during the conversion.
    if FileStamp::read(path)? != stamp {
        return Err(DataError::unsuitable(
            path,
            "the file changed while it was being read; wait until it is completely written",
        ));
    }
    let json = serde_json::to_vec(&metadata).expect("strings and finite numbers serialize");
    let mut trailer = file;
    let mut write_trailer = || {
        trailer.seek(SeekFrom::End(0))?;
        trailer.write_all(&json)?;
        trailer.write_all(&(json.len() as u64).to_le_bytes())?;
        trailer.write_all(MAGIC)
    };
    write_trailer().map_err(cache_error)
}

/// Reads the metadata at the end of an entry. Returns `None` if the entry is corrupt.
fn read_metadata(entry: &Entry, spec: &DataSpec) -> Option<Metadata> {
    let rest = entry.bytes().strip_suffix(MAGIC)?;
    let (rest, length) = rest.split_last_chunk::<8>()?;
    let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
    let start = rest.len().checked_sub(length)?;
    let metadata: Metadata = serde_json::from_slice(&rest[start..]).ok()?;
    let width = if spec.format.is_tokens() {
        metadata.token_bytes
    } else if spec.format.is_images() {
        images::sample_bytes(num_features(&spec.shape), spec.label_len())
    } else {
        metadata
            .row_len(num_features(&spec.shape), spec.label_len())
            .saturating_mul(4)
    };
    let bytes = metadata.count.checked_mul(width as u64)?;
    (bytes == start as u64).then_some(metadata)
}

/// The indices of the training rows followed by those of the validation rows, each in ascending
/// order. They are also stored in a memory-mapped file.
#[derive(Clone, Debug)]
struct Split {
    rows: Arc<Entry>,
    num_training: usize,
    /// Whether the job holds out no rows, and validates on its training set.
    validates_on_training: bool,
}

impl Split {
    fn open(
        cache: &Cache,
        num_rows: u64,
        holdout: f64,
        is_chronological: bool,
    ) -> io::Result<Self> {
        let validates_on_training = holdout == 0.0;
        let mut holdout = Holdout::new(num_rows, holdout);
        let mut name = format!("rows-{num_rows}-{}", holdout.num_held_out());
        if is_chronological {
            holdout = Holdout::last(num_rows, holdout.num_held_out());
            name += "-last";
        }
        let write = |file: &File| {
            let mut out = io::BufWriter::with_capacity(1 << 20, file);
            for is_held_out in [false, true] {
                for row in (0..num_rows).filter(|&row| holdout.is_held_out(row) == is_held_out) {
                    out.write_all(&row.to_le_bytes())?;
                }
            }
            out.flush()
        };
        let mut entry = cache.get(&name, |error| error, write)?;
        if entry.bytes().len() as u64 != num_rows * 8 {
            cache.remove(&name);
            entry = cache.get(&name, |error| error, write)?;
        }
        let num_training = usize::try_from(num_rows - holdout.num_held_out()).unwrap_or(usize::MAX);
        Ok(Self {
            rows: Arc::new(entry),
            num_training,
            validates_on_training,
        })
    }

    fn parts(&self) -> (&[u64], &[u64]) {
        let rows = cast::<u64>(self.rows.bytes());
        if self.validates_on_training {
            (rows, rows)
        } else {
            rows.split_at(self.num_training)
        }
    }
}

#[cfg(test)]
mod tests;
