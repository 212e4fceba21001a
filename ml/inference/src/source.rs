//! Opens the labelled samples that an evaluation reads: a job's validation set, or new data.

use std::collections::BTreeMap;
use std::path::Path;

use muster_data::formats::csv::count_dropped_rows;
use muster_data::{DataError, DataHints, DataSpec, Row, SampleReader, digest_data, inspection};
use muster_trainer::{Dataset, LearnerError, keys};

use crate::chunks::{self, Chunk};
use crate::{Error, Model};

/// The samples to evaluate.
#[derive(Clone, Copy, Debug)]
pub enum Samples<'a> {
    /// The validation set of the model's training job, whose data file is at this path.
    HeldOut(&'a Path),
    /// All samples in a file.
    All(&'a Path),
}

impl<'a> Samples<'a> {
    /// Returns the path of the data.
    #[must_use]
    pub fn path(self) -> &'a Path {
        let (Self::HeldOut(path) | Self::All(path)) = self;
        path
    }
}

/// Opened samples.
pub(crate) enum Source<'a> {
    /// Samples that are converted while they are read.
    Reader(Box<dyn SampleReader + 'a>),
    /// The validation set of samples in the cache.
    Cached(Dataset, DataSpec),
}

impl<'a> Source<'a> {
    pub(crate) fn open(model: &'a Model, samples: Samples<'a>) -> Result<Self, Error> {
        match samples {
            Samples::All(path) if model.card().vocabulary.is_none() => {
                let reader = model.open_samples(path)?;
                reader.expect_labels()?;
                Ok(Self::Reader(reader))
            }
            _ => {
                let spec = data_spec(model, samples)?;
                Ok(Self::Cached(Dataset::load(&spec)?, spec))
            }
        }
    }

    pub(crate) fn chunks<'b>(
        &'b mut self,
        model: &'b Model,
    ) -> Box<dyn Iterator<Item = Result<Chunk, DataError>> + 'b> {
        match self {
            Self::Reader(reader) => Box::new(chunks::reader_chunks(
                model,
                &mut **reader,
                None,
                |reader, labels| reader.read_label(labels),
            )),
            Self::Cached(dataset, _) => Box::new(chunks::validation_chunks(dataset)),
        }
    }

    /// Returns the number of table rows that the job dropped before it split its data.
    pub(crate) fn num_dropped_by_job(&self) -> Result<u64, DataError> {
        match self {
            Self::Cached(dataset, spec) if spec.format.name == "csv" => count_dropped_rows(
                &spec.source,
                &spec.parse_settings,
                num_samples(dataset, spec),
            ),
            _ => Ok(0),
        }
    }
}

/// Returns the number of samples in a job's data.
pub(crate) fn num_samples(dataset: &Dataset, spec: &DataSpec) -> u64 {
    // Without a holdout, the validation set is the training set.
    dataset.train_len() + dataset.validation_len() * u64::from(spec.holdout > 0.0)
}

/// Returns the names of the samples with these row numbers, or nothing if samples have no names.
pub(crate) fn sample_names(
    model: &Model,
    samples: Samples<'_>,
    rows: &[u64],
) -> Result<BTreeMap<u64, String>, Error> {
    let card = model.card();
    let mut names = BTreeMap::new();
    // The rows of a table have no names.
    let Some(last) = rows.iter().max().filter(|_| card.inputs.is_none()) else {
        return Ok(names);
    };
    let Some(mut reader) = card.open_samples(samples.path())? else {
        return Ok(names);
    };
    let wanted = std::collections::BTreeSet::from_iter(rows);
    let mut row = 0;
    let mut features = Vec::new();
    let mut labels = Vec::new();
    while row < *last {
        features.clear();
        labels.clear();
        let (Some(outcome), Some(name)) = (reader.read(&mut features)?, reader.sample_name())
        else {
            break;
        };
        // A job numbers only the samples that it uses.
        if matches!(samples, Samples::All(_))
            || outcome == Row::Read && reader.read_label(&mut labels)?
        {
            row += 1;
            if wanted.contains(&row) {
                names.insert(row, name.to_owned());
            }
        }
    }
    Ok(names)
}

/// Returns a data spec whose validation set is the requested samples.
fn data_spec(model: &Model, samples: Samples<'_>) -> Result<DataSpec, Error> {
    let path = samples.path();
    let mut card = model.card().clone();
    card.settings
        .insert(keys::data::SOURCE.to_string(), String::new());
    let spec = DataSpec {
        source: path.to_owned(),
        ..DataSpec::from_table(&card.table()).map_err(LearnerError::from)?
    };
    let digest = digest_data(path, spec.image_rules())?;
    match samples {
        Samples::HeldOut(_) if digest == spec.digest && (0.0..1.0).contains(&spec.holdout) => {
            Ok(spec)
        }
        Samples::HeldOut(_) => Err(Error::Unsuitable(format!(
            "{}: this is not the file that the model was trained on; pass that file with \
             --validation, or omit --validation to evaluate any file",
            path.display()
        ))),
        Samples::All(_) => {
            let hints = DataHints {
                encoding: model.requested_encoding.clone(),
                num_classes: card.vocabulary,
                ..DataHints::for_format(spec.format)
            };
            Ok(DataSpec {
                parse_settings: inspection::inspect_file(path, &digest, &hints)?.parse_settings,
                digest,
                holdout: 1.0,
                ..spec
            })
        }
    }
}
