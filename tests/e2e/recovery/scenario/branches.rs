//! The actions that continue from an earlier checkpoint: rewinds and forks.

use super::{ENDLESS, Scenario, newest, text};

impl Scenario {
    /// Stops the jobs. Returns the folder of job `a` and the step of its last checkpoint but one.
    fn branch_point(&mut self) -> Option<(String, String)> {
        self.stop();
        self.observe_all();
        let job = self.job("a")?;
        let (last, folder) = newest(&job)?;
        let earlier = job["checkpoints"].as_array()?.iter().nth_back(1)?;
        let run = &self.runs[&folder];
        let stored = self.site.stored_files().remove(&folder)?;
        let mut files = earlier["files"].as_array()?.iter();
        // A restored log may list checkpoints that have been retired since.
        let is_usable = run.replaced_by.is_none()
            && !run.is_destroyed
            && last["step"] == run.step
            && files.all(|file| stored.contains(text(&file["name"])));
        is_usable.then(|| (folder, earlier["step"].to_string()))
    }

    pub(super) fn rewind(&mut self) {
        let Some((old, step)) = self.branch_point() else {
            return println!("nothing to rewind");
        };
        let run = self.runs[&old].clone();
        print!(
            "{}",
            self.site.run(&run.owner, &["rewind", "a", "--to", &step])
        );
        let new = newest(&self.settle("a", false)).unwrap().1;
        assert_ne!(old, new, "a rewound job writes to its old folder");
        self.runs.get_mut(&old).unwrap().replaced_by = Some(new);
        self.abandoned
            .extend(run.files.into_iter().map(|name| (old.clone(), name)));
    }

    pub(super) fn fork(&mut self) {
        let is_free = self.runs.values().all(|run| run.job != "b");
        let Some((folder, step)) = self.branch_point().filter(|_| is_free) else {
            return println!("nothing to fork");
        };
        let mut arguments = vec!["fork", "a", "b", "--step", &step];
        // A restored log may predate the submission that extended the job.
        let extension = format!("--set=train.steps={ENDLESS}");
        let total_steps = self.job("a").unwrap()["total_steps"].as_u64();
        if total_steps < step.parse().ok() {
            arguments.push(&extension);
        }
        self.site.run(&self.runs[&folder].owner, &arguments);
        let fork = self.settle("b", false);
        assert_ne!(fork["state"], "failed", "{fork}");
        assert_eq!(fork["worlds"][0]["first_step"].to_string(), step);
    }

    /// A job that trained on from an abandoned checkpoint would retire it.
    pub(super) fn check_abandoned(&self) {
        for (folder, name) in &self.abandoned {
            assert!(
                self.site.stored_files()[folder].contains(name),
                "{folder}/{name} is gone"
            );
        }
    }
}
