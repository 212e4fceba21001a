//! Exports steps as a Parquet file, with null for missing metrics.

use std::fs::File;
use std::io;

use muster_tables::parquet::{self, Values};

use super::names;
use crate::steps::Steps;

pub(super) fn write(file: File, jobs: &[Steps]) -> io::Result<()> {
    let rows = || {
        jobs.iter()
            .flat_map(|steps| steps.rows.iter().map(move |row| (steps, row)))
    };
    let job_names = rows().map(|(steps, _)| steps.job.as_str());
    let step_numbers = rows().map(|(_, row)| row.step.cast_signed());
    let times = rows().map(|(_, row)| row.time);
    let mut columns = vec![
        ("job", Values::Strings(job_names.collect())),
        ("step", Values::Integers(step_numbers.collect())),
        ("time", Values::Floats(times.collect())),
    ];
    for name in names(jobs) {
        let values = rows().map(|(steps, row)| {
            let index = steps.metric_index(name);
            index.map_or(f64::NAN, |index| row.value(index))
        });
        columns.push((name, Values::NullableFloats(values.collect())));
    }
    parquet::write(file, &columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_metric_is_null() {
        let mut steps = Steps::new("a");
        for step in 1..=3 {
            steps.insert(step, 0.0, "m", if step == 3 { 0.5 } else { f64::NAN });
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        write(file.reopen().unwrap(), &[steps]).unwrap();
        let mut csv = Vec::new();
        parquet::to_csv(
            file.reopen().unwrap(),
            muster_tables::Rules::Stored,
            &mut csv,
        )
        .unwrap();
        assert_eq!(
            String::from_utf8(csv).unwrap(),
            "\"job\",\"step\",\"time\",\"m\"\na,1,0.0,\na,2,0.0,\na,3,0.0,0.5\n"
        );
        // A stored NaN would also be read as an empty field.
        let bytes = std::fs::read(file.path()).unwrap();
        assert!(
            !bytes
                .windows(8)
                .any(|value| value == f64::NAN.to_le_bytes())
        );
    }
}
