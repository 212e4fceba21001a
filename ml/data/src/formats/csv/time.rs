//! Recognizes dates, and checks that the values of a time column increase.

pub(super) mod calendar;
pub(super) mod future;

use std::cmp::Ordering;

use super::cell::parse_any_number;

/// The message for a blank line in a series that has only one column.
pub(super) const BLANK_LINE_PROBLEM: &str = "a blank line leaves a gap in the time series; fill in \
     the value, for example by interpolation, or remove the line if no value is missing";

/// Common names for a time column, most reliable first.
pub(super) const TIME_NAMES: [&str; 5] = ["timestamp", "datetime", "date", "ds", "year"];

/// Names for a time column that features have too, such as `T` for a temperature.
pub(super) const WEAK_TIME_NAMES: [&str; 9] = [
    "time", "period", "step", "t", "quarter", "month", "week", "day", "hour",
];

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

/// The letters that dates contain besides month names, as in `2024Q1` and `2024-01-31T08:00Z`.
const MARKERS: [&str; 6] = ["t", "z", "q", "m", "w", "utc"];

/// The number of notations that [`reorder`] supports.
const NUM_NOTATIONS: usize = 3;

/// Returns the names of columns that subdivide a time column whose values repeat, longest unit
/// first. Parser version 3 adds the abbreviations.
pub(super) fn subdivision_names(with_abbreviations: bool) -> impl Iterator<Item = &'static str> {
    let names = "quarter qtr month week day hour hr time minute".split(' ');
    names.filter(move |name| with_abbreviations || !matches!(*name, "qtr" | "hr"))
}

/// Returns the message for a row whose time cannot be parsed.
pub(super) fn invalid_time_problem(column_name: &str) -> String {
    format!(
        "the time in {column_name} is neither a date nor a number; fix it, or remove the row if it \
         is a total"
    )
}

/// Whether a string is a date or a time of day.
pub(super) fn is_date(text: &str) -> bool {
    parse_time(text).is_some_and(|parts| parts.len() > 1)
}

/// Returns a number, or the numbers of a date in the order written, with a 24-hour clock.
fn parse_time(text: &str) -> Option<Vec<f64>> {
    if let Some(number) = parse_any_number(text) {
        return Some(vec![number]);
    }
    let class = |byte: &u8| (byte.is_ascii_digit(), byte.is_ascii_alphabetic());
    let text = text.to_ascii_lowercase();
    let mut parts = Vec::<f64>::new();
    let mut hour_index = None;
    let mut is_pm = None;
    for run in text.as_bytes().chunk_by(|a, b| class(a) == class(b)) {
        let word = std::str::from_utf8(run).ok()?;
        match class(&run[0]) {
            (true, _) => parts.push(word.parse().ok()?),
            // The hour precedes the first colon, or else the marker.
            _ if matches!(word, ":" | "am" | "pm") => {
                hour_index = hour_index.or(parts.len().checked_sub(1));
                is_pm = is_pm.or((word != ":").then_some(word == "pm"));
            }
            (_, true) if !MARKERS.contains(&word) => {
                let month = MONTHS.iter().position(|month| word.starts_with(month))?;
                parts.push(month as f64 + 1.0);
            }
            _ => {}
        }
    }
    if let Some((index, is_pm)) = hour_index.zip(is_pm) {
        parts[index] = parts[index] % 12.0 + if is_pm { 12.0 } else { 0.0 };
    }
    (!parts.is_empty()).then_some(parts)
}

/// Puts the year first, assuming year-month-day (0), day-month-year (1) or month-day-year (2).
fn reorder(parts: &[f64], notation: usize) -> Vec<f64> {
    let mut parts = parts.to_vec();
    let date_len = parts.len().min(3);
    match notation {
        0 => {}
        1 => parts[..date_len].reverse(),
        _ => parts[..date_len].rotate_right(1),
    }
    parts
}

/// The steps between consecutive values of a time column.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Steps {
    pub(super) num_forward: u64,
    pub(super) num_backward: u64,
    /// The first line whose time is earlier than that of the row before it.
    pub(super) first_backward: Option<u64>,
    /// The first line whose time equals that of the row before it.
    pub(super) first_repeat: Option<u64>,
    /// The first line whose time is neither a number nor a date.
    pub(super) first_invalid: Option<u64>,
}

