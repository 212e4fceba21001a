//! The action that runs an unnamed array. It must get names that no job has, and the results of all
//! arrays must stay their own.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use super::{Scenario, text};
use crate::recovery::project::{USER, data_of};

#[derive(Default)]
pub(super) struct Arrays {
    /// The number of arrays that each project has submitted.
    counts: BTreeMap<&'static str, u32>,
    /// The result of each job whose outputs are stored, by its first event.
    results: BTreeMap<String, String>,
}

impl Arrays {
    pub(super) fn forget_job(&mut self, first_event: &str) {
        self.results.remove(first_event);
    }

    /// Stops checking the results so far, because their last copies may have been destroyed.
    pub(super) fn forget_outputs(&mut self) {
        self.results.clear();
    }
}

impl Scenario {
    pub(super) fn submit_array(&mut self, project: &'static str) {
        self.projects.create(&self.site);
        let count = self.arrays.counts.entry(project).or_default();
        *count += 1;
        let argument = count.to_string();
        let taken = self.names();
        let command = [
            "submit",
            "--json",
            "--array=0-1",
            "--",
            "sh",
            "sweep.sh",
            &argument,
        ];
        let output = self
            .site
            .try_run_in(&format!("{project}/scripts"), USER, &command);
        assert!(output.status.success(), "{output:?}");
        let replies = String::from_utf8(output.stdout).unwrap();
        assert_eq!(replies.lines().count(), 2, "{replies}");
        for (index, reply) in replies.lines().enumerate() {
            let reply: Value = serde_json::from_str(reply).unwrap();
            let name = text(&reply["job"]).to_owned();
            assert!(
                !taken.contains(&name),
                "a new array has taken the job {name}"
            );
            assert_eq!(self.wait_for_end(&name)["state"], "completed");
            let result = format!("{} {argument} {index}\n", data_of(project));
            self.arrays.results.insert(self.first_event(&name), result);
        }
        assert!(self.check_arrays() >= 2, "the new array is not listed");
    }

    /// Downloads the result of each array's job that the cluster lists. Returns their number.
    pub(super) fn check_arrays(&self) -> usize {
        let mut num_checked = 0;
        for name in self.names_where(is_member) {
            if let Some(expected) = self.arrays.results.get(&self.first_event(&name)) {
                let result = self.download(".", &name, "result.txt");
                assert_eq!(&result, expected, "the result of {name}");
                num_checked += 1;
            }
        }
        num_checked
    }

    /// Returns one output of the job that `name` means in a folder of the laptop.
    pub(super) fn download(&self, folder: &str, name: &str, file: &str) -> String {
        let downloads = tempfile::tempdir_in(self.site.sandbox.path()).unwrap();
        let arguments = [
            "download",
            name,
            "--output",
            downloads.path().to_str().unwrap(),
        ];
        let output = self.site.try_run_in(folder, USER, &arguments);
        assert!(output.status.success(), "{output:?}");
        let content = fs::read_to_string(downloads.path().join(file));
        content.unwrap_or_else(|error| panic!("{file}: {error}: {output:?}"))
    }
}

/// Whether a job belongs to an array.
pub(super) fn is_member(job: &Value) -> bool {
    job["array"].is_string()
}
