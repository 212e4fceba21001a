//! The contents of an evaluation report, which are the same in every output format.

use std::collections::BTreeMap;

use muster_data::BASELINES;
use muster_inference::evaluate::{Evaluation, Samples};
use muster_inference::groups::Groups;
use muster_inference::subset::{Importance, Noise};
use muster_inference::{Error, Model, Objective, OutputKind};
use muster_job::keys;

use crate::render::report::forecast_problem;

const ADVICE: &str = "train longer, or check that the inputs determine the";

/// A classifier with at least this AUC tells the classes apart, whatever its loss.
const MIN_USEFUL_AUC: f64 = 0.7;

/// The results of `muster evaluate`.
pub(super) struct Report<'a> {
    pub(super) model: &'a Model,
    pub(super) samples: Samples<'a>,
    pub(super) evaluation: Evaluation,
    /// See [`Evaluation::metrics`].
    pub(super) metrics: BTreeMap<String, f64>,
    /// The file names of the worst rows, by row number. Empty for tables.
    pub(super) files: BTreeMap<u64, String>,
    pub(super) groups: Option<Groups>,
    pub(super) importance: Option<Importance>,
    pub(super) noise: Option<Noise>,
}

/// The result of the best constant prediction for the evaluated rows.
pub(super) enum Baseline<'a> {
    MajorityClass { class: &'a str, accuracy: f64 },
    Mean { rmse: f64 },
}

impl<'a> Report<'a> {
    pub(super) fn new(
        model: &'a Model,
        samples: Samples<'a>,
        evaluation: Evaluation,
    ) -> Result<Self, Error> {
        Ok(Self {
            model,
            samples,
            metrics: evaluation.metrics(),
            files: evaluation.worst_names(model, samples)?,
            evaluation,
            groups: None,
            importance: None,
            noise: None,
        })
    }

    pub(super) fn is_language_model(&self) -> bool {
        self.model.card().vocabulary.is_some()
    }

    /// Describes the evaluated samples, such as `30 validation rows`.
    pub(super) fn describe_samples(&self) -> String {
        let holdout = self.model.card().settings.get(keys::data::HOLDOUT.path());
        let set = match self.samples {
            Samples::All(_) => "",
            _ if holdout.is_some_and(|text| text.parse() == Ok(0.0)) => " training",
            Samples::HeldOut(_) => " validation",
        };
        let unit = if self.is_language_model() {
            "tokens"
        } else {
            "rows"
        };
        format!("{}{set} {unit}", self.evaluation.num_samples)
    }

    /// Describes the subset of the samples that an analysis used.
    pub(super) fn describe_subset(&self, len: usize) -> String {
        match self.evaluation.num_samples {
            total if total == len as u64 => format!("all {total} rows"),
            total => format!("{len} random rows of {total}"),
        }
    }

    /// Describes the rows that were not evaluated, if there are any.
    pub(super) fn describe_skipped(&self) -> Option<String> {
        let evaluation = &self.evaluation;
        let inputs = self.model.card().inputs.as_ref();
        let is_series = inputs.is_some_and(|inputs| inputs.series.is_some());
        match (evaluation.num_incomplete, evaluation.num_dropped_by_job) {
            (0, 0) => None,
            (number @ 1.., _) if is_series => Some(format!(
                "skipped for lack of a full window or a value to forecast: {number}"
            )),
            (0, number) => Some(format!(
                "rows that the job dropped because of missing values: {number}"
            )),
            (number, _) => Some(format!("skipped because of missing values: {number}")),
        }
    }

