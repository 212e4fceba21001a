//! The actions that remove jobs: `muster rm` and retention.

use std::fs;

use muster_tests::eventually;
use serde_json::Value;

use super::{Run, Scenario, TIMEOUT, newest, text};

impl Scenario {
    /// Returns a job's first event, which identifies it even after a restore.
    pub(super) fn first_event(&self, name: &str) -> String {
        let events = self.site.run("admin", &["logs", name, "--events"]);
        events.lines().next().unwrap().to_owned()
    }

    /// Attributes the new folders with a job's name to that job. Returns its first event.
    pub(super) fn note_folders(&mut self, name: &str) -> String {
        let first = self.first_event(name);
        let folders = self.site.stored_files().into_keys();
        for folder in folders.filter(|it| it.rsplit_once('-').is_some_and(|it| it.0 == name)) {
            self.creators.entry(folder).or_insert_with(|| first.clone());
        }
        first
    }

    pub(super) fn remove(&mut self, name: &str, offline: Option<&'static str>) {
        self.stop();
        self.observe_all();
        let Some(job) = self.job(name) else {
            return println!("nothing to remove");
        };
        let creator = self.note_folders(name);
        if let Some(worker) = offline {
            self.site.cut_power(worker);
        }
        let owner = text(&job["owner"]);
        let output = self.site.try_run(owner, &["rm", name, "--yes"]);
        let mut newer = self.newer_folders(&job);
        if !output.status.success() {
            let is_newer = String::from_utf8_lossy(&output.stderr).contains("--include-newer");
            assert!(is_newer && self.has_lost_log, "{output:?}");
            self.check_files();
            self.site
                .run(owner, &["rm", name, "--yes", "--include-newer"]);
            newer.clear();
        }
        self.site.start_all();
        self.wait_for_deletions();
        assert!(self.job(name).is_none());
        self.note_removal(&job, &creator, &newer);
    }

    pub(super) fn retain(&mut self) {
        let policy = self.site.path("policy.toml").display().to_string();
        fs::write(&policy, "[retention]\nmax_age = \"1s\"\n").unwrap();
        let is_removable = |name: &String| {
            let job = self.job(name).unwrap();
            let has_holders = job.to_string().contains("\"holders\":[\"");
            !has_holders && !["running", "queued", "stopping"].contains(&text(&job["state"]))
        };
        let removable: Vec<String> = self.names().into_iter().filter(is_removable).collect();
        self.site.run("admin", &["policy", "set", &policy]);
        eventually(TIMEOUT, "the removal of the finished jobs", || {
            self.names()
                .iter()
                .all(|name| !removable.contains(name))
                .then_some(())
        });
        self.site.run("admin", &["policy", "clear"]);
    }

    pub(super) fn purge(&mut self) {
        self.stop();
        self.observe_all();
        let mut ended = Vec::new();
        for name in self.names() {
            let job = self.job(&name).unwrap();
            if !["running", "queued"].contains(&text(&job["state"])) {
                println!(
                    "{name} is {} at step {} ({})",
                    job["state"], job["step"], job["reason"]
                );
                ended.push((self.note_folders(&name), job));
            }
        }
        let policy = self.site.path("policy.toml").display().to_string();
        fs::write(
            &policy,
            "retention = { max_age = '1s', delete_files = true }",
        )
        .unwrap();
        self.site.run("admin", &["policy", "set", &policy]);
        let kept = eventually(TIMEOUT, "the removal of the finished jobs", || {
            let plan = self.site.json(&["policy", "dry-run", "--json"]).remove(0);
            let kept = plan["kept"].as_array()?.iter();
            let kept = Vec::from_iter(kept.map(|it| text(&it["job"]).to_owned()));
            let mut remaining = self.names();
            remaining.retain(|name| ended.iter().any(|(_, job)| job["job"] == **name));
            remaining
                .iter()
                .all(|name| kept.contains(name))
                .then_some(remaining)
        });
        self.site.run("admin", &["policy", "clear"]);
        println!("retention has kept {kept:?}");
        assert!(
            kept.is_empty() || self.has_lost_log,
            "no record is outdated"
        );
        self.wait_for_deletions();
        ended.retain(|(_, job)| kept.iter().all(|name| job["job"] != **name));
        for (creator, job) in &ended {
            self.note_removal(job, creator, &self.newer_folders(job));
        }
    }

    fn wait_for_deletions(&self) {
        eventually(TIMEOUT, "the deletion on all machines", || {
            self.site.json(&["du", "--json"])[0]["pending_deletions"][0]
                .is_null()
                .then_some(())
        });
    }

    /// Returns the folders with a checkpoint that is still needed, and that `job` does not list.
    fn newer_folders(&self, job: &Value) -> Vec<String> {
        let listed = newest(job).map(|(checkpoint, folder)| (checkpoint["step"].as_u64(), folder));
        let runs = self.runs.iter().filter(|(folder, run)| {
            let is_listed = listed
                .as_ref()
                .is_some_and(|it| it.1 == **folder && it.0 >= Some(run.step));
            run.replaced_by.is_none() && !run.is_destroyed && !is_listed
        });
        runs.map(|(folder, _)| folder.clone()).collect()
    }

    /// Checks that the folders of a removed job are gone, except the `newer` ones. The usual checks
    /// cover the folders of all other jobs.
    fn note_removal(&mut self, job: &Value, creator: &str, newer: &[String]) {
        self.arrays.forget_job(creator);
        let stored = self.site.stored_files();
        let current = newest(job).map(|it| it.1);
        for (folder, _) in self.creators.iter().filter(|(_, it)| *it == creator) {
            if self.has_lost_log && newer.contains(folder) {
                let is_stored = self.runs[folder].is_stored(stored.get(folder));
                assert!(
                    is_stored,
                    "{folder} was deleted, although it is newer than its record"
                );
                continue;
            }
            if let Some(files) = stored.get(folder) {
                let may_be_unknown = self.has_lost_log && Some(folder) != current.as_ref();
                assert!(may_be_unknown, "{folder} still has {files:?}");
                continue;
            }
            self.abandoned.retain(|(other, _)| other != folder);
            if let Some(run) = self.runs.get_mut(folder) {
                run.is_destroyed = true;
                run.is_removed = true;
            }
        }
    }

    /// Whether a run was removed, together with any run that it had replaced.
    pub(super) fn has_vanished(&self, folder: &str) -> bool {
        let is_replaced = |run: &Run| run.replaced_by.as_deref() == Some(folder);
        let mut replaced = self.runs.iter().filter(|(_, run)| is_replaced(run));
        self.runs[folder].is_removed && replaced.all(|(earlier, _)| self.has_vanished(earlier))
    }
}
