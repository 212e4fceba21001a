//! Continues evenly spaced times beyond the end of a series. Only notations without ambiguity are
//! continued: ISO dates, quarters and integers.

use time::{Date, Month};

/// The number of times that must be evenly spaced. It spans a weekend, which business days skip.
pub(in crate::formats::csv) const NUM_RECENT_TIMES: usize = 8;

const DAY_S: i64 = 86_400;

/// Returns the time `horizon` steps after the last of `times`.
pub(in crate::formats::csv) fn extrapolate(times: &[String], horizon: i64) -> Option<String> {
    let last = times.last()?;
    let next = |count: &dyn Fn(&str) -> Option<i64>| {
        let counts: Vec<i64> = times
            .iter()
            .map(|time| count(time))
            .collect::<Option<_>>()?;
        let step = counts.get(1)? - counts[0];
        let is_even = step > 0 && counts.windows(2).all(|pair| pair[1] - pair[0] == step);
        is_even.then(|| counts[counts.len() - 1] + step * horizon)
    };
    if let Some(number) = next(&integer) {
        return Some(number.to_string());
    }
    if let Some(quarters) = next(&quarters) {
        return Some(format!("{}Q{}", quarters / 4, quarters % 4 + 1));
    }
    if let Some(months) = next(&months) {
        let year = i32::try_from(months / 12).ok()?;
        let month = Month::try_from((months % 12 + 1) as u8).ok()?;
        let start = format!("{year}-{:02}", month as u8);
        let is_month_end = |time: &String| {
            date(time)
                .and_then(Date::next_day)
                .is_some_and(|next| next.day() == 1)
        };
        if times.iter().all(is_month_end) {
            return Some(format!("{start}-{}{}", month.length(year), last.get(10..)?));
        }
        if times.iter().all(|time| time.get(7..) == last.get(7..)) {
            return Some(start + last.get(7..)?);
        }
    }
    let total_s = next(&seconds)?;
    let day = Date::from_julian_day((total_s / DAY_S).try_into().ok()?).ok()?;
    // Midnight may be written without its time.
    let longest = times.iter().max_by_key(|time| time.len())?;
    let mut text = format!(
        "{day}{}{:02}:{:02}:{:02}",
        longest.get(10..11).unwrap_or_default(),
        total_s / 3600 % 24,
        total_s / 60 % 60,
        total_s % 60
    );
    text.truncate(longest.len());
    Some(text)
}

fn number(text: &str) -> Option<i64> {
    text.parse::<u32>().ok().map(i64::from)
}

/// Parses a year, a counter or a Unix time, but not a date such as `202412` or `20241231`.
fn integer(text: &str) -> Option<i64> {
    number(text).filter(|_| !matches!(text.len(), 6 | 8))
}

fn quarters(text: &str) -> Option<i64> {
    let (year, quarter) = text.split_once('Q')?;
    Some(4 * number(year)? + number(quarter)? - 1)
}

fn months(text: &str) -> Option<i64> {
    let month =
        number(text.get(4..7)?.strip_prefix('-')?).filter(|month| (1..=12).contains(month))?;
    Some(12 * number(text.get(..4)?)? + month - 1)
}

fn date(text: &str) -> Option<Date> {
    let months = months(text)?;
    let month = Month::try_from((months % 12 + 1) as u8).ok()?;
    Date::from_calendar_date((months / 12) as i32, month, text.get(8..10)?.parse().ok()?).ok()
}

fn seconds(text: &str) -> Option<i64> {
    let mut total_s = i64::from(date(text)?.to_julian_day()) * DAY_S;
    let clock = text.get(11..).unwrap_or("0");
    for (part, unit_s) in clock.splitn(3, ':').zip([3600, 60, 1]) {
        total_s += number(part)? * unit_s;
    }
    Some(total_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_even_and_unambiguous_times_continue() {
        for (times, expected) in [
            ("2007,2008", Some("2010")),
            ("2023Q2,2023Q3", Some("2024Q1")),
            ("2023-10,2023-11", Some("2024-01")),
            ("2023-11-01,2023-12-01", Some("2024-02-01")),
            ("2023-11-30,2023-12-31", Some("2024-02-29")),
            ("2024-02-27,2024-02-28", Some("2024-03-01")),
            (
                "2023-12-31 23:00:00,2024-01-01",
                Some("2024-01-01 02:00:00"),
            ),
            ("2024-01-04,2024-01-05,2024-01-08", None),
            ("20240130,20240131", None),
            ("01/02/2024,01/03/2024", None),
        ] {
            let times = Vec::from_iter(times.split(',').map(str::to_owned));
            assert_eq!(extrapolate(&times, 2).as_deref(), expected, "{times:?}");
        }
    }
}
