//! A model that was made again from its description and its parameters.

use std::fmt;
use std::path::Path;

use muster_data::formats::csv::{MAX_PREPARED, NewRows};
use muster_models::families::{Decoder, family_of};
use muster_models::saved::{Matched, for_pytorch};
use muster_models::{Computing, Family, SampleShape, build_model, options};
use muster_tensor::{Device, Var};
use muster_trainer::chain::{Chain, Parameters};
use muster_trainer::checkpoint::{self, Card, Named, SavedModel, Which};
use muster_trainer::job::Table;
use muster_trainer::recipe::Precision;
use muster_trainer::{Batch, Learner, LearnerError, Metrics, passage};

use crate::Error;

/// A trained model, whole in memory.
pub struct Model {
    saved: SavedModel,
    card: Card,
    family: &'static dyn Family,
    options: Table,
    samples: SampleShape,
    learner: Box<dyn Learner>,
    parameters: Parameters,
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Model({}, step {})", self.card.family, self.card.step)
    }
}

/// What a classifier makes of samples, `[samples, classes]` each.
pub(crate) struct Scores {
    logits: Vec<f32>,
    log_probabilities: Vec<f32>,
    num_classes: usize,
}

impl Scores {
    /// For each sample the class with the highest score, of equal ones the first, and the logarithms of all probabilities.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (usize, &[f32])> {
        let highest = |row: &[f32]| {
            (0..row.len()).fold(0, |best, at| if row[at] > row[best] { at } else { best })
        };
        self.logits
            .chunks_exact(self.num_classes)
            .map(highest)
            .zip(self.log_probabilities.chunks_exact(self.num_classes))
    }
}

impl Model {
    /// Opens a file, or the newest checkpoint in a job's folder.
    ///
    /// # Errors
    /// Where that is damaged, or does not say what it is.
    pub fn open(path: &Path, which: Which) -> Result<Self, Error> {
        let mut saved = SavedModel::open(path, which)?;
        let card = saved.card.take().ok_or_else(|| {
            saved.fault(match saved.is_pytorch {
                true => "the file does not say what model it is; expected one of `muster export`: \
                     others are for model.from in a job",
                false => "the checkpoint does not say what model it is, as those of programs and of earlier builds do not; \
                          a job of a model says it with its next checkpoint: raise train.steps or train.epochs",
            })
        })?;
        let table = card.table();
        let family = family_of(&table).map_err(|error| saved.fault(error))?;
        // They come from a file, and are judged as those of a job are.
        let own = family.options().iter();
        let own: Vec<String> = own
            .filter_map(|key| {
                Some(format!(
                    "{}={}",
                    key.name,
                    table.get(&format!("model.{}", key.name))?
                ))
            })
            .collect();
        let own: Vec<&str> = own.iter().map(String::as_str).collect();
        let options = options(family.name(), &own).map_err(|error| saved.fault(error))?;
        let samples = SampleShape {
            shape: card.shape.clone(),
            num_classes: card
                .vocabulary
                .map_or(card.classes.len(), |size| size as usize),
        };
        if samples.num_classes < 2
            || samples.shape.contains(&0)
            || card.vocabulary.is_some() == (card.inputs.is_some() || !card.classes.is_empty())
        {
            return Err(saved
                .fault("its description contradicts itself; copy or export it anew")
                .into());
        }
        let mut on = Computing::on(Device::Host);
        if table.get("train.precision") == Some("bf16") {
            on.precision = Precision::Bf16;
        }
        let learner = build_model(&options, &samples, &on).map_err(|error| saved.fault(error))?;
        let chain = chain_of(&*learner);
        let matched = Matched::whole(&saved, family, chain.layout())?;
        let values = chain
            .layout()
            .entries()
            .iter()
            .filter_map(|entry| matched.values(entry));
        let parameters = passage::parameters(chain, values.enumerate());
        // The files may go from here on.
        saved.tensors.clear();
        Ok(Self {
            saved,
            card,
            family,
            options,
            samples,
            learner,
            parameters,
        })
    }

    /// What it says of itself.
    #[must_use]
    pub fn card(&self) -> &Card {
        &self.card
    }

    /// Writes it as one file, with Muster's names and shapes or with PyTorch's.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn export(&self, path: &Path, pytorch: bool) -> Result<(), Error> {
        let mut tensors = Vec::new();
        for (number, entry) in self.learner.layout().entries().iter().enumerate() {
            let values = self
                .parameters
                .get(number)
                .into_vec()
                .map_err(LearnerError::from)?;
            match pytorch {
                true => tensors.extend(for_pytorch(self.family, entry, values)),
                false => tensors.push(Named::new(
                    entry.name.clone(),
                    entry.shape.clone(),
                    values.into(),
                )),
            }
        }
        Ok(checkpoint::export(
            path,
            Card {
                pytorch,
                ..self.card.clone()
            },
            tensors,
        )?)
    }

    /// The rows of a table as its inputs.
    pub(crate) fn rows<'a>(&'a self, path: &'a Path) -> Result<NewRows<'a>, Error> {
        let inputs = self.card.inputs.as_ref().ok_or_else(|| {
            self.saved.fault(match self.card.vocabulary {
                Some(_) => format!(
                    "this is a {:?}, which goes on with texts and has no classes; \
                     use muster sample",
                    self.family.name()
                ),
                None => format!(
                    "a model of more than {MAX_PREPARED} features does not keep its columns; \
                     export it, and prepare rows yourself"
                ),
            })
        })?;
        Ok(NewRows::open(path, inputs, &self.card.classes)?)
    }

    /// `rows` are the numbers of the samples, for a refusal.
    pub(crate) fn scores(&self, batch: &Batch, rows: &[u64]) -> Result<Scores, LearnerError> {
        let (chain, num_classes) = (chain_of(&*self.learner), self.samples.num_classes);
        let mut scores = Scores {
            logits: Vec::new(),
            log_probabilities: Vec::new(),
            num_classes,
        };
        if !rows.is_empty() {
            let logits = chain.infer(0..chain.sections().len(), &self.parameters, batch, None)?;
            scores.log_probabilities =
                Var::from(logits.clone()).log_softmax().value().into_vec()?;
            scores.logits = logits.into_vec()?;
        }
        match scores
            .log_probabilities
            .iter()
            .position(|value| !value.is_finite())
        {
            Some(at) => Err(LearnerError(format!(
                "the model gives NaN or an infinity for row {}; expected values of the size that it learnt from",
                rows[at / num_classes]
            ))),
            None => Ok(scores),
        }
    }

    pub(crate) fn measure(&self, batch: &Batch) -> Result<Metrics, LearnerError> {
        chain_of(&*self.learner).measure(0, &self.parameters, batch, None)
    }

    /// One that has read nothing.
    pub(crate) fn decoder(&self) -> Result<Box<dyn Decoder>, Error> {
        let decoder = self
            .family
            .decoder(&self.options, &self.samples, &self.parameters);
        let fault = format!(
            "this is a model of the family {:?}, which tells classes apart and writes no text; use muster predict",
            self.family.name()
        );
        Ok(decoder.ok_or_else(|| self.saved.fault(fault))?)
    }

    pub(crate) fn samples(&self) -> &SampleShape {
        &self.samples
    }
}

fn chain_of(learner: &dyn Learner) -> &dyn Chain {
    learner.chain().expect("invariant: every family is a chain")
}
