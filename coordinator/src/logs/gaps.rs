//! Finds the gaps in the sequence numbers of a job's output, and puts notices in their place.

use std::ops::Range;

use muster_cluster::text::format_count;
use muster_proto::v1;

/// Returns the smallest range that covers every line missing between number `from` and the last of
/// `lines`.
pub(super) fn span(lines: &[v1::LogRecord], from: u64) -> Option<Range<u64>> {
    let expected = lines.iter().map(|line| line.seq.saturating_add(1));
    let expected = std::iter::once(from.max(1)).chain(expected);
    let pairs = expected
        .zip(lines)
        .map(|(expected, line)| expected..line.seq);
    let gaps = pairs.filter(|gap| !gap.is_empty());
    gaps.reduce(|first, last| first.start..last.end)
}

/// Returns `lines` with a notice for each gap from number `from` on. The job has printed at least
/// `num_lines`. A notice has the time of the line after it, or `now_s` at the end.
pub(super) fn with_notices(
    lines: impl IntoIterator<Item = v1::LogRecord>,
    from: u64,
    num_lines: u64,
    now_s: f64,
) -> Vec<v1::LogRecord> {
    let mut records = Vec::new();
    let mut next = from.max(1);
    for line in lines {
        records.extend(notice(next..line.seq, line.time));
        next = line.seq.saturating_add(1);
        records.push(line);
    }
    records.extend(notice(next..num_lines.saturating_add(1), now_s));
    records
}

fn notice(gap: Range<u64>, time: f64) -> Option<v1::LogRecord> {
    let num_missing = gap.end.checked_sub(gap.start).filter(|count| *count > 0)?;
    Some(v1::LogRecord {
        time,
        text: format!(
            "missing here: {} of output that no reachable coordinator has; see logs/ in the state \
             directories of the job's workers",
            format_count(num_missing, "line")
        ),
        seq: gap.end - 1,
        num_missing,
        ..v1::LogRecord::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(numbers: &[u64]) -> Vec<v1::LogRecord> {
        let line = |seq: &u64| v1::LogRecord {
            seq: *seq,
            ..Default::default()
        };
        numbers.iter().map(line).collect()
    }

    #[test]
    fn span_covers_all_gaps_before_the_last_line() {
        assert_eq!(span(&lines(&[1, 2, 3]), 0), None);
        assert_eq!(span(&lines(&[]), 0), None);
        assert_eq!(span(&lines(&[3, 4]), 3), None);
        assert_eq!(span(&lines(&[3, 4, 7, 8]), 0), Some(1..7));
    }

    #[test]
    fn every_gap_gets_a_notice_with_its_size() {
        let check = |numbers: &[u64], from, num_lines| {
            let records = with_notices(lines(numbers), from, num_lines, 0.0);
            let summary = records.iter().map(|line| (line.seq, line.num_missing));
            summary.collect::<Vec<_>>()
        };
        assert_eq!(check(&[], 0, 0), []);
        assert_eq!(check(&[], 0, 5), [(5, 5)]);
        assert_eq!(check(&[], 6, 5), [], "a reader gets the notice once");
        assert_eq!(check(&[1, 2], 0, 1), [(1, 0), (2, 0)], "the count lags");
        let expected = [(2, 2), (3, 0), (4, 1), (5, 0), (9, 4)];
        assert_eq!(check(&[3, 5], 0, 9), expected);
    }
}
