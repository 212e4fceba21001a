//! Formats the cells of a sheet as CSV fields.

use calamine::{Data, ExcelDateTime};

use crate::declarations::Rules;
use crate::text;

/// The type of a cell's value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Number,
    Text,
    Duration,
    Other,
}

/// Returns a cell's field and type. The first string of a sheet is always quoted.
pub(super) fn format(value: &Data, rules: Rules<'_>, is_first: bool) -> (String, Kind) {
    let string = if is_first { text::quoted } else { text::string };
    if let Some(seconds) = duration_s(value).filter(|_| rules != Rules::Stored) {
        let millis = (seconds * 1000.0).round();
        return ((millis / 1000.0).to_string(), Kind::Duration);
    }
    match value {
        Data::Empty => (String::new(), Kind::Other),
        Data::Int(number) => (number.to_string(), Kind::Number),
        Data::Float(number) => (number.to_string(), Kind::Number),
        Data::Bool(flag) => (text::boolean(*flag), Kind::Other),
        Data::String(text) => (string(text), Kind::Text),
        Data::DateTimeIso(text) if rules != Rules::Stored => {
            let time = text.trim_end_matches("T00:00:00").replace('T', " ");
            (string(&time), Kind::Other)
        }
        Data::DateTimeIso(text) | Data::DurationIso(text) => (string(text), Kind::Other),
        Data::DateTime(time) => (format_time(time), Kind::Other),
        Data::Error(error) => (string(&error.to_string()), Kind::Other),
    }
}

fn duration_s(value: &Data) -> Option<f64> {
    match value {
        Data::DateTime(time) if time.is_duration() => Some(time.as_f64() * 86_400.0),
        // The form is `PT36H30M00S`.
        Data::DurationIso(text) => {
            let (sign, rest) = text.split_once('P')?;
            let rest = rest.replace('T', "");
            let mut seconds = 0.0;
            for part in rest.split_inclusive(char::is_alphabetic) {
                let mut units =
                    [('D', 86_400.0), ('H', 3600.0), ('M', 60.0), ('S', 1.0)].into_iter();
                let (letter, unit_s) = units.find(|(letter, _)| part.ends_with(*letter))?;
                seconds += part.trim_end_matches(letter).parse::<f64>().ok()? * unit_s;
            }
            Some(if sign == "-" { -seconds } else { seconds })
        }
        _ => None,
    }
}

/// Formats a date or a time of day. A duration stays a number of days.
fn format_time(time: &ExcelDateTime) -> String {
    let days = time.as_f64();
    let nanos = (days * 86_400_000.0).round() as i128 * 1_000_000;
    match days {
        _ if time.is_duration() => days.to_string(),
        0.0..1.0 => text::time_of_day(nanos),
        // Excel has no dates before 1900, but other programs count backwards from 1899-12-30.
        ..0.0 => text::timestamp(nanos - 25_569 * text::NANOS_PER_DAY),
        _ => {
            let (year, month, day, ..) = time.to_ymd_hms_milli();
            text::with_time(
                format!("{year}-{month:02}-{day:02}"),
                nanos % text::NANOS_PER_DAY,
            )
        }
    }
}
