//! Job arrays: parses the value of `--array`, and expands it into one job per index.

use std::collections::BTreeSet;
use std::path::Path;

use muster_cluster::job::queue::MAX_ARRAY_SIZE;
use muster_cluster::job::{Override, keys};
use muster_program::jobs::quoted;
use muster_runs::notice::warning;
use muster_runs::request::JobRequest;

use super::queue_flags::toml_list;
use crate::commands::train::sweep;
use crate::failure::Failure;
use crate::jobfile::{self, JobArguments};
use crate::render::output::eprint_line;

/// The text in a `--set` value that is replaced with the job's index.
const PLACEHOLDER: &str = "{index}";

const INDEX_ENV_VAR: &str = "MUSTER_ARRAY_INDEX";

/// The value of `--array`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Array {
    indices: BTreeSet<u32>,
    /// The maximum number of jobs that run at the same time.
    limit: Option<u32>,
}

impl Array {
    /// Parses Slurm's syntax, such as `0-9`, `1,4,10-20:2` or `0-99%4`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (list, limit) = split(text, '%');
        let limit = limit.map(|limit| {
            let limit = parse_number(limit).filter(|limit| (1..=MAX_ARRAY_SIZE).contains(limit));
            limit.ok_or_else(|| format!("expected a limit from 1 to {MAX_ARRAY_SIZE} after '%'"))
        });
        let ranges: Option<Vec<_>> = list.split(',').map(parse_range).collect();
        let ranges = ranges.ok_or(
            "expected indices or ascending ranges, such as 0-9, 1,4,7 or 0-20:5, and optionally \
             the number of jobs that run at the same time, as in 0-9%2",
        )?;
        let lengths =
            (ranges.iter()).map(|(first, last, step)| u64::from((last - first) / step) + 1);
        let num_jobs: u64 = lengths.sum();
        if num_jobs > u64::from(MAX_ARRAY_SIZE) {
            return Err(format!(
                "the array has {num_jobs} jobs, but the limit is {MAX_ARRAY_SIZE}; submit several \
                 arrays, or give each job more work"
            ));
        }
        let indices = (ranges.into_iter())
            .flat_map(|(first, last, step)| (first..=last).step_by(step as usize));
        Ok(Self {
            indices: indices.collect(),
            limit: limit.transpose()?,
        })
    }

    /// Returns the validated jobs. The data is read only once, unless a setting uses the index.
    pub(super) fn jobs(&self, arguments: &JobArguments) -> Result<Vec<JobRequest>, Failure> {
        let (indexed, fixed): (Vec<String>, Vec<String>) =
            (arguments.set.iter().cloned()).partition(|setting| setting.contains(PLACEHOLDER));
        if sweep::is_sweep(arguments) {
            return Err(Failure::bad_input(
                "--array cannot be combined with a sweep; give each --set one value, which may \
                 contain {index}",
            ));
        }
        if (indexed.iter()).any(|setting| split(setting, '=').0.trim() == "name") {
            return Err(Failure::bad_input(
                "--set name: the name of an array cannot contain {index}; its jobs are named \
                 NAME-0, NAME-1 and so on",
            ));
        }
        let name = arguments.name(&fixed, Path::new(""))?;
        let text = arguments.text()?;
        let mut printed = BTreeSet::new();
        let mut prepare = |index: u32| -> Result<JobRequest, Failure> {
            let mut arguments = arguments.clone();
            for setting in &mut arguments.set {
                *setting = setting.replace(PLACEHOLDER, &index.to_string());
            }
            arguments.flags.extend(self.overrides(&name));
            arguments.array_index = Some(index);
            let request = jobfile::prepare_text(&text, &arguments, Path::new(""), |_| Ok(None))?;
            let notices = request.job.notices.iter();
            for notice in notices.filter(|notice| printed.insert((*notice).clone())) {
                eprint_line(notice);
            }
            Ok(request)
        };
        let first = self.indices.first().filter(|_| indexed.is_empty());
        let shared = first.map(|index| prepare(*index)).transpose()?;
        if self.indices.len() > 1 && shared.as_ref().is_some_and(|first| !first.job.is_program()) {
            eprint_line(&warning!(
                Unknowable,
                "all jobs of the array have the same settings; vary one with an option \
                 such as --set 'train.seed={{index}}'"
            ));
        }
        let jobs = self.indices.iter().map(|index| {
            let mut request = shared.clone().map_or_else(|| prepare(*index), Ok)?;
            set_index(&mut request, &name, *index)?;
            Ok(request)
        });
        jobs.collect()
    }

    /// Returns the settings that these arguments give the job with an index.
    pub(super) fn spec_at(
        arguments: &JobArguments,
        index: u32,
    ) -> Result<Option<muster_cluster::job::JobSpec>, Failure> {
        let array = Self {
            indices: BTreeSet::from([index]),
            limit: None,
        };
        let job = array.jobs(arguments)?.pop();
        Ok(job.map(|it| it.job.spec))
    }

    fn overrides(&self, name: &str) -> impl Iterator<Item = Override> {
        let limit = self.limit.map(|limit| limit.to_string());
        let limit = limit.map(|limit| setting(keys::queue::ARRAY_LIMIT.path(), &limit));
        std::iter::once(setting(keys::queue::ARRAY.path(), &quoted(name))).chain(limit)
    }
}

