//! Determines a job's objective, and infers the preprocessing that goes with it.
//!
//! There are two steps:
//!
//! 1. The job's keys and its model family narrow the objective down to some [`Candidates`].
//! 2. [`infer`] reads the table, and chooses one of them.

use std::path::Path;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Override};
use muster_data::formats::csv::{self, ParserVersion};
use muster_data::inspection::{Inspection, Role, find_cached};
use muster_data::{DataHints, Objective, quoted_list};
use muster_models::{FAMILIES, Family};
use muster_trainer::{keys, warning};

use crate::error::Error;
use crate::shape::pixel_layout;

/// The settings that a job leaves to its table.
#[derive(Debug, Default)]
pub(crate) struct Inferred {
    /// The keys that guide the final inspection.
    pub(crate) overrides: Vec<Override>,
    /// The shape of a sample, if the rows are images.
    pub(crate) image_shape: Option<[usize; 3]>,
    /// The final inspection, if the job needs no further keys.
    pub(crate) inspection: Option<Inspection>,
    /// Notices for the user, one line each.
    pub(crate) notices: Vec<String>,
}

/// Returns the job's family. An unknown family is reported elsewhere.
pub(crate) fn family(draft: &JobDraft) -> Option<&'static dyn Family> {
    let mut families = FAMILIES.iter().copied();
    families.find(|family| Some(family.name()) == draft.text(keys::model::FAMILY))
}

/// The objectives that a job can have, as far as is known before its data is read.
pub(crate) struct Candidates<'a> {
    draft: &'a JobDraft,
    /// Most preferred first. There is at least one.
    objectives: Vec<Objective>,
}

impl<'a> Candidates<'a> {
    /// Narrows the objective down: to `data.objective` if it is set, and otherwise to those that
    /// both the family and the other data keys allow.
    pub(crate) fn of(draft: &'a JobDraft) -> Self {
        let objectives = if let Some(name) = draft.text(keys::data::OBJECTIVE) {
            // An unknown objective is reported elsewhere.
            vec![Objective::named(name).unwrap_or_default()]
        } else {
            let supported = family(draft).map_or(&Objective::ALL[..], Family::objectives);
            match required_by_data_keys(draft) {
                Some(objective) if supported.contains(&objective) => vec![objective],
                // The error then names the key that does not fit the family.
                Some(_) => supported[..1].to_vec(),
                None => supported.to_vec(),
            }
        };
        Self { draft, objectives }
    }

    /// Returns all candidates, most preferred first.
    pub(crate) fn into_vec(self) -> Vec<Objective> {
        self.objectives
    }

    /// Returns the `data.objective` to add to a job that lacks it, if only one candidate is left.
    /// Classification is the default, so it is added only if a data key asks for regression.
    pub(crate) fn setting_if_decided(&self) -> Option<Override> {
        let [objective] = self.objectives[..] else {
            return None;
        };
        let is_set = self.draft.value(keys::data::OBJECTIVE).is_some();
        let is_default = objective == Objective::Classification
            && required_by_data_keys(self.draft) != Some(Objective::Regression);
        (!is_set && !is_default).then(|| setting(objective))
    }

    /// Returns a stand-in with which the job's other keys can be validated before the data decides:
    /// the first candidate that allows the job's `train.best` and `data.holdout`.
    pub(crate) fn placeholder(&self) -> Objective {
        let best_metric = self.draft.text(keys::train::BEST);
        let holdout = self.draft.value(keys::data::HOLDOUT);
        let has_validation_set = ![Value::Integer(0), Value::Number(0.0)]
            .iter()
            .any(|zero| holdout == Some(zero));
        let fits = |objective: &Objective| {
            best_metric.is_none_or(|metric| objective.metrics().contains(&metric))
                && (has_validation_set || *objective == Objective::Unsupervised)
        };
        let mut objectives = self.objectives.iter().copied();
        objectives.find(fits).unwrap_or(self.objectives[0])
    }
}

