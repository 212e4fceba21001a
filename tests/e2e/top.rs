//! `muster top` in a real 80x24 terminal, created and read through tmux.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::process::Command;
use std::time::Duration;

use muster_tests::{Sandbox, eventually};

use crate::up::LocalCluster;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// A tmux terminal. Dropping it kills its tmux server.
struct Terminal(String);

impl Terminal {
    fn tmux(&self, arguments: &[&str]) -> String {
        let mut tmux = Command::new("tmux");
        let output = tmux
            .args(["-L", &self.0, "-f", "/dev/null"])
            .args(arguments)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until the screen contains `text`, and returns the screen.
    fn wait_for_text(&self, text: &str) -> String {
        eventually(TIMEOUT, text, || {
            let screen = self.tmux(&["capture-pane", "-p"]);
            screen.contains(text).then_some(screen)
        })
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

#[test]
fn top_shows_cluster_and_job() {
    if Command::new("tmux").arg("-V").output().is_err() {
        eprintln!("SKIPPED: tmux is not installed");
        return;
    }
    let sandbox = Sandbox::new(BINARY);
    let up = LocalCluster::start_with_command(sandbox.muster(), &sandbox, &[]);
    let _ = up.run_ok(&["submit", "small.toml", "--set", "train.steps=60"]);
    let _ = up.run_ok(&["wait", "digits"]);
    let terminal = Terminal(format!("muster-{}", std::process::id()));
    let top = format!("{BINARY} top --coordinator {}", up.addresses);
    terminal.tmux(&["new-session", "-d", "-x", "80", "-y", "24", &top]);
    let screen = terminal.wait_for_text("completed");
    let lines: Vec<&str> = screen.lines().collect();
    assert!(
        lines[0].starts_with("muster  0 running  0 queued  devices 0/"),
        "{screen}"
    );
    assert!(
        lines[2]
            .starts_with("JOB                  STATE       STEPS         RANKS   LOSS      REASON"),
        "{screen}"
    );
    assert!(
        lines[3].starts_with("digits               completed"),
        "{screen}"
    );
    assert!(
        screen.contains("worker-0             connected   0/1"),
        "{screen}"
    );
    terminal.tmux(&["send-keys", "Enter"]);
    let job = terminal.wait_for_text("Esc back");
    assert!(
        job.contains("samples/s") && job.contains("completed"),
        "{job}"
    );
    terminal.tmux(&["send-keys", "Escape"]);
    terminal.wait_for_text("Enter open");
    up.interrupt();
}
