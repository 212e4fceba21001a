//! Runs a pool's provider: `list`, `create NAME` and `destroy ID`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use muster_autoscale::{Machine, Pool};
use muster_cluster::quantity::{format_cpus, format_duration_ms};
use muster_local::identity::TOKEN_ENV_VAR;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use crate::failure::Failure;

const MAX_LIST_BYTES: u64 = 16 << 20;
const MAX_MESSAGE_BYTES: u64 = 500;

pub(super) struct Provider {
    pub(super) pool: Pool,
    /// The start of the names of the pool's machines.
    pub(super) prefix: String,
    /// The folder for the pool's spending, and for the provider's own files.
    pub(super) state: PathBuf,
    /// The folder of the pools file.
    folder: PathBuf,
    join: String,
}

/// A running call. Dropping it before it has ended kills its process group.
struct Call(Child);

impl Provider {
    pub(super) fn new(
        pool: Pool,
        pools_file: &Path,
        cluster_tag: &str,
        join: &[String],
        state: &Path,
    ) -> Result<Self, Failure> {
        let folder = std::path::absolute(pools_file)?.with_file_name("");
        let program = folder.join(&pool.provider);
        if !program.is_file() || rustix::fs::access(&program, rustix::fs::Access::EXEC_OK).is_err()
        {
            return Err(Failure::bad_input(format!(
                "{}: pool {}: {} is not an executable file; set provider to a path relative to the pools file",
                pools_file.display(),
                pool.name,
                program.display()
            )));
        }
        Ok(Self {
            prefix: pool.prefix(cluster_tag),
            state: state.join(cluster_tag).join(&pool.name),
            pool,
            folder,
            join: join.join(","),
        })
    }

    pub(super) async fn list(&self) -> Result<Vec<Machine>, String> {
        let output = self.call(self.command().arg("list")).await;
        let machines = output.and_then(|text| parse_list(&text, &self.prefix));
        machines.map_err(|error| self.describe("list", &error))
    }

    pub(super) async fn create(&self, name: &str, token: Option<&str>) -> Result<(), String> {
        let mut command = self.command();
        command
            .args(["create", name])
            .env("MUSTER_WORKER_ARGS", self.worker_arguments(name))
            .envs(token.map(|token| (TOKEN_ENV_VAR, token)));
        self.call(&mut command).await.map(drop).map_err(|error| {
            let message = self.describe(&format!("create {name}"), &error);
            match token {
                Some(token) => message.replace(token, "***"),
                None => message,
            }
        })
    }

    pub(super) async fn destroy(&self, id: &str) -> Result<(), String> {
        let result = self.call(self.command().args(["destroy", id])).await;
        result
            .map(drop)
            .map_err(|error| self.describe(&format!("destroy {id}"), &error))
    }

    fn describe(&self, call: &str, error: &io::Error) -> String {
        format!(
            "pool {}: `{} {call}` failed: {error}",
            self.pool.name, self.pool.provider
        )
    }

