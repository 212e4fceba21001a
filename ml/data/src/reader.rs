//! [`SampleReader`], the interface for streaming new data as inputs to a trained model.

use crate::error::DataError;
use crate::forecast::Reference;

/// A stream of model inputs: table rows, windows over a time series, or images.
///
/// Applied to a job's own data, the `k`-th sample that is read and has a label is bitwise identical
/// to the job's sample `k`, without augmentation.
pub trait SampleReader {
    /// Appends the features of the next sample. Returns `None` after the last one.
    ///
    /// # Errors
    /// Returns an error with the location if the sample is invalid. Nothing is appended then.
    fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError>;

    /// Appends the label of the last sample read, as described in [`crate::Objective::label_len`].
    /// Returns `false` and appends nothing if the label is missing. Without an objective that has
    /// labels, always returns `true`.
    ///
    /// # Errors
    /// Returns an error if the label is invalid for the model.
    fn read_label(&self, labels: &mut Vec<u32>) -> Result<bool, DataError>;

    /// Returns the reference of each regression target of the last sample read.
    fn references(&self) -> &[Reference] {
        &[]
    }

    /// Checks that the data has the labels that an evaluation needs.
    ///
    /// # Errors
    /// Returns an error that names what is missing.
    fn expect_labels(&self) -> Result<(), DataError>;

    /// Returns one-sentence warnings about the samples read so far.
    fn warnings(&self) -> Vec<String>;

    /// Returns the name of the last sample read, if samples have names, such as an image's path.
    fn sample_name(&self) -> Option<&str> {
        None
    }

    /// Returns the names of the columns that identify a forecast: its series and its time.
    fn key_names(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the values of [`Self::key_names`] for the last sample read. Unknown ones are empty.
    fn keys(&self) -> Vec<String> {
        Vec::new()
    }

    /// Looks up a column by name or 1-based number, for [`Self::field`]. The column need not be an
    /// input of the model.
    ///
    /// # Errors
    /// Returns an error that lists the available columns.
    fn find_column(&self, name: &str) -> Result<usize, DataError>;

    /// Returns the text of a column for the last sample read.
    fn field(&self, column: usize) -> &str;

    /// Returns the model's inputs as the user knows them. Every feature belongs to one of them.
    fn inputs(&self) -> Vec<Input>;

    /// Returns the name of each feature, such as `length` or `colour=red`.
    fn feature_names(&self) -> Vec<String>;

    /// Returns `(factor, offset)` for each feature, such that `feature * factor + offset` is in the
    /// units of the data.
    fn feature_units(&self) -> Vec<(f64, f64)>;
}

/// The outcome of reading a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Row {
    /// The row's features were appended.
    Read,
    /// The row has no features, because it is empty or because the model drops rows with missing
    /// values. Training skipped such rows too. In a time series, the rows before the first complete
    /// window have no features either.
    Dropped,
}

/// One input of a model: a column, or a region of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    /// The display name.
    pub name: String,
    /// The indices of the features that the input determines.
    pub features: Vec<usize>,
    /// Whether the features encode a category, as one-hot values or as an index.
    pub is_categorical: bool,
}
