//! Computes a model's metrics for each group of rows that share the value of a column.

use std::collections::{BTreeMap, BTreeSet};

use muster_data::DataError;
use muster_data::formats::csv::{is_missing, parse_unambiguous_number};
use serde::Serialize;

use crate::chunks::{self, Chunk};
use crate::source::{Samples, Source, num_samples};
use crate::totals::Totals;
use crate::{Error, Model};

/// The maximum number of distinct values in a text column.
pub const MAX_GROUPS: usize = 100;

/// A numeric column with more distinct values than this is split into quantile bins.
const MAX_NUMERIC_GROUPS: usize = 20;
const NUM_BINS: usize = 5;

/// The maximum number of values from which the quantiles are estimated.
const MAX_QUANTILE_VALUES: usize = 1 << 17;

/// The name of the group of rows without a value.
const MISSING: &str = "(missing)";

/// A model's metrics for each group of rows.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Groups {
    /// The column, as the user specified it.
    pub column: String,
    /// Whether the groups are quantile bins instead of single values.
    pub is_binned: bool,
    /// The non-empty groups, in the order of their values.
    pub groups: Vec<Group>,
}

/// The metrics of one group of rows.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Group {
    /// The value, or the range of values.
    pub name: String,
    /// The number of rows.
    pub rows: u64,
    /// The metrics, by name.
    pub metrics: BTreeMap<String, f64>,
}

/// The distinct values of a column, collected in bounded memory.
#[derive(Default)]
struct Values {
    /// At most `MAX_GROUPS + 1` of the distinct values.
    distinct: BTreeSet<String>,
    has_text: bool,
    /// Every `2^num_halvings`-th number.
    numbers: Vec<f64>,
    num_halvings: u32,
    num_numbers: u64,
}

/// The rule that assigns a value to a group.
#[derive(Debug, PartialEq)]
enum Grouping {
    Values(Vec<String>),
    /// The lower bounds of all bins but the first. Missing values form an additional group.
    Bins(Vec<f64>),
}

/// Evaluates the samples in groups. `column` is a name or a 1-based number, and need not be an input
/// of the model. The result does not depend on the number of threads.
///
/// # Errors
/// Returns an error if the data is invalid, lacks the column, or has more than [`MAX_GROUPS`]
/// distinct values in a text column.
pub fn evaluate_groups(model: &Model, samples: Samples<'_>, column: &str) -> Result<Groups, Error> {
    let source = Source::open(model, samples)?;
    let mut values = Values::default();
    read(model, &source, samples, column, |chunks| {
        for chunk in chunks {
            let chunk = chunk?;
            fields(&chunk).for_each(|field| values.add(field));
            if values.is_unsuitable() {
                return Err(Error::Unsuitable(format!(
                    "--by {column:?}: the column has text with more than {MAX_GROUPS} distinct \
                     values; choose a column with categories, or with numbers that have no \
                     thousands separators"
                )));
            }
        }
        Ok(())
    })?;
    let grouping = values.into_grouping();
    let names = grouping.names();
    let mut totals = vec![Totals::default(); names.len()];
    let evaluate_chunk = |chunk: &Chunk| {
        let mut totals = BTreeMap::<usize, Totals>::new();
        let predictions = model.infer(&chunk.batch, &chunk.rows, &chunk.references)?;
        let samples = predictions.with_labels(&chunk.batch);
        for ((prediction, label), field) in samples.zip(fields(chunk)) {
            let group = grouping.group_of(field).ok_or_else(Error::data_changed)?;
            let totals = totals.entry(group).or_default();
            totals.add_sample(prediction, label);
        }
        Ok(totals)
    };
    read(model, &source, samples, column, |chunks| {
        chunks::compute(model, chunks, evaluate_chunk, |groups| {
            for (group, sums) in &groups {
                totals[*group].add(sums);
            }
            Ok(())
        })
    })?;
    let groups = names.into_iter().zip(totals).map(|(name, totals)| Group {
        name,
        rows: totals.num_samples,
        metrics: totals.metrics(),
    });
    Ok(Groups {
        column: column.to_owned(),
        is_binned: matches!(grouping, Grouping::Bins(_)),
        groups: groups.filter(|group| group.rows > 0).collect(),
    })
}

