//! Expands a hyperparameter sweep (grid search): `--set` options with several values yield one job
//! per combination.

use std::collections::BTreeSet;
use std::path::Path;

use muster_cluster::job::Kind;

use crate::failure::Failure;
use crate::jobfile::{self, JobArguments, JobRequest};
use crate::render::output::{eprint_line, plain};

const MAX_RUNS: usize = 1000;
const MAX_NAME: usize = 63;

/// Keys with one value each.
type Values = Vec<(String, String)>;

/// One job of a sweep.
pub(crate) struct Variant {
    /// The values of the swept keys.
    pub(crate) values: Values,
    /// All overrides, including the job's name.
    pub(crate) set: Vec<String>,
    pub(crate) prepared: JobRequest,
}

/// Whether any setting has several values.
pub(crate) fn is_sweep(job: &JobArguments) -> bool {
    job.set
        .iter()
        .any(|setting| swept_values(setting).is_some())
}

/// Returns the common name prefix and the validated jobs of a sweep.
pub(crate) fn variants(job: &JobArguments, runs: &Path) -> Result<(String, Vec<Variant>), Failure> {
    let (text, mut printed) = (muster_job::read_text(&job.file)?, BTreeSet::new());
    let fixed: Vec<String> = job
        .set
        .iter()
        .filter(|setting| swept_values(setting).is_none())
        .cloned()
        .collect();
    let base = jobfile::name_in(&job.file, &fixed, runs)?;
    let variant = |values: Values| {
        let own = values.iter().map(|(key, value)| format!("{key}={value}"));
        let set = fixed
            .iter()
            .cloned()
            .chain(own)
            .chain([format!("name={}", name(&base, &values))])
            .collect();
        let job = JobArguments { set, ..job.clone() };
        let prepared = jobfile::prepare_text(&text, &job, runs, |_| Ok(None))?;
        prepared
            .job
            .remarks
            .iter()
            .filter(|remark| printed.insert((*remark).clone()))
            .for_each(|remark| eprint_line(remark));
        Ok(Variant {
            values,
            set: job.set,
            prepared,
        })
    };
    let all = combinations(&job.set).map_err(|error| Failure::bad_input(plain(&error)))?;
    let all = all
        .into_iter()
        .map(variant)
        .collect::<Result<_, Failure>>()?;
    Ok((base, all))
}

/// Splits a setting with several values into its key and values. Keys that take strings are never
/// split, because their values may contain commas.
fn swept_values(setting: &str) -> Option<(&str, Vec<&str>)> {
    let (key, text) = setting.split_once('=')?;
    let kind = muster_models::schema().find(key.trim()).first()?.kind;
    let mut depth = 0_i64;
    let values = text.split(|letter| {
        depth += i64::from(letter == '[') - i64::from(letter == ']');
        letter == ',' && depth == 0
    });
    let values: Vec<&str> = values.map(str::trim).collect();
    let is_text = matches!(
        kind,
        Kind::Text | Kind::Texts | Kind::Path | Kind::TextOrNumber
    );
    (values.len() > 1 && !is_text).then_some((key.trim(), values))
}

fn combinations(set: &[String]) -> Result<Vec<Values>, String> {
    let mut all = vec![Values::new()];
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
        if let Some(twice) = values.iter().find(|value| !seen.insert(**value)) {
            return Err(format!(
                "--set {key} lists {twice:?} twice, which would repeat a run; remove one"
            ));
        }
        if all.len() * values.len() > MAX_RUNS {
            return Err(format!(
                "--set {key} would create {} runs; expected at most {MAX_RUNS}",
                all.len() * values.len()
            ));
        }
        let with = |before: &Values, value: &str| {
            [&before[..], &[(key.to_owned(), value.to_owned())]].concat()
        };
        all = all
            .iter()
            .flat_map(|before| values.iter().map(|value| with(before, value)))
            .collect();
    }
    Ok(all)
}

/// Names a job after its own values only, so that a sweep extended with more values reuses existing
/// runs.
fn name(base: &str, values: &Values) -> String {
    let mut name = base.to_owned();
    for (key, value) in values {
        let words =
            value.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter));
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        name += &format!(
            "-{}-{}",
            key.rsplit('.').next().unwrap_or(key),
            words.join("x")
        );
    }
    match name.len() > MAX_NAME {
        true => format!(
            "{name:.kept$}-{:08x}",
            crc32c::crc32c(name.as_bytes()),
            kept = MAX_NAME - 9
        ),
        false => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(base: &str, set: &str) -> Result<Vec<String>, String> {
        let set: Vec<String> = set.split(' ').map(str::to_owned).collect();
        Ok(combinations(&set)?
            .iter()
            .map(|values| name(base, values))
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
        assert!(long[0] != long[1] && long[0].len() == MAX_NAME, "{long:?}");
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