/// Returns the objective that a key such as `data.targets` or `data.num_classes` belongs to, if the
/// job sets one.
fn required_by_data_keys(draft: &JobDraft) -> Option<Objective> {
    let is_set = |key| {
        draft
            .value(key)
            .is_some_and(|value| *value != Value::Integer(0))
    };
    let regression_keys = [
        keys::data::TARGETS.path(),
        keys::data::NUM_TARGETS.path(),
        keys::data::WINDOW.path(),
        keys::data::HORIZON.path(),
    ];
    if regression_keys.into_iter().any(is_set) {
        Some(Objective::Regression)
    } else {
        is_set(keys::data::NUM_CLASSES.path()).then_some(Objective::Classification)
    }
}

/// Returns the override that sets `data.objective`.
pub(crate) fn setting(objective: Objective) -> Override {
    Override::inferred(keys::data::OBJECTIVE, objective.name())
}

/// Infers the objective and the preprocessing of a table. The result depends only on the job and the
/// file, so a job that resumes gets the same settings. Adds nothing to a classification job, unless
/// its family scales inputs by default.
pub(crate) fn infer(
    source: &Path,
    digest: &str,
    draft: &JobDraft,
    hints: &DataHints,
) -> Result<Inferred, Error> {
    let mut inferred = Inferred::default();
    let always_scales = family(draft).is_some_and(Family::scales_inputs_by_default);
    let mut hints = DataHints {
        objectives: Candidates::of(draft).into_vec(),
        ..hints.clone()
    };
    let may_classify = hints.objectives.contains(&Objective::Classification);
    if *hints.format != csv::FORMAT {
        return Ok(inferred);
    }
    if always_scales || !may_classify {
        hints.parser_version.get_or_insert(ParserVersion::INFERRED);
    }
    let survey = find_cached(source, digest, &hints)?;
    if survey.objective == Objective::Classification && !always_scales {
        inferred.inspection = Some(survey);
        return Ok(inferred);
    }
    let is_unset = |key| draft.value(key).is_none();
    let mut set = |key, value: &str| {
        if is_unset(key) {
            inferred.overrides.push(Override::inferred(key, value));
        }
    };
    set(keys::data::OBJECTIVE.path(), survey.objective.name());
    set(
        keys::data::PARSER_VERSION.path(),
        &(ParserVersion::INFERRED as u8).to_string(),
    );
    if is_unset(keys::data::STANDARDIZE.path()) && is_unset(keys::data::SCALE.path()) {
        match pixel_layout(&survey) {
            Some((shape, brightest)) => {
                set(keys::data::SCALE.path(), &brightest.to_string());
                inferred.image_shape = Some(shape);
            }
            None => set(keys::data::STANDARDIZE.path(), "true"),
        }
    }
    let incomplete = incomplete_features(&survey);
    if is_unset(keys::data::MISSING.path()) && !incomplete.is_empty() {
        set(keys::data::MISSING.path(), "mean");
        inferred.notices.push(warning!(
            Unknowable,
            "missing values in {} are replaced by the column's mean; set data.missing to \
             confirm or change that",
            quoted_list(&incomplete)
        ));
    }
    if survey.replaces_classification && !always_scales {
        inferred.notices.push(warning!(
            Unknowable,
            "the label is a quantity, so the objective is regression; set data.objective = \
             \"classification\" to read its values as classes"
        ));
    }
    inferred.inspection = inferred.overrides.is_empty().then_some(survey);
    Ok(inferred)
}

/// Returns the names of the feature columns that have missing values.
fn incomplete_features(inspection: &Inspection) -> Vec<String> {
    let columns = inspection.columns.iter();
    let incomplete = columns
        .filter(|column| matches!(column.role, Role::Number | Role::Text) && column.missing > 0);
    incomplete.map(|column| column.name.clone()).collect()
}