impl Steps {
    /// Whether the time never repeats or changes its direction.
    pub(super) fn is_monotonic(&self) -> bool {
        self.first_repeat.is_none() && self.num_forward.min(self.num_backward) == 0
    }
}

/// An accumulator of the [`Steps`] of a column, whose date notation is unknown.
#[derive(Debug, Default)]
pub(super) struct TimeOrder {
    /// The time of the previous row, and its subdivisions.
    previous: Option<(Vec<f64>, Vec<f64>)>,
    needs_subdivisions: bool,
    by_notation: [Steps; NUM_NOTATIONS],
}

impl TimeOrder {
    /// Records the next row's time. Its subdivisions, such as a month, order rows with the same time.
    pub(super) fn record<'a>(
        &mut self,
        line: u64,
        text: &str,
        subdivisions: impl IntoIterator<Item = &'a str>,
    ) {
        let Some(time) = parse_time(text) else {
            for steps in &mut self.by_notation {
                steps.first_invalid.get_or_insert(line);
            }
            return;
        };
        let parts: Vec<f64> = subdivisions
            .into_iter()
            .filter_map(parse_time)
            .flatten()
            .collect();
        if let Some((previous, previous_parts)) = &self.previous {
            self.needs_subdivisions |= time == *previous;
            for (notation, steps) in self.by_notation.iter_mut().enumerate() {
                let before = (reorder(previous, notation), previous_parts);
                match (reorder(&time, notation), &parts).partial_cmp(&before) {
                    Some(Ordering::Greater) => steps.num_forward += 1,
                    Some(Ordering::Less) => {
                        steps.num_backward += 1;
                        steps.first_backward.get_or_insert(line);
                    }
                    _ => {
                        steps.first_repeat.get_or_insert(line);
                    }
                }
            }
        }
        self.previous = Some((time, parts));
    }

    /// Returns the steps of several series together.
    pub(super) fn total<'a>(orders: impl Iterator<Item = &'a Self>) -> Steps {
        let earliest = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
        let mut total = Self::default();
        for order in orders {
            for (sum, steps) in total.by_notation.iter_mut().zip(order.by_notation) {
                sum.num_forward += steps.num_forward;
                sum.num_backward += steps.num_backward;
                sum.first_backward = earliest(sum.first_backward, steps.first_backward);
                sum.first_repeat = earliest(sum.first_repeat, steps.first_repeat);
                sum.first_invalid = earliest(sum.first_invalid, steps.first_invalid);
            }
        }
        total.steps()
    }

    /// Whether the time alone is the same in two consecutive rows.
    pub(super) fn needs_subdivisions(&self) -> bool {
        self.needs_subdivisions
    }

    /// Returns the steps in the notation that orders the rows most consistently.
    pub(super) fn steps(&self) -> Steps {
        let notations = self.by_notation.into_iter();
        notations
            .min_by_key(|steps| steps.num_backward.min(steps.num_forward))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_backward(times: &[&str]) -> Option<u64> {
        let mut order = TimeOrder::default();
        for (line, time) in (1..).zip(times) {
            order.record(line, time, []);
        }
        order.steps().first_backward
    }

    #[test]
    fn common_date_notations_are_ordered() {
        for mut times in [
            [
                "2023-12-30",
                "2023-12-31T08:00Z",
                "2024-01-01",
                "2024-02-01",
            ],
            ["30.12.2023", "31.12.2023", "1.1.2024", "1.2.2024"],
            ["12/30/23", "12/31/23", "1/31/24", "2/1/24"],
            ["Nov 1999", "December 1999", "Jan 2000", "Feb 2000"],
            ["1999Q3", "1999Q4", "2000Q1", "2000Q2"],
            ["-1", "0.5", "2", "10"],
        ] {
            assert_eq!(first_backward(&times), None, "{times:?}");
            times.reverse();
            assert_eq!(first_backward(&times), Some(2), "{times:?}");
        }
        assert!(is_date("1949-01") && !is_date("1949") && !is_date("room 1-2"));
    }
}
