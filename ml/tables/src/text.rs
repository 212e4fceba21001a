//! Formats values as CSV fields, in the spelling of pandas.

pub(crate) const NANOS_PER_DAY: i128 = 86_400_000_000_000;

/// Formats a string, with quotes only if it needs them.
pub(crate) fn string(text: &str) -> String {
    let needs_quotes = b",\"\n\r".iter().any(|byte| text.as_bytes().contains(byte));
    if needs_quotes {
        quoted(text)
    } else {
        text.to_owned()
    }
}

/// Formats a string with quotes. A first row needs them, so that a name such as `[kg]` does not
/// look like the start of another file type.
pub(crate) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

pub(crate) fn boolean(value: bool) -> String {
    if value { "True" } else { "False" }.to_owned()
}

/// Formats a duration as a number of seconds.
pub(crate) fn duration(nanos: i128) -> String {
    (nanos as f64 / 1e9).to_string()
}

/// Formats a time of day, given in nanoseconds since midnight.
pub(crate) fn time_of_day(nanos: i128) -> String {
    let seconds = nanos / 1_000_000_000;
    let time = format!(
        "{:02}:{:02}:{:02}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    );
    match nanos % 1_000_000_000 {
        0 => time,
        fraction => format!("{time}.{fraction:09}"),
    }
}

/// Appends the time of day to a date, unless it is midnight.
pub(crate) fn with_time(date: String, nanos: i128) -> String {
    match nanos {
        0 => date,
        _ => format!("{date} {}", time_of_day(nanos)),
    }
}

/// Formats a time, given in nanoseconds since 1970. Databases store "infinity" as a time beyond the
/// year 9999, which becomes a missing value.
pub(crate) fn timestamp(nanos: i128) -> String {
    const JULIAN_DAY_OF_1970: i128 = 2_440_588;
    let day = i32::try_from(nanos.div_euclid(NANOS_PER_DAY) + JULIAN_DAY_OF_1970).ok();
    let date = day.and_then(|day| time::Date::from_julian_day(day).ok());
    date.map_or(String::new(), |date| {
        with_time(date.to_string(), nanos.rem_euclid(NANOS_PER_DAY))
    })
}
