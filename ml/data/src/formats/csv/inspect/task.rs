//! Chooses a table's objective, and the columns that a model learns to predict.

use super::evidence::Evidence;
use super::guess::{self, ColumnKind, MIN_IMAGE_COLUMNS};
use super::label::{self, Classes, WEAK_LABEL_NAMES};
use super::series::{Timeline, find_time_column};
use super::targets;
use crate::error::DataError;
use crate::formats::csv::options::RegressionRule;
use crate::formats::csv::settings::ParseSettings;
use crate::objective::Objective;
use crate::parser_version::ParserVersion;

/// In a time series with other features, integers with a smaller range are classes, such as ratings.
const MIN_COUNT_RANGE: f64 = 6.0;

/// The objective of a table, and its label.
pub(super) struct Task {
    pub(super) objective: Objective,
    /// The class column or the target columns. For unsupervised learning, the label column that is
    /// left out, if there is one.
    pub(super) labels: Vec<usize>,
    /// The classes. Empty for other objectives.
    pub(super) classes: Classes,
    /// Whether regression was chosen although the rules for classification accept the table.
    pub(super) replaces_classification: bool,
}

impl Task {
    fn new(objective: Objective, labels: Vec<usize>) -> Self {
        Self {
            objective,
            labels,
            classes: Classes::default(),
            replaces_classification: false,
        }
    }

    /// Returns the number of classes or targets.
    pub(super) fn num_outputs(&self) -> u32 {
        match self.objective {
            Objective::Classification => self.classes.count,
            _ => self.predicted().len() as u32,
        }
    }

    /// Returns the columns that the model predicts.
    pub(super) fn predicted(&self) -> &[usize] {
        match self.objective {
            Objective::Unsupervised => &[],
            _ => &self.labels,
        }
    }
}

