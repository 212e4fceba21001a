//! The action that submits a script which runs until it is stopped.

use std::fs;

use muster_tests::eventually;

use super::{SCRIPT, Scenario, TIMEOUT};

impl Scenario {
    pub(super) fn submit_script(&self) {
        if self
            .job(SCRIPT)
            .is_some_and(|job| job["state"] == "running")
        {
            return;
        }
        let folder = self.site.laptop().join(SCRIPT);
        let seen = self.site.path("seen");
        let script = format!(
            "echo result > output.txt\necho \"read $(cat input.txt)\" >> {}\nexec sleep 9999\n",
            seen.display()
        );
        let job = "program.command = ['sh', 'run.sh']\nprogram.restarts = 99\nworkers.max = 1\n";
        fs::create_dir_all(&folder).unwrap();
        for (name, content) in [
            ("run.sh", &*script),
            ("input.txt", "rows"),
            ("job.toml", job),
        ] {
            fs::write(folder.join(name), content).unwrap();
        }
        self.site.run("alice", &["submit", "script/job.toml"]);
    }

    pub(super) fn check_script(&self) {
        let seen = || fs::read_to_string(self.site.path("seen")).unwrap_or_default();
        let job = eventually(TIMEOUT, "the start of the script", || {
            let job = self.site.json(&["show", SCRIPT, "--json"]).remove(0);
            let has_started =
                job["ranks"][0]["state"] == "ready" || job["ranks"][0]["state"] == "running";
            (job["state"] == "completed"
                || job["state"] == "failed"
                || has_started && !seen().is_empty())
            .then_some(job)
        });
        // A backup does not contain the submitted files.
        let lacks_files = job["reason"]
            .as_str()
            .is_some_and(|it| it.contains("submit the job again"));
        assert!(job["state"] == "running" || lacks_files, "{job}");
        assert!(seen().lines().all(|line| line == "read rows"), "{}", seen());
    }
}