    /// Returns the names of an unsupervised model's scores.
    pub(super) fn score_names(&self) -> Vec<&'static str> {
        let outputs = self.model.outputs().iter();
        let scores = outputs.filter(|output| output.kind == OutputKind::Score);
        scores.map(|output| output.name).collect()
    }

    /// Returns the metric names of the naive forecasts that are available.
    pub(super) fn forecast_baselines(&self) -> impl Iterator<Item = &'static str> {
        let names = BASELINES.into_iter().map(|(name, _)| name);
        names.filter(|name| self.metrics.contains_key(*name))
    }

    /// Returns the names of the metrics to show, most important first.
    pub(super) fn metric_names(&self) -> Vec<&'static str> {
        match self.model.objective() {
            Objective::Classification => vec!["accuracy", "loss"],
            Objective::Regression => ["rmse", "mae", "r2"]
                .into_iter()
                .chain(self.forecast_baselines())
                .collect(),
            Objective::Unsupervised => self.score_names(),
        }
    }

    /// Returns the label and formatted value of each overall metric.
    pub(super) fn summary(&self) -> Vec<(&'static str, String)> {
        let mut names = self.metric_names();
        names.extend((self.model.objective() == Objective::Regression).then_some("loss"));
        let metric = |name| (label(name), format_metric(name, self.metrics.get(name)));
        let mut summary: Vec<_> = names.into_iter().map(metric).collect();
        let auc = self.evaluation.auc();
        summary.extend(auc.map(|auc| ("AUC", format_metric("auc", Some(&auc)))));
        if self.is_language_model() {
            let perplexity = self.evaluation.loss().exp();
            summary.push(("perplexity", format!("{perplexity:.2}")));
        }
        summary
    }

    pub(super) fn baseline(&self) -> Option<Baseline<'a>> {
        if let Some((class, accuracy)) = self.evaluation.majority_class() {
            let class = &self.model.card().classes[class];
            return Some(Baseline::MajorityClass { class, accuracy });
        }
        let targets = self.evaluation.targets();
        let sum: f64 = targets.iter().map(|target| target.deviation).sum();
        let rmse = sum / targets.len() as f64;
        (!targets.is_empty()).then_some(Baseline::Mean { rmse })
    }

    /// Returns a warning for each prediction that is no better than a constant. Rows with a single
    /// class or value give no warning, because no model could beat that constant.
    pub(super) fn warnings(&self) -> Vec<String> {
        if let Some((_, accuracy)) = self.evaluation.majority_class() {
            return Vec::from_iter(self.classifier_warning(accuracy));
        }
        let names = self.model.card().targets.iter();
        let targets = names.zip(self.evaluation.targets());
        let useless = targets.filter(|(_, target)| target.r2.is_some_and(|r2| r2 <= 0.0));
        let warnings = useless.map(|(name, target)| {
            format!(
                "the model does no better than always predicting the mean of {name:?} (RMSE {} \
                 against {}); {ADVICE} target",
                number(target.rmse),
                number(target.deviation)
            )
        });
        warnings.chain(self.forecast_warnings()).collect()
    }

    /// Compares a classifier's loss with that of the class frequencies. Accuracy would not do: if a
    /// class is rare, even a good model may never find it more likely than not.
    fn classifier_warning(&self, majority_accuracy: f64) -> Option<String> {
        let evaluation = &self.evaluation;
        let loss = evaluation.loss();
        let baseline = evaluation.class_entropy();
        if majority_accuracy == 1.0 || loss < baseline {
            return None;
        }
        let losses = format!("loss {loss:.4} against {baseline:.4}");
        let separates_classes = match evaluation.auc() {
            Some(auc) => auc >= MIN_USEFUL_AUC,
            None => evaluation.accuracy() > majority_accuracy,
        };
        Some(if separates_classes {
            format!(
                "the model tells the classes apart, but its probabilities are worse than the class \
                 frequencies ({losses}); check for overfitting, or whether the classes had other \
                 frequencies in training"
            )
        } else {
            format!(
                "the model does no better than always predicting the class frequencies ({losses}); \
                 {ADVICE} class"
            )
        })
    }

    /// Returns a warning for each target that a naive forecast predicts at least as well.
    fn forecast_warnings(&self) -> impl Iterator<Item = String> {
        let names = self.model.card().targets.iter();
        names
            .zip(self.evaluation.targets())
            .filter_map(|(name, target)| {
                let problem = forecast_problem(target.rmse, target.baselines)?;
                Some(format!("for {name:?}, {problem}"))
            })
    }
}

/// Returns the display name of a metric.
pub(super) fn label(metric: &str) -> &str {
    match metric {
        "rmse" => "RMSE",
        "mae" => "MAE",
        "last_value_rmse" => "last-value RMSE",
        "seasonal_rmse" => "seasonal RMSE",
        "r2" => "R²",
        name => name,
    }
}

/// Formats the value of a metric, or a dash if it is undefined.
pub(super) fn format_metric(metric: &str, value: Option<&f64>) -> String {
    match (metric, value) {
        (_, None) => "-".to_owned(),
        ("accuracy", Some(value)) => percent(*value),
        ("loss" | "r2" | "auc", Some(value)) => format!("{value:.4}"),
        (_, Some(value)) => number(*value),
    }
}

pub(super) fn percent(fraction: f64) -> String {
    format!("{:.2} %", 100.0 * fraction)
}

/// Formats a number of any magnitude.
pub(super) fn number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        0.001..0.01 => format!("{value:.5}"),
        0.01..1e3 => format!("{value:.4}"),
        1e3..1e12 => format!("{value:.1}"),
        _ => format!("{value:.3e}"),
    }
}
