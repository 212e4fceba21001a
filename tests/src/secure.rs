//! Secure clusters and groups, their tokens, and the logins of their users. The sandbox's own
//! commands run as the admin that the first coordinator logs in.

#![allow(
    clippy::missing_panics_doc,
    reason = "test helpers panic on failure, like assertions"
)]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::group::Group;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Starts a secure coordinator with these extra arguments.
    #[must_use]
    pub fn secure(binary: &str, settings: &[&str]) -> Self {
        let cluster = Self::with(binary, &[&["--secure"], settings].concat());
        keep_out_of_snapshots(&cluster.sandbox.path().join("config"));
        cluster
    }

    /// Creates a token for `role`, with further arguments of `muster token create`.
    #[must_use]
    #[track_caller]
    pub fn token(&self, role: &str, arguments: &[&str]) -> String {
        let arguments = [&["token", "create", "--role", role], arguments].concat();
        self.run_ok(&arguments).trim().to_owned()
    }

    /// Starts a worker with a new token and these arguments, and returns its process id. Unless
    /// they include `--run-as`, the worker runs all users' jobs under its own account.
    #[track_caller]
    pub fn start_secure_worker(&mut self, name: &str, arguments: &[&str]) -> u32 {
        let token = self.token("worker", &[]);
        let mut arguments = [&["--token", &token], arguments].concat();
        if !arguments.contains(&"--run-as") {
            arguments.extend(["--run-as", "worker"]);
        }
        self.start_worker_as(name, name, &arguments)
    }

    /// Logs a user in with `role`. [`muster_as`](Self::muster_as) then runs commands as that user.
    #[track_caller]
    pub fn log_in(&self, user: &str, role: &str) {
        let token = self.token(role, &["--user", user]);
        let mut login = self.muster_as(user);
        let login = login.args(["login", &self.address, "--token", &token]);
        let output = login.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        keep_out_of_snapshots(&self.config_of(user));
    }

    /// Returns a command that has the logins of `user`, which may be none. The caller adds the
    /// arguments.
    #[must_use]
    pub fn muster_as(&self, user: &str) -> Command {
        let mut command = self.sandbox.muster();
        command
            .env("XDG_CONFIG_HOME", self.config_of(user))
            .env("MUSTER_COORDINATOR", &self.address);
        command
    }

    /// Returns the XDG configuration folder of `user`.
    #[must_use]
    pub fn config_of(&self, user: &str) -> PathBuf {
        self.sandbox.path().join(format!("config-{user}"))
    }
}

/// Ignores a folder with logins, because the sandbox is also the project of its jobs.
fn keep_out_of_snapshots(folder: &Path) {
    std::fs::write(folder.join(".musterignore"), "*").unwrap();
}

impl Group {
    /// Starts a secure group with these extra arguments, and waits until its admin is logged in.
    #[must_use]
    pub fn secure(binary: &str, size: u64, settings: &[&str]) -> Self {
        let mut group = Self::without_processes(binary, size);
        group.start_secure(settings, |_, _| {});
        group
    }

    /// Starts each member with `--secure` and `settings`, after calling `before` with its id. Waits
    /// until the admin is logged in. Later starts use only `settings`.
    #[track_caller]
    pub fn start_secure(&mut self, settings: &[&str], mut before: impl FnMut(&mut Self, u64)) {
        let settings: Vec<String> = settings.iter().map(ToString::to_string).collect();
        let token = self.data(1).join("security/founding-token");
        for id in self.ids() {
            before(self, id);
            self.settings = [&settings[..], &["--secure".to_owned()]].concat();
            if id != 1 {
                self.settings
                    .push(format!("--token-file={}", token.display()));
            }
            self.start(id);
        }
        self.settings = settings;
        let marker = self.data(1).join("security/needs-admin");
        eventually(TIMEOUT, "the admin's login", || {
            (!marker.exists()).then_some(())
        });
    }
}