/// Returns the index in the name of an array's job.
pub(super) fn index_of(job: &str) -> Option<u32> {
    let (name, _user) = split(job, '@');
    parse_number(name.rsplit('-').next()?)
}

/// Names a job after its index, and adds the index to a program's environment.
fn set_index(request: &mut JobRequest, array: &str, index: u32) -> Result<(), Failure> {
    let mut overrides = vec![setting("name", &quoted(&format!("{array}-{index}")))];
    if request.job.is_program() {
        let table = request.job.spec.table();
        let mut list = table.strings(keys::program::VARIABLES).unwrap_or_default();
        list.retain(|variable| split(variable, '=').0 != INDEX_ENV_VAR);
        list.push(format!("{INDEX_ENV_VAR}={index}"));
        overrides.push(setting(keys::program::VARIABLES.path(), &toml_list(&list)));
    }
    Ok(request.job.set(&overrides)?)
}

fn setting(key: &str, value: &str) -> Override {
    Override::for_flag("--array", key, value)
}

/// Parses `N`, `FIRST-LAST` or `FIRST-LAST:STEP`.
fn parse_range(text: &str) -> Option<(u32, u32, u32)> {
    let (first, rest) = split(text, '-');
    let first = parse_number(first)?;
    let Some((last, step)) = rest.map(|rest| split(rest, ':')) else {
        return Some((first, first, 1));
    };
    let last = parse_number(last)?;
    let step = step.map_or(Some(1), parse_number)?;
    (first <= last && step > 0).then_some((first, last, step))
}

fn parse_number(text: &str) -> Option<u32> {
    let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| has_only_digits)
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    let parts = text.split_once(separator);
    parts.map_or((text, None), |(before, after)| (before, Some(after)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_lists_steps_and_limits_are_parsed() {
        for (text, indices, limit) in [
            ("0-2", &[0, 1, 2][..], None),
            ("7", &[7], None),
            ("9,1-6:2,3%2", &[1, 3, 5, 9], Some(2)),
            ("4294967294-4294967295", &[u32::MAX - 1, u32::MAX], None),
        ] {
            let indices = indices.iter().copied().collect();
            assert_eq!(Array::parse(text), Ok(Array { indices, limit }), "{text}");
        }
        assert_eq!(Array::parse("1-1000").unwrap().indices.len(), 1000);
    }

    #[test]
    fn malformed_and_oversized_arrays_are_refused() {
        for text in [
            "", "-", "-1", "3-1", "1-", "a-b", "1,,2", "+1", "1:2", "0-9:0", "1-2-3", "0-9%",
            "0-9%0", "%2", "0-9%2%2", "0-1000",
        ] {
            assert!(Array::parse(text).is_err(), "{text}");
        }
        let error = Array::parse("0-4294967295").unwrap_err();
        assert!(error.contains("has 4294967296 jobs"), "{error}");
    }
}
