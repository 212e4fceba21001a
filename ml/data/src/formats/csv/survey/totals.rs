//! Recognizes totals and subtotals, by comparing a row with the sums of the rows above it. A word
//! alone is not enough, because `Total loss` may be a category.

use std::collections::{BTreeSet, HashMap, VecDeque};

use crate::formats::csv::cell::{parse_any_number, parse_number};
use crate::formats::csv::records::Record;
use crate::formats::csv::settings::Separator;
use crate::formats::csv::thousands::{find_separator, ungroup};

const WORDS: [&str; 14] = [
    "total",
    "totals",
    "subtotal",
    "sum",
    "average",
    "mean",
    "summe",
    "gesamt",
    "zwischensumme",
    "totale",
    "totaal",
    "Итого",
    "合計",
    "合计",
];

/// The number of earlier totals after which a sum may start, as with nested groups.
const MAX_STARTS: usize = 64;
/// The number of distinct captions that are tracked.
const MAX_CAPTIONS: usize = 1 << 16;
/// A total without a caption needs this many rows, so that it is unlikely to match by chance.
const MIN_UNNAMED_ROWS: u64 = 8;

/// The running sums of a table, and the totals that were found.
pub(super) struct Totals {
    separator: Separator,
    declared: BTreeSet<u64>,
    /// The sum and the largest magnitude of each column, without the totals.
    sums: Vec<f64>,
    peaks: Vec<f64>,
    /// The values of `sums` at the latest totals.
    starts: VecDeque<Vec<f64>>,
    num_rows: u64,
    num_rows_since_total: u64,
    lines: Vec<u64>,
    captions: HashMap<String, Caption>,
    /// The latest row, if it counts as a total only at the end of the table.
    if_last: Option<u64>,
}

/// The rows that share a text such as `North total`.
#[derive(Default)]
struct Caption {
    /// The lines that equal a sum.
    lines: Vec<u64>,
    num_others: usize,
    last_line: u64,
}

impl Totals {
    /// `declared` has the lines that the file marks as totals.
    pub(super) fn new(width: usize, separator: Separator, declared: BTreeSet<u64>) -> Self {
        Self {
            separator,
            declared,
            sums: vec![0.0; width],
            peaks: vec![0.0; width],
            starts: VecDeque::new(),
            num_rows: 0,
            num_rows_since_total: 0,
            lines: Vec::new(),
            captions: HashMap::new(),
            if_last: None,
        }
    }

    /// Adds the next row, and returns whether it seems to be a total.
    pub(super) fn add(&mut self, record: &Record) -> bool {
        let mut numbers = Vec::new();
        let mut caption = None;
        for (index, field) in record.fields().enumerate().take(self.sums.len()) {
            match self.parse(field) {
                Some(value) => numbers.push((index, value)),
                None if words(field).any(is_total_word) => caption = Some(field),
                None => {}
            }
        }
        self.if_last = None;
        let is_total =
            if self.declared.contains(&record.line) || self.check_unnamed(record, &numbers) {
                self.lines.push(record.line);
                true
            } else {
                caption.is_some_and(|caption| self.check_named(record.line, caption, &numbers))
            };
        if is_total {
            self.starts.push_front(self.sums.clone());
            self.starts.truncate(MAX_STARTS);
            self.num_rows_since_total = 0;
            return true;
        }
        for (index, value) in numbers {
            self.sums[index] += value;
            self.peaks[index] = self.peaks[index].max(value.abs());
        }
        self.num_rows += 1;
        self.num_rows_since_total += 1;
        false
    }

    /// Returns the lines of the totals, and those of single rows that are only named as one.
    pub(super) fn finish(mut self) -> (Vec<u64>, Vec<u64>) {
        let mut doubtful = Vec::new();
        self.lines.extend(self.if_last);
        for (text, caption) in self.captions {
            let is_plain =
                words(&text).all(|word| is_total_word(word) || word.eq_ignore_ascii_case("grand"));
            if caption.lines.len() > caption.num_others {
                self.lines.extend(caption.lines);
            } else if caption.num_others == 1 && is_plain {
                doubtful.push(caption.last_line);
            }
        }
        self.lines.sort_unstable();
        self.lines.dedup();
        doubtful.retain(|line| Some(*line) != self.if_last);
        doubtful.sort_unstable();
        (self.lines, doubtful)
    }

    fn parse(&self, field: &str) -> Option<f64> {
        let plain = match self.separator {
            Separator::Comma => parse_number(field, false),
            _ => parse_any_number(field),
        };
        plain.or_else(|| parse_any_number(&ungroup(field, find_separator(field))))
    }

    /// Counts the numbers that equal their column's sum, from the start that fits the most.
    fn count_sums(&self, numbers: &[(usize, f64)], tolerance: f64) -> usize {
        let count_from = |start: Option<&Vec<f64>>| {
            let is_sum = |&&(index, value): &&(usize, f64)| {
                let sum = self.sums[index] - start.map_or(0.0, |start| start[index]);
                (value - sum).abs() < tolerance * value.abs()
            };
            numbers.iter().filter(is_sum).count()
        };
        self.starts
            .iter()
            .map(Some)
            .map(count_from)
            .fold(count_from(None), usize::max)
    }

    /// Checks for exact sums that are far beyond the other values of their columns.
    fn check_unnamed(&mut self, record: &Record, numbers: &[(usize, f64)]) -> bool {
        let is_large = |(index, value): &(usize, f64)| value.abs() > 3.0 * self.peaks[*index];
        let large = Vec::from_iter(numbers.iter().copied().filter(is_large));
        if self.num_rows < MIN_UNNAMED_ROWS || large.is_empty() {
            return false;
        }
        let num_sums = self.count_sums(&large, 1e-6);
        self.if_last = (num_sums > 0).then_some(record.line);
        num_sums > 1 || num_sums == numbers.len() && record.fields().any(str::is_empty)
    }

    /// Checks that half of the numbers are sums. They may have been rounded for display.
    fn check_named(&mut self, line: u64, text: &str, numbers: &[(usize, f64)]) -> bool {
        if self.captions.len() == MAX_CAPTIONS {
            return false;
        }
        let num_nonzero = numbers.iter().filter(|(_, value)| *value != 0.0).count();
        let num_sums = self.count_sums(numbers, 1e-3);
        // Two ordinary rows often share some of their numbers.
        let required = if self.num_rows_since_total == 1 {
            num_nonzero
        } else {
            num_nonzero.div_ceil(2)
        };
        let is_total = num_sums >= required.max(1);
        let caption = self.captions.entry(text.to_owned()).or_default();
        caption.last_line = line;
        if is_total {
            caption.lines.push(line);
        } else {
            caption.num_others += 1;
        }
        is_total
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphabetic())
        .filter(|word| !word.is_empty())
}

fn is_total_word(word: &str) -> bool {
    WORDS.iter().any(|other| word.eq_ignore_ascii_case(other))
}
