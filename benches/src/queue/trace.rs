//! Reads a job trace: a CSV file with the columns `submit_s,duration_s,gpus,team`.

use std::ops::RangeInclusive;

use muster_cluster::JobName;

const HEADER: &str = "submit_s,duration_s,gpus,team";
/// The limit on times. It keeps sums from overflowing, and catches timestamps since the epoch.
const YEAR_S: u64 = 365 * 86_400;

/// One row of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TraceJob {
    pub(super) submit_s: u64,
    /// The run time on `num_gpus` GPUs.
    pub(super) duration_s: u64,
    pub(super) num_gpus: u32,
    pub(super) team: String,
}

impl TraceJob {
    /// Returns the job's work in GPU-seconds.
    pub(super) fn work(&self) -> u64 {
        self.duration_s * u64::from(self.num_gpus)
    }
}

/// Parses a trace, and orders its jobs by submission time. `file_name` is used in error messages.
pub(super) fn parse(text: &str, file_name: &str, max_gpus: u32) -> Result<Vec<TraceJob>, String> {
    let mut lines = text.trim_start_matches('\u{feff}').lines().zip(1u64..);
    if lines.next().map(|(line, _)| line.trim()) != Some(HEADER) {
        return Err(format!("{file_name}:1: expected the header {HEADER}"));
    }
    let rows = lines.filter(|(line, _)| !line.trim().is_empty());
    let jobs = rows.map(|(line, number)| {
        parse_row(line, max_gpus).map_err(|error| format!("{file_name}:{number}: {error}"))
    });
    let mut jobs = jobs.collect::<Result<Vec<_>, _>>()?;
    if jobs.is_empty() {
        return Err(format!("{file_name}:2: expected at least one job"));
    }
    jobs.sort_by_key(|job| job.submit_s);
    Ok(jobs)
}

fn parse_row(line: &str, max_gpus: u32) -> Result<TraceJob, String> {
    let fields: Vec<&str> = line.split(',').map(str::trim).collect();
    let [submit_s, duration_s, gpus, team] = fields[..] else {
        return Err(format!("found {} fields; expected {HEADER}", fields.len()));
    };
    // Teams follow the naming rule of jobs.
    JobName::new(team).map_err(|error| format!("team: {error}"))?;
    Ok(TraceJob {
        submit_s: integer("submit_s", submit_s, 0..=YEAR_S)?,
        duration_s: integer("duration_s", duration_s, 1..=YEAR_S)?,
        num_gpus: integer("gpus", gpus, 1..=u64::from(max_gpus))? as u32,
        team: team.to_owned(),
    })
}

fn integer(column: &str, text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let value = text.parse().ok().filter(|value| range.contains(value));
    let (min, max) = range.into_inner();
    value.ok_or_else(|| format!("{column} is {text:?}; expected an integer from {min} to {max}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_trace_is_refused_with_file_and_line() {
        for (row, expected) in [
            ("0,60,1", "found 3 fields"),
            ("-1,60,1,a", "submit_s is \"-1\""),
            ("0,0,1,a", "duration_s is \"0\""),
            ("0,60,9,a", "gpus is \"9\"; expected an integer from 1 to 8"),
            ("0,60,1,", "team: invalid name"),
        ] {
            let error = parse(&format!("{HEADER}\n0,60,1,a\n\n{row}\n"), "t.csv", 8).unwrap_err();
            assert!(
                error.starts_with(&format!("t.csv:4: {expected}")),
                "{error}"
            );
        }
        let error = |text| parse(text, "t.csv", 8).unwrap_err();
        assert!(error("0,60,1,a").starts_with("t.csv:1: expected the header"));
        assert_eq!(error(HEADER), "t.csv:2: expected at least one job");
    }
}
