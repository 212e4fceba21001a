//! Tests of the parser that a job without `data.parser_version` gets, when it is new and when it
//! continues a job of the earlier default.

use muster_cluster::job::{Override, Table};
use tempfile::TempDir;

use crate::{CheckedJob, JobFile, PreparedJob, model_at_path};

const JOB: &str = "model.family = \"mlp\"\ndata.source = \"rows.csv\"\n";

/// A table of 30 rows, followed by their totals.
fn with_totals() -> String {
    let rows = (0..30).map(|row| format!("{},{}.5,{}.25\n", ["a", "b"][row % 2], row % 7, row % 9));
    format!(
        "shop,size,price\n{}Total,100,118.5\n",
        rows.collect::<String>()
    )
}

/// A table of 30 rows, with years as the names of its features.
fn with_years() -> String {
    let rows = (0..30).map(|row| format!("{}.5,{},{}\n", row % 7, row % 4, ["a", "b"][row % 2]));
    format!("2019,2020,label\n{}", rows.collect::<String>())
}

struct Project(TempDir);

impl Project {
    fn new(table: &str) -> Self {
        let project = Self(tempfile::tempdir().unwrap());
        project.write(table);
        project
    }

    fn write(&self, table: &str) {
        std::fs::write(self.0.path().join("rows.csv"), table).unwrap();
    }

    fn check(&self, settings: &[&str]) -> CheckedJob {
        let settings: Vec<Override> = settings.iter().map(|text| text.parse().unwrap()).collect();
        let file = JobFile::parse(JOB, "job.toml", self.0.path(), "job", &settings);
        file.unwrap().check(model_at_path).unwrap()
    }

    /// Returns the settings that the earlier default stored for the job.
    fn stored(&self, settings: &[&str]) -> Table {
        let job = self.check(settings).inspect_as_written().unwrap();
        job.spec.table().clone()
    }
}

#[track_caller]
fn assert_notice(job: &PreparedJob, expected: &str) {
    let notices = job.notices.join("\n");
    assert!(notices.contains(expected), "{notices}");
}

#[test]
fn new_job_leaves_out_totals_and_reads_years_as_a_header() {
    let job = Project::new(&with_totals()).check(&[]).prepare().unwrap();
    assert_notice(&job, "rows.csv: 30 rows");
    assert_notice(&job, "set data.keep = [\"totals\"]");
    let job = Project::new(&with_years()).check(&[]).prepare().unwrap();
    assert_notice(&job, "rows.csv: 30 rows, 2 features, 2 classes");
}

#[test]
fn version_below_5_is_accepted_with_a_warning() {
    let project = Project::new(&with_years());
    for version in 1..=6 {
        let setting = format!("data.parser_version={version}");
        let job = project.check(&[&setting]).prepare().unwrap();
        let warning = format!("warning: data.parser_version = {version} misreads");
        assert_eq!(job.notices.join("\n").contains(&warning), version < 5);
    }
}

#[test]
fn default_is_in_the_submission_and_not_in_the_schema() {
    let project = Project::new(&with_years());
    let submitted = |job: PreparedJob| job.submission(String::new(), true).draft;
    let current = submitted(project.check(&[]).prepare().unwrap());
    assert!(current.contains("parser_version = 6"), "{current}");
    assert_eq!(project.stored(&[]).get("data.parser_version"), None);
}

#[test]
fn resumed_job_takes_its_data_settings_from_the_stored_job() {
    for (table, settings, version) in [
        (with_totals(), &["data.label=price"][..], 2),
        (with_years(), &[], 1),
    ] {
        let project = Project::new(&table);
        let stored = project.stored(settings);
        let job = project.check(settings).resume_job(&stored).unwrap();
        assert_eq!(*job.spec.table(), stored);
        assert_notice(&job, &format!("from parser version {version}; "));
        assert_notice(&job, "pass --fresh");
        // Only an inspection gives a summary of the file.
        assert!(!job.notices.join("\n").contains("rows.csv:"));
    }
}

#[test]
fn job_resumes_after_its_guessed_label_is_confirmed() {
    let project = Project::new(&with_totals());
    let stored = project.stored(&[]);
    let job = project.check(&["data.label=shop"]).resume_job(&stored);
    assert_eq!(stored.changed(job.unwrap().spec.table()), []);
}

#[test]
fn resumed_job_takes_its_encoding_from_the_stored_reading() {
    let project = Project::new("");
    let write = |table: String| {
        let bytes = table.bytes().map(|it| if it == b'?' { 0xe9 } else { it });
        std::fs::write(project.0.path().join("rows.csv"), Vec::from_iter(bytes)).unwrap();
    };
    write(with_years().replace(",b", ",caf?"));
    for (first, second) in [
        (&[][..], &[][..]),
        (&["data.parser_version=5"], &["data.parser_version=5"]),
        (&["data.parser_version=6"], &[]),
    ] {
        let mut stored = project.stored(&[first, &["data.encoding=latin1"][..]].concat());
        stored.remove("data.encoding");
        let job = project.check(second);
        assert!(job.clone().prepare().is_err());
        assert_eq!(
            stored.changed(job.resume_job(&stored).unwrap().spec.table()),
            []
        );
    }
    let stored = project.stored(&["data.encoding=latin1"]);
    write(with_years().replace(",b", ",th?"));
    assert!(project.check(&[]).resume_job(&stored).is_none());
}

#[test]
fn stored_settings_never_hide_a_change() {
    let project = Project::new(&with_years());
    let stored = project.stored(&["data.standardize=true"]);
    let resumes = |settings: &[&str]| project.check(settings).resume_job(&stored).is_some();
    assert!(resumes(&["data.standardize=true", "train.steps=9"]));
    assert!(!resumes(&[]));
    assert!(!resumes(&["data.standardize=true", "data.columns=[\"1\"]"]));
    assert!(!resumes(&["data.standardize=true", "data.scale=2"]));
    project.write(&(with_years() + "1.5,2,a\n"));
    assert!(!resumes(&["data.standardize=true"]));
}