impl Evidence<'_> {
    /// Chooses among the objectives that the job allows.
    pub(super) fn choose(&self, settings: &ParseSettings) -> Result<Task, DataError> {
        let task = self.choose_from_columns();
        let may_forecast = self.options.version >= ParserVersion::V3
            && self.options.allows(Objective::Regression)
            && self.options.allows_series()
            && self.options.targets.is_empty();
        let class_column = match &task {
            Ok(task) if may_forecast && task.objective == Objective::Classification => {
                Some(task.labels[0])
            }
            Err(_) if may_forecast => None,
            _ => return task,
        };
        match self.forecast_target(settings, class_column)? {
            Some(target) => Ok(Task::new(Objective::Regression, vec![target])),
            None => task,
        }
    }

    /// Returns the target of a time series whose small counts or series names look like classes.
    fn forecast_target(
        &self,
        settings: &ParseSettings,
        class_column: Option<usize>,
    ) -> Result<Option<usize>, DataError> {
        let dialect = self.dialect;
        let table = self.table;
        let target = match (self.options.label, self.candidates.preferred.first()) {
            (Some(_), named) => named.copied(),
            (None, Some(_)) => None,
            (None, None) => {
                targets::guess(dialect, table).or_else(|| targets::last_numeric(dialect, table))
            }
        };
        let is_usable = |target: &usize| {
            table.columns[*target].num_strings == 0
                && find_time_column(dialect, table, &[*target]).is_some()
        };
        let Some(target) = target.filter(is_usable) else {
            return Ok(None);
        };
        let timeline = Timeline::read(self, settings, &[target])?;
        let column = &table.columns[target];
        let min_range = if timeline.has_only_targets(table, 1) {
            2.0
        } else {
            MIN_COUNT_RANGE
        };
        let is_forecast = timeline.scan.steps.is_monotonic()
            && timeline.series(table, 1, self.options).is_some()
            && class_column.is_none_or(|label| label == target || timeline.uses(label))
            && (!column.is_integer || column.max - column.min >= min_range);
        Ok(is_forecast.then_some(target))
    }

    fn choose_from_columns(&self) -> Result<Task, DataError> {
        match Objective::ALL.map(|objective| self.options.allows(objective)) {
            [true, true, _] => self.classification_or_regression(),
            [true, false, true] => self.classification_or_unsupervised(),
            [false, true, _] => self.regression(),
            [false, false, true] => Ok(self.unsupervised()),
            [_, false, false] => self.classification(self.class_column()?),
        }
    }

    fn kind_of(&self, index: usize) -> ColumnKind {
        ColumnKind::from_profile(&self.table.columns[index], self.table.num_rows)
    }

    fn class_column(&self) -> Result<usize, DataError> {
        let is_new_job = self.options.regression_rule == RegressionRule::Quantities;
        if label::should_guess_from_contents(self.options) {
            if is_new_job && self.has_label_before_binary_pixels() {
                Ok(0)
            } else {
                guess::choose(self.path, self.dialect, self.table, self.candidates)
            }
        } else {
            label::choose(self.path, self.table, self.candidates, self.options)
        }
    }

    fn classification(&self, label: usize) -> Result<Task, DataError> {
        Ok(Task {
            classes: label::extract_classes(self.path, &self.table.columns[label], self.options)?,
            ..Task::new(Objective::Classification, vec![label])
        })
    }

    fn regression(&self) -> Result<Task, DataError> {
        let targets = match (self.options.targets, self.options.label) {
            ([], Some(_)) => self.candidates.preferred.clone(),
            ([], None) => vec![targets::guess(self.dialect, self.table).ok_or_else(|| {
                let problem = "no column looks like a regression target; select a numeric column \
                               with data.label, or several with data.targets";
                DataError::label(self.path, problem)
            })?],
            (names, _) => targets::find(self.dialect, names)
                .map_err(|problem| DataError::unsuitable(self.path, problem))?,
        };
        Ok(Task::new(Objective::Regression, targets))
    }

    fn classification_or_regression(&self) -> Result<Task, DataError> {
        let dialect = self.dialect;
        let table = self.table;
        let is_continuous = |index: usize| targets::is_continuous(table, index);
        let continuous_target = || {
            let task = self.regression().ok();
            task.filter(|task| task.labels.iter().all(|index| is_continuous(*index)))
        };
        let label = match self.class_column() {
            Ok(label) => label,
            Err(error) => {
                // A label with a single class is a mistake, not a reason to predict another column.
                let last = table.columns.iter().rposition(|column| !column.is_empty());
                let may_be_label = dialect.names.is_none()
                    || WEAK_LABEL_NAMES
                        .iter()
                        .any(|name| dialect.find_name(name) == last);
                let has_bad_label = may_be_label
                    && last.is_some_and(|last| table.columns[last].is_constant_text())
                    || (self.candidates.preferred.iter()).any(|index| !is_continuous(*index));
                let is_usable = !has_bad_label && table.num_rows >= 4;
                return continuous_target().filter(|_| is_usable).ok_or(error);
            }
        };
        let classification = match self.classification(label) {
            Ok(task) => task,
            Err(error) => {
                return continuous_target()
                    .filter(|_| is_continuous(label))
                    .ok_or(error);
            }
        };
        // A first column that was chosen only for its position yields to a column such as "price".
        let is_positional = self.options.label.is_none()
            && label != table.last_varying_column()
            && !self.candidates.preferred.contains(&label)
            && !self.candidates.possible.contains(&label);
        let has_named_target = is_positional && targets::find_named(dialect, table).is_some();
        let prefers_regression = match self.options.regression_rule {
            RegressionRule::Rejected => false,
            RegressionRule::RareValues => {
                targets::has_rare_values(table, label) || has_named_target && is_continuous(label)
            }
            RegressionRule::Quantities => {
                targets::is_quantity(dialect, table, label) || has_named_target
            }
        };
        Ok(match continuous_target().filter(|_| prefers_regression) {
            Some(task) => Task {
                replaces_classification: true,
                ..task
            },
            None => classification,
        })
    }

    fn classification_or_unsupervised(&self) -> Result<Task, DataError> {
        if self.options.label.is_some() {
            return self.classification(self.class_column()?);
        }
        let unsupervised = self.unsupervised();
        // Some pixel of an unlabelled image always looks like a class.
        let may_have_label = !unsupervised.labels.is_empty() || !is_image(self.dialect.width);
        let label = self.class_column().ok();
        let label = label.filter(|label| {
            may_have_label && !targets::is_quantity(self.dialect, self.table, *label)
        });
        label.map_or(Ok(unsupervised), |label| self.classification(label))
    }

    fn unsupervised(&self) -> Task {
        let label = match (self.options.label, self.options.columns) {
            (Some(_), _) => self.candidates.preferred.first().copied(),
            (None, []) => self.evident_label(),
            (None, _) => None,
        };
        Task::new(Objective::Unsupervised, Vec::from_iter(label))
    }

    /// Returns a column that is a label beyond reasonable doubt: by its name, as the only text among
    /// numbers, or as the one column that is not a pixel.
    fn evident_label(&self) -> Option<usize> {
        let width = self.dialect.width;
        let num_features = self.options.num_features;
        if width == 1 || num_features == Some(width) {
            return None;
        }
        if let Some(named) = self.candidates.preferred.first() {
            return Some(*named);
        }
        let last = self.table.last_varying_column();
        let columns = self.table.columns.iter();
        let num_text_columns = columns.filter(|column| column.num_strings > 0).count();
        if self.kind_of(last) == ColumnKind::ClassNames && num_text_columns == 1 {
            return Some(last);
        }
        if !is_image(width - 1) && num_features != Some(width - 1) {
            return None;
        }
        if self.has_label_before_binary_pixels() {
            Some(0)
        } else {
            self.class_column().ok()
        }
    }

    /// Whether the first column holds classes, followed by an image whose black and white pixels
    /// look like two classes too.
    fn has_label_before_binary_pixels(&self) -> bool {
        self.candidates.preferred.is_empty()
            && is_image(self.dialect.width - 1)
            && matches!(
                self.kind_of(0),
                ColumnKind::Indices | ColumnKind::ClassNames
            )
            && self.table.columns[1..].iter().all(|pixel| {
                pixel.num_strings == 0 && pixel.is_integer && pixel.min >= -1.0 && pixel.max <= 1.0
            })
    }
}

/// Whether this many values form a square image with one or three channels.
fn is_image(num_values: usize) -> bool {
    let is_square =
        |channels: usize| (num_values / channels).isqrt().pow(2) * channels == num_values;
    num_values >= MIN_IMAGE_COLUMNS && (is_square(1) || is_square(3))
}
