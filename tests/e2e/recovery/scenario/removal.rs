//! The action that deletes a job with `muster rm`.

use muster_tests::eventually;

use super::{Run, Scenario, TIMEOUT, newest, text};

impl Scenario {
    /// Attributes the new folders with a job's name to that job. Returns its first event, which
    /// identifies it even after a restore.
    pub(super) fn note_folders(&mut self, name: &str) -> String {
        let events = self.site.run("admin", &["logs", name, "--events"]);
        let first = events.lines().next().unwrap().to_owned();
        let folders = self.site.stored_files().into_keys();
        for folder in folders.filter(|it| it.starts_with(&format!("{name}-"))) {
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
        print!(
            "{}",
            self.site.run(text(&job["owner"]), &["rm", name, "--yes"])
        );
        self.site.start_all();
        eventually(TIMEOUT, "the deletion on all machines", || {
            self.site.json(&["du", "--json"])[0]["pending_deletions"][0]
                .is_null()
                .then_some(())
        });
        assert!(self.job(name).is_none());
        let (stored, current) = (self.site.stored_files(), newest(&job).map(|it| it.1));
        // The usual checks cover the folders of all other jobs.
        for (folder, _) in self.creators.iter().filter(|(_, it)| **it == creator) {
            if let Some(files) = stored.get(folder) {
                let may_be_unknown = self.has_lost_log && Some(folder) != current.as_ref();
                assert!(may_be_unknown, "{folder} still has {files:?}");
                continue;
            }
            self.abandoned.retain(|(other, _)| other != folder);
            if let Some(run) = self.runs.get_mut(folder) {
                (run.is_destroyed, run.is_removed) = (true, true);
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
