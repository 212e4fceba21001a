//! A Python interpreter that imports a program's modules in advance and forks for each start.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;

use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::exit::ExitReason;
use super::log_output;
use super::processes::is_python;
use crate::launch::{Launch, hint};
use crate::signals::with_stop_signals_blocked;

/// Runs `_muster_startup/fork_server.py`, whose folder is the next argument. It defines no name,
/// because the program later runs in the same main module.
const BOOTSTRAP_CODE: &str = "__import__('sys').path.insert(0, __import__('sys').argv[1]); \
     __import__('_muster_startup.fork_server').fork_server.main()";

/// The modules that an interpreter imports in advance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Preload {
    modules: Vec<String>,
    /// Whether Muster has chosen them, so that the program must check that this was harmless.
    is_guess: bool,
}

/// An event from the interpreter about the program that it forked.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Event {
    Started(i32),
    #[serde(rename = "ended")]
    Exited(ExitReason),
}

/// A running interpreter. Dropping it kills the process.
pub(super) struct Interpreter {
    child: Child,
    requests: ChildStdin,
}

impl Launch {
    /// Returns the part of a Python command after the interpreter: the script or module, and its
    /// arguments. Returns `None` for other programs, or if the interpreter has options other than
    /// `-u`.
    pub(super) fn script(&self) -> Option<&[String]> {
        let (program, rest) = self.command.split_first()?;
        let rest = match rest.split_first() {
            Some((first, rest)) if first == "-u" => rest,
            _ => rest,
        };
        let is_script = match rest.first()?.as_str() {
            "-m" => rest.len() > 1,
            script => script.ends_with(".py") && !script.starts_with('-'),
        };
        (is_python(Path::new(program)) && is_script).then_some(rest)
    }

    /// Returns the modules to preload, if any. The default is `torch`, which takes seconds to import.
    pub(super) fn preload(&self, requested: Option<&[String]>) -> Option<Preload> {
        let script = self.script()?;
        let modules = match requested {
            Some([]) => return None,
            Some(modules) => modules.to_vec(),
            None if hint::can_preload_torch(script, &self.folder) => vec!["torch".to_owned()],
            None => return None,
        };
        Some(Preload {
            modules,
            is_guess: requested.is_none(),
        })
    }
}

impl Interpreter {
    /// Starts the interpreter for a program, with the boot package in the folder `boot`. `on_event`
    /// is called with each event, and with `None` when the interpreter exits.
    pub(super) fn start(
        launch: &Launch,
        boot: &Path,
        preload: &Preload,
        on_event: impl Fn(Option<Event>) + Send + 'static,
    ) -> io::Result<Self> {
        let python = launch.command.first().ok_or(io::ErrorKind::NotFound)?;
        let script = launch.script().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(python);
        command
            .args(["-c", BOOTSTRAP_CODE])
            .arg(boot)
            // Lets users find the program by name in a process listing.
            .args(script)
            .current_dir(&launch.folder)
            .envs(launch.environment())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log_output()?)
            .process_group(0);
        // The interpreter keeps the stop signals blocked, and each program that it forks unblocks
        // them.
        let mut child = with_stop_signals_blocked(|| command.spawn())?;
        let requests = child.stdin.take();
        let events = child.stdout.take();
        let (mut requests, events) = requests.zip(events).ok_or(io::ErrorKind::BrokenPipe)?;
        writeln!(requests, "{}", serde_json::to_string(preload)?)?;
        thread::Builder::new()
            .name("interpreter".to_owned())
            .spawn(move || {
                for line in BufReader::new(events).lines() {
                    let event = line.ok().and_then(|line| serde_json::from_str(&line).ok());
                    let Some(event) = event else { break };
                    on_event(Some(event));
                }
                on_event(None);
            })?;
        Ok(Self { child, requests })
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Asks the interpreter to fork a program.
    pub(super) fn run(&mut self, launch: &Launch) -> io::Result<()> {
        let request = serde_json::json!({
            "command": launch.command,
            "arguments": launch.script(),
            "folder": launch.folder,
            "variables": BTreeMap::from_iter(launch.environment()),
        });
        writeln!(self.requests, "{request}")
    }
}

impl Drop for Interpreter {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_scripts_and_modules_are_recognized_by_their_command() {
        let launch = |command: &[&str]| Launch {
            command: command.iter().map(|&word| word.to_owned()).collect(),
            folder: ".".into(),
            variables: Vec::new(),
            plan: None,
        };
        for command in [
            ["python", "train.py", "--x"],
            ["/opt/env/bin/python3.11", "a/b.py", "c"],
            ["python3", "-m", "package.train"],
        ] {
            let launch = launch(&command);
            assert_eq!(launch.script(), Some(&launch.command[1..]), "{command:?}");
        }
        assert_eq!(
            launch(&["python", "-u", "a.py"]).script().map(<[_]>::len),
            Some(1)
        );
        for command in [
            &["python"][..],
            &["python", "-c", "1"],
            &["python", "-O", "a.py"],
            &["pythonic", "a.py"],
            &["sh", "a.py"],
            &["python", "-m"],
        ] {
            assert_eq!(launch(command).script(), None, "{command:?}");
        }
    }
}
