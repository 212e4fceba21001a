//! Expands a hyperparameter sweep (grid search): `--set` options with several values yield one job
//! per combination.

use std::collections::BTreeSet;
use std::path::Path;

use muster_cluster::job::Kind;
use muster_runs::request::JobRequest;

use crate::failure::Failure;
use crate::jobfile::{self, JobArguments};
use crate::render::output::{eprint_line, escape_control_chars};

const MAX_RUNS: usize = 1000;
const MAX_NAME_LEN: usize = 63;

/// The `(key, value)` pairs of one combination.
type Values = Vec<(String, String)>;

/// One job of a sweep.
pub(crate) struct Variant {
    /// The values of the swept keys.
    pub(crate) values: Values,
    /// All overrides, including the job's name.
    pub(crate) set: Vec<String>,
    pub(crate) request: JobRequest,
}

/// Whether any setting has several values.
pub(crate) fn is_sweep(job: &JobArguments) -> bool {
    job.set
        .iter()
        .any(|setting| swept_values(setting).is_some())
}

/// Returns the common name prefix and the validated jobs of a sweep.
pub(crate) fn variants(
    job: &JobArguments,
    runs_dir: &Path,
) -> Result<(String, Vec<Variant>), Failure> {
    let text = job.text()?;
    let mut printed = BTreeSet::new();
    let fixed: Vec<String> = job
        .set
        .iter()
        .filter(|setting| swept_values(setting).is_none())
        .cloned()
        .collect();
    let base = job.name(&fixed, runs_dir)?;
    let variant = |values: Values| {
        let swept = values.iter().map(|(key, value)| format!("{key}={value}"));
        let set = fixed
            .iter()
            .cloned()
            .chain(swept)
            .chain([format!("name={}", variant_name(&base, &values))])
            .collect();
        let job = JobArguments { set, ..job.clone() };
        let request = jobfile::prepare_text(&text, &job, runs_dir, |_| Ok(None))?;
        request
            .job
            .notices
            .iter()
            .filter(|notice| printed.insert((*notice).clone()))
            .for_each(|notice| eprint_line(notice));
        Ok(Variant {
            values,
            set: job.set,
            request,
        })
    };
    let grid =
        combinations(&job.set).map_err(|error| Failure::bad_input(escape_control_chars(&error)))?;
    let grid = grid
        .into_iter()
        .map(variant)
        .collect::<Result<_, Failure>>()?;
    Ok((base, grid))
}

/// Splits a setting with several values into its key and values. Keys that take strings are never
/// split, because their values may contain commas.
fn swept_values(setting: &str) -> Option<(&str, Vec<&str>)> {
    let (key, text) = setting.split_once('=')?;
    let kind = muster_models::schema().find(key.trim()).first()?.kind;
    let mut depth = 0_i64;
    let values = text.split(|c| {
        depth += i64::from(c == '[') - i64::from(c == ']');
        c == ',' && depth == 0
    });
    let values: Vec<&str> = values.map(str::trim).collect();
    let is_text = matches!(
        kind,
        Kind::Text | Kind::TextList | Kind::Path | Kind::TextOrNumber
    );
    (values.len() > 1 && !is_text).then_some((key.trim(), values))
}

fn combinations(set: &[String]) -> Result<Vec<Values>, String> {
    let mut grid = vec![Values::new()];
    for (key, values) in set.iter().filter_map(|setting| swept_values(setting)) {
        if set
            .iter()
            .filter(|other| other.split('=').next().map(str::trim) == Some(key))
            .count()
            > 1
        {
            return Err(format!(
                "--set {key} is given twice; list all of its values in one option"
            ));
        }
        let mut seen = BTreeSet::new();
        if let Some(duplicate) = values.iter().find(|value| !seen.insert(**value)) {
            return Err(format!(
                "--set {key} lists {duplicate:?} twice, which would repeat a run; remove one"
            ));
        }
        if grid.len() * values.len() > MAX_RUNS {
            return Err(format!(
                "--set {key} would create {} runs; expected at most {MAX_RUNS}",
                grid.len() * values.len()
            ));
        }
        let extend = |prefix: &Values, value: &str| {
            [&prefix[..], &[(key.to_owned(), value.to_owned())]].concat()
        };
        grid = grid
            .iter()
            .flat_map(|prefix| values.iter().map(|value| extend(prefix, value)))
            .collect();
    }
    Ok(grid)
}

/// Builds a job's name from `base` and the job's swept values. The name does not depend on the
/// other jobs, so a sweep that is extended with more values reuses its existing runs.
fn variant_name(base: &str, values: &Values) -> String {
    let mut name = base.to_owned();
    for (key, value) in values {
        let words = value.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c));
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        name += &format!(
            "-{}-{}",
            key.rsplit('.').next().unwrap_or(key),
            words.join("x")
        );
    }
    if name.len() > MAX_NAME_LEN {
        format!(
            "{name:.prefix_len$}-{:08x}",
            crc32c::crc32c(name.as_bytes()),
            prefix_len = MAX_NAME_LEN - 9
        )
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(base: &str, set: &str) -> Result<Vec<String>, String> {
        let set: Vec<String> = set.split(' ').map(str::to_owned).collect();
        Ok(combinations(&set)?
            .iter()
            .map(|values| variant_name(base, values))
            .collect())
    }

    #[test]
    fn each_combination_has_a_unique_name() {
        let expected = [
            "a-hidden-8-seed-1",
            "a-hidden-8-seed-2",
            "a-hidden-4x4-seed-1",
            "a-hidden-4x4-seed-2",
        ];
        assert_eq!(
            names("a", "model.hidden=[8],[4,4] train.steps=3 train.seed=1,2").unwrap(),
            expected
        );
        let long = names(&"a".repeat(60), "train.seed=1,2").unwrap();
        assert!(
            long[0] != long[1] && long[0].len() == MAX_NAME_LEN,
            "{long:?}"
        );
    }

    #[test]
    fn commas_inside_one_value_do_not_start_a_sweep() {
        let set = "data.columns=a,b data.label=a,b data.source=a,b.csv data.shape=[1,8,8] program.command=a,b";
        assert_eq!(names("a", set).unwrap(), ["a"]);
    }

    #[test]
    fn duplicate_and_excessive_runs_are_rejected() {
        assert!(names("a", "train.seed=1,1").unwrap_err().contains("twice"));
        assert!(
            names("a", "train.seed=1,2 train.seed=3")
                .unwrap_err()
                .contains("twice")
        );
        let values = (0..40)
            .map(|value| value.to_string())
            .collect::<Vec<_>>()
            .join(",");
        assert!(
            names("a", &format!("train.seed={values} train.steps={values}"))
                .unwrap_err()
                .contains("1600 runs")
        );
    }
}