    /// Returns the options of `muster worker` that give a machine its name and the pool's shape.
    fn worker_arguments(&self, name: &str) -> String {
        let shape = &self.pool.shape;
        let mut text = format!("--join={} --name={name}", self.join);
        if shape.num_slots > 0 {
            text += &format!(" --devices={}", shape.num_slots);
        }
        if shape.num_gpus == 0 {
            text += " --gpus=none";
        }
        if shape.millicpus > 0 {
            text += &format!(" --cpus={}", format_cpus(shape.millicpus));
        }
        if shape.memory_bytes > 0 {
            text += &format!(" --memory={}B", shape.memory_bytes);
        }
        // A worker detects the labels in Muster's own namespace.
        for (key, value) in shape
            .labels
            .iter()
            .filter(|(key, _)| !key.starts_with("muster/"))
        {
            text += &format!(" --label={key}={value}");
        }
        text
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.folder.join(&self.pool.provider));
        command
            .current_dir(&self.folder)
            // Workers may inherit the environment, and must not get the autoscaler's credentials.
            .env_remove(TOKEN_ENV_VAR)
            .env_remove("MUSTER_LOGIN")
            .envs(self.pool.env.iter().cloned())
            .env("MUSTER_POOL_PREFIX", &self.prefix)
            .env("MUSTER_POOL_STATE", &self.state)
            .stdin(Stdio::null())
            .process_group(0);
        command
    }

    /// Runs a command, and returns its output.
    async fn call(&self, command: &mut Command) -> io::Result<String> {
        // A pipe would stay open in any process that the provider leaves running.
        let stdout = tempfile::tempfile()?;
        let stderr = tempfile::tempfile()?;
        command
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?);
        let mut call = Call(command.spawn()?);
        let timeout_ms = self.pool.provider_timeout_ms;
        let exit = tokio::time::timeout(Duration::from_millis(timeout_ms), call.0.wait());
        let Ok(status) = exit.await else {
            let timeout = format_duration_ms(timeout_ms);
            return Err(io::Error::other(format!(
                "it was killed after provider_timeout = {timeout:?}"
            )));
        };
        let status = status?;
        if !status.success() {
            let mut parts = vec![status.to_string()];
            parts.extend(
                read_end(&stderr, MAX_MESSAGE_BYTES)?
                    .lines()
                    .map(str::to_owned),
            );
            return Err(io::Error::other(parts.join("; ")));
        }
        if stdout.metadata()?.len() > MAX_LIST_BYTES {
            return Err(io::Error::other(format!(
                "it printed over {MAX_LIST_BYTES} bytes"
            )));
        }
        read_end(&stdout, MAX_LIST_BYTES)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // The group may have just ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Returns the end of a file. Drops a word that is cut, because part of a token cannot be masked.
fn read_end(file: &File, max_bytes: u64) -> io::Result<String> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(max_bytes);
    let mut bytes = vec![0; (length - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    let text = String::from_utf8_lossy(&bytes);
    let text = text.trim_start_matches(|c: char| start > 0 && !c.is_whitespace());
    Ok(text.trim().to_owned())
}

/// Parses the lines that mention the prefix. One bad line refuses the whole list, because a
/// machine that is missing from it counts as gone.
fn parse_list(text: &str, prefix: &str) -> io::Result<Vec<Machine>> {
    let mut machines = Vec::new();
    let mut names = BTreeSet::new();
    let mut ids = BTreeSet::new();
    for line in text.lines().filter(|line| line.contains(prefix)) {
        let invalid =
            |expected| io::Error::other(format!("it printed \"{line:.200}\"; expected {expected}"));
        let (name, id, age) = match Vec::from_iter(line.split_whitespace())[..] {
            [name, id, age] if name.contains(prefix) => (name, id, age),
            _ => return Err(invalid("NAME ID AGE")),
        };
        let age_s: i32 = age
            .parse()
            .map_err(|_| invalid("an age in whole seconds"))?;
        if !names.insert(name) || !ids.insert(id) {
            return Err(invalid("each name and id only once"));
        }
        machines.push(Machine {
            name: name.to_owned(),
            id: id.to_owned(),
            // The provider's clock may be ahead.
            age_ms: u64::try_from(age_s).unwrap_or(0) * 1_000,
        });
    }
    Ok(machines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_skips_other_machines_and_refuses_bad_lines() {
        let machines = parse_list("my web server\n\np-c-0\ti-1 7\r\np-c-1 i-2 -1", "p-c-").unwrap();
        let machines = Vec::from_iter(machines.iter().map(|it| (&*it.name, &*it.id, it.age_ms)));
        assert_eq!(machines, [("p-c-0", "i-1", 7_000), ("p-c-1", "i-2", 0)]);
        for (text, expected) in [
            ("p-c-0 i-1", "NAME ID AGE"),
            ("i-1 p-c-0 7", "NAME ID AGE"),
            ("p-c-0 i-1 0:07", "whole seconds"),
            ("p-c-0 i-1 7\np-c-0 i-2 7", "only once"),
        ] {
            let error = parse_list(text, "p-c-").unwrap_err().to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
