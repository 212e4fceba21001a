//! Several values for one `--set` are as many jobs, and several such settings a job for each combination.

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

/// One of the jobs.
pub(crate) struct Variant {
    /// In what it differs from the others.
    pub(crate) values: Values,
    /// All that it sets, its name included.
    pub(crate) set: Vec<String>,
    pub(crate) prepared: JobRequest,
}

/// Whether any setting has several values.
pub(crate) fn is_sweep(job: &JobArguments) -> bool {
    job.set.iter().any(|setting| several(setting).is_some())
}

/// The jobs, each of them checked, and what their names begin with.
pub(crate) fn variants(job: &JobArguments, runs: &Path) -> Result<(String, Vec<Variant>), Failure> {
    let (text, mut said) = (muster_job::read_text(&job.file)?, BTreeSet::new());
    let fixed: Vec<String> = job
        .set
        .iter()
        .filter(|setting| several(setting).is_none())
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
            .filter(|remark| said.insert((*remark).clone()))
            .for_each(|remark| eprint_line(remark));
        Ok(Variant {
            values,
            set: job.set,
            prepared,
        })
    };
    let all = combinations(&job.set).map_err(|fault| Failure::bad_input(plain(&fault)))?;
    let all = all
        .into_iter()
        .map(variant)
        .collect::<Result<_, Failure>>()?;
    Ok((base, all))
}

/// The key and the values of a setting that has several. In texts and lists of them a comma means something else.
fn several(setting: &str) -> Option<(&str, Vec<&str>)> {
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
    for (key, values) in set.iter().filter_map(|setting| several(setting)) {
        if set
            .iter()
            .filter(|other| other.split('=').next().map(str::trim) == Some(key))
            .count()
            > 1
        {
            return Err(format!(
                "--set {key} is given twice; give all of its values at once"
            ));
        }
        let mut seen = BTreeSet::new();
        if let Some(twice) = values.iter().find(|value| !seen.insert(**value)) {
            return Err(format!(
                "--set {key} has {twice:?} twice, which would be the same run; leave one out"
            ));
        }
        if all.len() * values.len() > MAX_RUNS {
            return Err(format!(
                "--set {key} makes {} runs; expected at most {MAX_RUNS}",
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

/// It depends on the job's own values alone, so that a sweep with more of them goes on.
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
    fn each_combination_has_a_name_of_its_own() {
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
    fn commas_of_one_value_make_no_runs() {
        let set = "data.columns=a,b data.label=a,b data.source=a,b.csv data.shape=[1,8,8] program.command=a,b";
        assert_eq!(names("a", set).unwrap(), ["a"]);
    }

    #[test]
    fn the_same_run_twice_and_too_many_are_refused() {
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
