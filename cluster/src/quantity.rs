//! Parses and formats the durations and sizes in job files and queue policies.

const UNITS_MS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

/// The longest accepted duration, 100 years, so that sums of times cannot overflow.
pub const MAX_DURATION_MS: u64 = 36_500 * 86_400_000;

/// Parses a duration such as `90s`, `1.5h` or `2d12h`, or Slurm's `[DAYS-]HH:MM:SS`.
///
/// # Errors
/// Returns the expected format. A number without a unit is refused: Slurm reads it as minutes, and
/// most other tools as seconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, &'static str> {
    let ms = if text.contains(':') {
        clock_time_ms(text)
    } else {
        sum_of_units_ms(text)
    };
    ms.filter(|ms| *ms <= MAX_DURATION_MS).ok_or(
        "expected a duration of at most 100 years, such as \"90s\", \"30m\", \"2h\", \"7d\" or \
         \"1-12:00:00\"",
    )
}

fn clock_time_ms(text: &str) -> Option<u64> {
    let (days, time) = text.split_once('-').unwrap_or(("0", text));
    let parts: Vec<&str> = std::iter::once(days).chain(time.split(':')).collect();
    if parts.len() != 4 {
        return None;
    }
    let parts = parts.into_iter().zip(UNITS_MS);
    parts
        .map(|(part, (_, unit_ms))| Some(u64::from(part.parse::<u32>().ok()?) * unit_ms))
        .sum()
}

fn sum_of_units_ms(mut text: &str) -> Option<u64> {
    let mut total_ms = 0u64;
    loop {
        let (number, rest) = split_number(text)?;
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let (_, unit_ms) = UNITS_MS.iter().find(|(name, _)| *name == unit.trim())?;
        total_ms = total_ms.checked_add((number * *unit_ms as f64).round() as u64)?;
        if rest.is_empty() {
            return Some(total_ms);
        }
        text = rest;
    }
}

/// Formats a duration in the form that [`parse_duration_ms`] accepts, such as `1h30m`.
#[must_use]
pub fn format_duration_ms(mut ms: u64) -> String {
    let mut text = String::new();
    for (unit, unit_ms) in UNITS_MS {
        if ms >= unit_ms {
            text += &format!("{}{unit}", ms / unit_ms);
            ms %= unit_ms;
        }
    }
    if text.is_empty() { "0s".into() } else { text }
}

/// Parses a size such as `500MB` or `2GiB`.
///
/// # Errors
/// Returns the expected format.
pub fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    let bytes = split_number(text).and_then(|(number, unit)| {
        let unit = unit.trim().to_ascii_lowercase();
        let power = |units: [&'static str; 5]| (0..).zip(units).find(|(_, name)| *name == unit);
        let decimal = power(["b", "kb", "mb", "gb", "tb"]).map(|(power, _)| 1000u64.pow(power));
        let binary = power(["b", "kib", "mib", "gib", "tib"]).map(|(power, _)| 1024u64.pow(power));
        Some((number * decimal.or(binary)? as f64) as u64)
    });
    bytes.ok_or("expected a size such as \"500MB\" or \"20GiB\"")
}

/// Parses the memory of a rank or a worker.
///
/// # Errors
/// Returns the expected format.
pub fn parse_memory_bytes(text: &str) -> Result<u64, &'static str> {
    let bytes = parse_bytes(text).ok();
    (bytes.filter(|bytes| ((1 << 20)..=(1 << 50)).contains(bytes)))
        .ok_or("expected a size from 1MiB to 1024TiB, such as \"500MB\" or \"4GiB\"")
}

/// Formats a size with a binary unit, such as `1.5GiB`. Rounds down to two decimals, so that a
/// request for the result fits in `bytes`.
#[must_use]
pub fn format_memory(bytes: u64) -> String {
    let (unit, shift) = match bytes >> 30 {
        0 => ("MiB", 20),
        _ => ("GiB", 30),
    };
    let hundredths: u128 = (u128::from(bytes) * 100) >> shift;
    format!("{}{unit}", hundredths as f64 / 100.0)
}

/// Parses a number of CPUs, and returns it in thousandths.
///
/// # Errors
/// Returns the expected format.
pub fn parse_millicpus(text: &str) -> Result<u64, &'static str> {
    match text.trim_matches('"').parse::<f64>() {
        Ok(cpus) if (0.01..=100_000.0).contains(&cpus) => Ok((cpus * 1000.0).round() as u64),
        _ => Err("expected a number from 0.01 to 100000, such as 0.5 or 4"),
    }
}

/// Formats thousandths of a CPU in the form that [`parse_millicpus`] accepts.
#[must_use]
pub fn format_cpus(millicpus: u64) -> String {
    (millicpus as f64 / 1000.0).to_string()
}

fn split_number(text: &str) -> Option<(f64, &str)> {
    let (number, rest) = text.split_at(text.find(|c| !is_numeric(c))?);
    Some((number.parse().ok()?, rest))
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_or_the_form_of_a_clock() {
        for (text, seconds) in [
            ("0s", 0),
            ("90s", 90),
            ("1.5h", 5_400),
            ("2d 12h", 216_000),
            ("01:30:00", 5_400),
            ("1-12:00:00", 129_600),
        ] {
            let ms = seconds * 1000;
            assert_eq!(parse_duration_ms(text), Ok(ms), "{text}");
            assert_eq!(parse_duration_ms(&format_duration_ms(ms)), Ok(ms));
        }
        for text in ["", "90", "h", "-1h", "1:30", "1e9s", "1x", "1h5", "40000d"] {
            assert!(parse_duration_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn requests_are_bounded_and_formatted_without_rounding_up() {
        assert_eq!(
            parse_millicpus("0.25").map(format_cpus),
            Ok("0.25".to_owned())
        );
        assert_eq!(format_memory((2 << 30) - 1), "1.99GiB");
        for text in ["", "0", "-1", "nan", "inf", "1e9", "1kB", "2000TiB"] {
            assert!(
                parse_millicpus(text).is_err() && parse_memory_bytes(text).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        assert_eq!(parse_bytes("1.5 kB"), Ok(1_500));
        assert_eq!(parse_bytes("2GiB"), Ok(2 << 30));
        for text in ["", "10", "GB", "-1GB", "1 parsec"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }
}
