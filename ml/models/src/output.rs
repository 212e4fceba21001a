//! Describes the values that a model computes in addition to its class scores or predictions.

/// A group of output values that a model computes for each sample.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// The name in the output of `muster predict`.
    pub name: &'static str,
    /// The number of values.
    pub len: usize,
    /// The meaning of the values.
    pub kind: OutputKind,
}

impl Output {
    pub(crate) fn new(name: &'static str, len: usize, kind: OutputKind) -> Self {
        Self { name, len, kind }
    }
}

/// The meaning of an [`Output`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputKind {
    /// One number whose mean is a metric; lower is better. The first output of an unsupervised
    /// model has this kind, and is its loss.
    Score,
    /// One number.
    Number,
    /// One integer, such as a row of a map.
    Index,
    /// A learned representation of the sample.
    Features,
    /// One value per input feature, on the scale of the preprocessed features.
    Inputs,
    /// One value per regression target, in the units of the data.
    Targets,
}
