//! `muster metrics`: exports per-step metrics for other tools.

mod parquet;
mod tensorboard;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use muster_data::CsvQuoter;
use muster_runs::notice::warning;

use crate::failure::{Failure, Outcome};
use crate::job_handle::JobLookup;
use crate::render::output::{ModelOutput, eprint_line};
use crate::steps::Steps;

/// Export per-step metrics as CSV, Parquet or TensorBoard files
#[derive(Debug, Args)]
#[command(
    after_help = "Each row is a committed step, including any validation that ran after it. The \
     columns of validation metrics are named held_out_NAME. Past runs of \
     `muster train` can be exported too.\n\nExamples: muster metrics digits > \
     digits.csv\n          muster metrics digits digits-2 --parquet runs.parquet\n          \
     muster metrics digits --tensorboard runs; tensorboard --logdir runs"
)]
pub(crate) struct Metrics {
    /// The jobs' names
    #[arg(value_name = "JOB", required = true)]
    jobs: Vec<String>,
    #[command(flatten)]
    lookup: JobLookup,
    /// Write a Parquet file instead of printing CSV
    #[arg(long, value_name = "FILE", conflicts_with = "tensorboard")]
    parquet: Option<PathBuf>,
    /// Write TensorBoard event files, in one subdirectory per job
    #[arg(long, value_name = "FOLDER")]
    tensorboard: Option<PathBuf>,
    /// Prefix names such as =1+1 with an apostrophe, so that spreadsheets do not evaluate them
    #[arg(long, conflicts_with_all = ["parquet", "tensorboard"])]
    spreadsheet: bool,
}

impl Metrics {
    pub(crate) async fn run(self) -> Outcome {
        let jobs = Steps::load_all(&self.lookup, &self.jobs).await?;
        let write_error = |path: &Path| {
            let path = path.display().to_string();
            move |error: io::Error| Failure::failed(format!("cannot write {path}: {error}"))
        };
        if let Some(folder) = &self.tensorboard {
            for steps in &jobs {
                let path = folder.join(&steps.job);
                tensorboard::write(&path, steps).map_err(write_error(&path))?;
            }
            eprint_line(&format!("tensorboard --logdir {}", folder.display()));
        } else if let Some(path) = &self.parquet {
            let file = File::create(path).map_err(write_error(path))?;
            parquet::write(file, &jobs).map_err(write_error(path))?;
        } else {
            let mut quoter = CsvQuoter::new(self.spreadsheet);
            match write_csv(BufWriter::new(ModelOutput::new()), &mut quoter, &jobs) {
                // A closed pipe, as with `head`, is not an error.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    return Err(write_error(Path::new("standard output"))(error));
                }
                _ => {}
            }
            if let Some(warning) = quoter.warning() {
                eprint_line(&warning!(Service, "{warning}"));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the names of all metrics of these jobs, in order of first appearance.
pub(crate) fn names(jobs: &[Steps]) -> Vec<&str> {
    let mut names: Vec<&str> = Vec::new();
    for name in jobs.iter().flat_map(|steps| &steps.names) {
        if !names.contains(&name.as_str()) {
            names.push(name);
        }
    }
    names
}

fn write_csv(mut writer: impl Write, quoter: &mut CsvQuoter, jobs: &[Steps]) -> io::Result<()> {
    let names = names(jobs);
    let header: Vec<String> = names.iter().map(|name| quoter.cell(name)).collect();
    let fixed = ["job", "step", "time"].map(str::to_owned);
    writeln!(writer, "{}", [&fixed[..], &header].concat().join(","))?;
    for steps in jobs {
        let indices: Vec<Option<usize>> =
            names.iter().map(|name| steps.metric_index(name)).collect();
        let job = quoter.cell(&steps.job);
        for row in &steps.rows {
            write!(writer, "{job},{},{}", row.step, row.time)?;
            for index in &indices {
                match index
                    .map(|index| row.value(index))
                    .filter(|value| !value.is_nan())
                {
                    Some(value) => write!(writer, ",{value}")?,
                    None => write!(writer, ",")?,
                }
            }
            writeln!(writer)?;
        }
    }
    writer.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_with_different_metrics_share_a_table() {
        let mut digits = Steps::new("digits");
        digits.insert(1, 10.5, "loss", 0.5);
        digits.insert(2, 11.5, "loss", f64::NAN);
        let mut other = Steps::new("other");
        other.insert(1, 1.0, "a, \"b\"", 2.0);
        let mut text = Vec::new();
        write_csv(&mut text, &mut CsvQuoter::new(false), &[digits, other]).unwrap();
        let expected = "job,step,time,loss,\"a, \"\"b\"\"\"\ndigits,1,10.5,0.5,\ndigits,2,11.5,,\nother,1,1,,2\n";
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }

    #[test]
    fn formula_in_a_metric_name_is_escaped_for_spreadsheets() {
        let mut steps = Steps::new("digits");
        steps.insert(1, 10.5, "=1+1", -0.5);
        let mut text = Vec::new();
        write_csv(&mut text, &mut CsvQuoter::new(true), &[steps]).unwrap();
        assert_eq!(text, b"job,step,time,'=1+1\ndigits,1,10.5,-0.5\n");
    }
}
