//! Calendar rules of parser version 3: dates with words, the spacing of times, and their season.

use std::borrow::Cow;

use super::{MARKERS, NUM_NOTATIONS, parse_time, reorder};

const MONTH_NAMES: &str = "january february march april may june july august september october \
     november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";

/// Ordinal suffixes, prepositions and time zones.
const FILLERS: &str = "st nd rd th of at gmt bst cet cest eet eest ist jst est edt cst cdt mst mdt \
     pst pdt";

const DAY_S: f64 = 86_400.0;

/// Times are regular if this share of their gaps is close to the median. Business days reach 0.8.
const MIN_REGULAR_SHARE: f64 = 0.6;

fn abbreviates(word: &str, names: &str) -> bool {
    word.len() >= 3 && names.split(' ').any(|name| name.starts_with(word))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphabetic());
    words.filter(|word| !word.is_empty())
}

/// Removes the words that do not affect the order of dates, as in `Friday, September 1st, 2023`.
pub(in crate::formats::csv) fn simplify(text: &str) -> Cow<'_, str> {
    if words(text).all(|word| word.len() == 1) {
        return text.into();
    }
    let lowercase = text.to_ascii_lowercase();
    let mut kept = String::new();
    let bytes = lowercase.as_bytes();
    for run in bytes.chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic()) {
        let run = std::str::from_utf8(run).unwrap_or_default();
        let is_filler = abbreviates(run, WEEKDAYS) || FILLERS.split(' ').any(|word| word == run);
        kept += if is_filler { " " } else { run };
    }
    // `date` and `ctime` write the year after the time of day.
    let mut parts: Vec<&str> = kept.split_whitespace().collect();
    if let Some(clock @ 2..) = parts.iter().position(|part| part.contains(':'))
        && parts
            .last()
            .is_some_and(|last| last.len() == 4 && last.parse::<u16>().is_ok())
    {
        parts[clock..].rotate_right(1);
    }
    parts.join(" ").into()
}

/// Whether a string is a date, rather than a category such as `10-19`, `1.2.3` or `market 5`.
pub(in crate::formats::csv) fn is_calendar_date(text: &str) -> bool {
    let text = simplify(text).to_ascii_lowercase();
    let is_month = |word: &str| abbreviates(word, MONTH_NAMES);
    let is_known =
        |word: &str| is_month(word) || MARKERS.contains(&word) || matches!(word, "am" | "pm");
    let Some(parts) = parse_time(&text).filter(|_| words(&text).all(is_known)) else {
        return false;
    };
    let num_months = words(&text).filter(|word| is_month(word)).count();
    let has_year = parts.iter().any(|part| (1500.0..2500.0).contains(part));
    match parts[..] {
        [a, b] => num_months == 1 || has_year && (1.0..=53.0).contains(&a.min(b)),
        _ => {
            // Without a full year, clock times, versions and addresses have such numbers too.
            let is_dotted = text
                .split(' ')
                .next()
                .is_some_and(|date| date.split('.').map(str::len).eq([2, 2, 2]));
            (has_year
                || num_months == 1
                || is_dotted
                || text.matches(['/', '-']).count() >= 2 && text.len() >= 6)
                && (0..NUM_NOTATIONS).any(|notation| seconds(&reorder(&parts, notation)).is_some())
        }
    }
}

/// Converts a year, month, day and optional time of day to seconds since the year 0.
fn seconds(parts: &[f64]) -> Option<f64> {
    let [year, month @ 1.0..=12.0, day @ 1.0..=31.0, ref clock @ ..] = *parts else {
        return None;
    };
    // Years start in March, so that they end with the leap day.
    let (year, month) = if month < 3.0 {
        (year - 1.0, month + 9.0)
    } else {
        (year, month - 3.0)
    };
    let days = (365.25 * year).floor() + (30.6 * month + 0.5).floor() + day;
    let clock = clock.iter().zip([3600.0, 60.0, 1.0]);
    Some(days * DAY_S + clock.map(|(part, unit)| part * unit).sum::<f64>())
}

