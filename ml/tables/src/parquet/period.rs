//! The periods of pandas, which are stored as counts since 1970.

use crate::text::{self, NANOS_PER_DAY};

/// The length of a period.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Period {
    Year,
    Quarter,
    Month,
    /// A week that ends this many days after a Sunday.
    Week(i128),
    BusinessDay,
    /// This many nanoseconds.
    Fixed(i128),
}

impl Period {
    /// Parses a frequency such as `M`, `15min` or `W-SUN`. A multiple does not affect the count.
    pub(super) fn named(frequency: &str) -> Option<Self> {
        let (unit, anchor) = frequency.split_once('-').unwrap_or((frequency, "SUN"));
        Some(match unit.trim_start_matches(char::is_numeric) {
            "Y" | "A" => Self::Year,
            "Q" => Self::Quarter,
            "M" => Self::Month,
            "W" => {
                let days = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
                Self::Week(days.iter().position(|day| *day == anchor)? as i128)
            }
            "B" => Self::BusinessDay,
            "D" => Self::Fixed(NANOS_PER_DAY),
            "h" | "H" => Self::Fixed(3_600_000_000_000),
            "min" | "T" => Self::Fixed(60_000_000_000),
            "s" | "S" => Self::Fixed(1_000_000_000),
            "ms" | "L" => Self::Fixed(1_000_000),
            "us" | "U" => Self::Fixed(1_000),
            "ns" | "N" => Self::Fixed(1),
            _ => return None,
        })
    }

    /// Formats a period. One that is shorter than a month is written as its start.
    pub(super) fn format(self, count: i128) -> String {
        let year = |per_year: i128| 1970 + count.div_euclid(per_year);
        // 1970 began three days after a Monday.
        let since_monday = |days: i128| text::timestamp((days - 3) * NANOS_PER_DAY);
        match self {
            Self::Year => year(1).to_string(),
            Self::Quarter => format!("{}Q{}", year(4), count.rem_euclid(4) + 1),
            Self::Month => format!("{}-{:02}", year(12), count.rem_euclid(12) + 1),
            Self::Week(end) => since_monday(7 * (count - 1) + end),
            Self::BusinessDay => {
                since_monday(7 * (count + 3).div_euclid(5) + (count + 3).rem_euclid(5))
            }
            Self::Fixed(nanos) => text::timestamp(count * nanos),
        }
    }
}