/// Passes the samples to `consume`, with the values of `column` as their texts. The cache has only
/// the model's inputs, so a validation set is also read from the job's data.
fn read(
    model: &Model,
    source: &Source<'_>,
    samples: Samples<'_>,
    column: &str,
    consume: impl FnOnce(&mut dyn Iterator<Item = Result<Chunk, DataError>>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut reader = model.open_samples(samples.path())?;
    let column = reader.find_column(column)?;
    let mut validation = match source {
        Source::Cached(dataset, _) => Some(dataset.samples().validation().iter().peekable()),
        Source::Reader(_) => None,
    };
    let mut indices = 0_u64..;
    consume(&mut chunks::reader_chunks(
        model,
        &mut *reader,
        Some(column),
        |reader, labels| {
            if !reader.read_label(labels)? {
                return Ok(false);
            }
            let index = indices.next();
            let rows = validation.as_mut();
            Ok(rows.is_none_or(|rows| rows.next_if(|row| Some(**row) == index).is_some()))
        },
    ))?;
    // The indices of the validation set are meaningful only if both readers find the same samples.
    match source {
        Source::Cached(dataset, spec) if indices.start != num_samples(dataset, spec) => {
            Err(Error::data_changed())
        }
        _ => Ok(()),
    }
}

/// Returns the column's value for each sample of a chunk.
fn fields(chunk: &Chunk) -> impl Iterator<Item = &str> {
    let rows = chunk.rows.iter();
    rows.map(|row| chunk.text(*row).unwrap_or_default().trim())
}

impl Values {
    fn add(&mut self, text: &str) {
        if self.distinct.len() <= MAX_GROUPS && !self.distinct.contains(text) {
            self.distinct.insert(text.to_owned());
        }
        let Some(number) = parse_unambiguous_number(text) else {
            self.has_text |= !is_missing(text);
            return;
        };
        if self.num_numbers.trailing_zeros() >= self.num_halvings {
            self.numbers.push(number);
        }
        self.num_numbers += 1;
        if self.numbers.len() == MAX_QUANTILE_VALUES {
            self.numbers = self.numbers.iter().step_by(2).copied().collect();
            self.num_halvings += 1;
        }
    }

    fn is_unsuitable(&self) -> bool {
        self.has_text && self.distinct.len() > MAX_GROUPS
    }

    fn into_grouping(mut self) -> Grouping {
        let present = self.distinct.iter().filter(|value| !is_missing(value));
        if self.has_text || present.count() <= MAX_NUMERIC_GROUPS {
            let mut values = Vec::from_iter(self.distinct);
            // Numbers come first, and the empty value last.
            let number = |text: &str| parse_unambiguous_number(text).unwrap_or(f64::INFINITY);
            values.sort_by(|a, b| {
                (number(a).total_cmp(&number(b))).then(a.is_empty().cmp(&b.is_empty()))
            });
            return Grouping::Values(values);
        }
        self.numbers.sort_by(f64::total_cmp);
        let numbers = &self.numbers;
        // A bin starts at the first value above a quantile, so that equal values stay together.
        let bounds = (1..NUM_BINS).filter_map(|bin| {
            let quantile = numbers.get((bin * numbers.len() / NUM_BINS).saturating_sub(1))?;
            numbers.get(numbers.partition_point(|number| number <= quantile))
        });
        let mut bounds: Vec<f64> = bounds.copied().collect();
        bounds.dedup();
        Grouping::Bins(bounds)
    }
}

impl Grouping {
    fn names(&self) -> Vec<String> {
        match self {
            Self::Values(values) => {
                let name = |value: &String| match value.as_str() {
                    "" => MISSING.to_owned(),
                    value => value.to_owned(),
                };
                values.iter().map(name).collect()
            }
            Self::Bins(bounds) => {
                let name = |bin: usize| match (bounds[..bin].last(), bounds.get(bin)) {
                    (Some(low), Some(high)) => format!("{low} to < {high}"),
                    (None, Some(high)) => format!("< {high}"),
                    (Some(low), None) => format!(">= {low}"),
                    (None, None) => "all numbers".to_owned(),
                };
                let names = (0..=bounds.len()).map(name);
                names.chain([MISSING.to_owned()]).collect()
            }
        }
    }

    fn group_of(&self, text: &str) -> Option<usize> {
        match self {
            Self::Values(values) => values.iter().position(|value| value == text),
            Self::Bins(bounds) => Some(
                parse_unambiguous_number(text).map_or(bounds.len() + 1, |number| {
                    bounds.partition_point(|bound| *bound <= number)
                }),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(texts: impl IntoIterator<Item = impl ToString>) -> Values {
        let mut values = Values::default();
        for text in texts {
            values.add(&text.to_string());
        }
        values
    }

    #[test]
    fn few_values_form_their_own_groups_in_numeric_order() {
        let names = values(["10", "", "9", "b", "9"]).into_grouping().names();
        assert_eq!(names, ["9", "10", "b", "(missing)"]);
        assert!(values((0..=MAX_GROUPS).map(|id| format!("id{id}"))).is_unsuitable());
    }

    #[test]
    fn thousands_separators_are_not_read_as_decimal_commas() {
        let incomes = values((1..=MAX_GROUPS + 1).map(|income| format!("{income},200")));
        assert!(incomes.is_unsuitable());
        let ages = (1..=30)
            .map(|age| age.to_string())
            .chain(["#N/A".to_owned()]);
        assert!(matches!(values(ages).into_grouping(), Grouping::Bins(_)));
    }

    #[test]
    fn many_numbers_form_quintiles_that_keep_ties_together() {
        let grouping = values(1..=100).into_grouping();
        assert_eq!(grouping, Grouping::Bins(vec![21.0, 41.0, 61.0, 81.0]));
        let groups = ["20,5", "21", "100", "NA"].map(|text| grouping.group_of(text));
        assert_eq!(groups, [0, 1, 4, 5].map(Some));
        let mostly_zeros = values((-200..25).map(|value: i32| value.max(0)));
        assert_eq!(mostly_zeros.into_grouping().names()[..2], ["< 1", ">= 1"]);
    }
}