/// The spacing of the times of a series.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::formats::csv) struct Spacing {
    pub(in crate::formats::csv) is_irregular: bool,
    /// The number of rows in a day, week or year, whichever is the shortest with several rows.
    pub(in crate::formats::csv) season: Option<u32>,
}

impl Spacing {
    /// Measures consecutive rows, each given as its time followed by its subdivisions.
    pub(in crate::formats::csv) fn measure(rows: &[Vec<String>]) -> Self {
        let in_notation = |notation| -> Vec<Vec<f64>> {
            rows.iter()
                .filter_map(|row| parse_row(row, notation))
                .collect()
        };
        let as_dates = (0..NUM_NOTATIONS).filter_map(|notation| {
            let times: Option<Vec<f64>> = in_notation(notation)
                .iter()
                .map(|parts| seconds(parts))
                .collect();
            Gaps::between(&times?)
        });
        if let Some(gaps) = as_dates.max_by(|a, b| a.regular_share.total_cmp(&b.regular_share)) {
            return gaps.spacing(true);
        }
        let times = in_notation(0);
        if times.iter().all(|parts| parts.len() == 2) {
            // A year and its month, quarter or week, in either order.
            let runs = [0, 1]
                .into_iter()
                .flat_map(|part| times.chunk_by(move |a, b| a[part] == b[part]));
            let longest = runs
                .map(<[_]>::len)
                .max()
                .filter(|len| (2..times.len()).contains(len));
            let season = longest.map(|len| if len == 53 { 52 } else { len as u32 });
            return Self {
                is_irregular: false,
                season,
            };
        }
        let numbers = times.concat();
        let is_unix_time = numbers.iter().all(|number| (1e8..1e10).contains(number));
        let gaps = Gaps::between(&numbers).filter(|_| numbers.len() == times.len());
        gaps.map_or_else(Self::default, |gaps| gaps.spacing(is_unix_time))
    }
}

/// Returns the numbers of a time and its subdivisions, with the year first.
fn parse_row(fields: &[String], notation: usize) -> Option<Vec<f64>> {
    let (time, subdivisions) = fields.split_first()?;
    let mut parts = reorder(&parse_time(time)?, notation);
    if let [compact @ 15_000_101.0..25_000_000.0] = parts[..] {
        parts = [compact / 1e4, compact / 100.0 % 100.0, compact % 100.0]
            .map(f64::floor)
            .to_vec();
    }
    parts.extend(
        subdivisions
            .iter()
            .filter_map(|part| parse_time(part))
            .flatten(),
    );
    Some(parts)
}

/// Statistics of the gaps between consecutive times.
struct Gaps {
    median: f64,
    mean: f64,
    /// The share of the gaps that are within 15 % of the median, as the lengths of months are.
    regular_share: f64,
}

impl Gaps {
    fn between(times: &[f64]) -> Option<Self> {
        let mut gaps: Vec<f64> = times
            .windows(2)
            .map(|pair| (pair[1] - pair[0]).abs())
            .collect();
        gaps.sort_by(f64::total_cmp);
        let median = *gaps.get(gaps.len() / 2).filter(|median| **median > 0.0)?;
        let regular = gaps
            .iter()
            .filter(|gap| (**gap / median - 1.0).abs() <= 0.15);
        Some(Self {
            median,
            mean: gaps.iter().sum::<f64>() / gaps.len() as f64,
            regular_share: regular.count() as f64 / gaps.len() as f64,
        })
    }

    fn spacing(&self, is_in_seconds: bool) -> Spacing {
        let is_irregular = self.regular_share < MIN_REGULAR_SHARE;
        let season = match self.median / DAY_S {
            ..1.0 => DAY_S / self.median,
            // The mean gap accounts for weekends without rows.
            1.0 => 7.0 * DAY_S / self.mean,
            days => 365.25 / days,
        };
        let has_season = is_in_seconds && !is_irregular && (1.5..=1440.0).contains(&season);
        Spacing {
            is_irregular,
            season: has_season.then_some(season.round() as u32),
        }
    }
}
