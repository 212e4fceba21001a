//! Runs the commands of `docs/getting-started/tutorial.md`, and compares their output with it.
//!
//! Each `sh` block is one step, and the `text` block after it lists lines that the step must print
//! in order. A comment before the block marks a step that keeps running (`test: background`), or
//! that is repeated until its output matches (`test: poll`).

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use muster_tests::{Sandbox, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TUTORIAL: &str = include_str!("../../docs/getting-started/tutorial.md");
const TIMEOUT: Duration = Duration::from_secs(120);

/// The tutorial's coordinator address. The test uses a free port instead.
const ADDRESS: &str = "127.0.0.1:4600";

#[derive(Debug, Default)]
struct Step {
    script: &'static str,
    expected: &'static str,
    is_background: bool,
    is_polled: bool,
}

fn parse_steps() -> Vec<Step> {
    let parts: Vec<&str> = TUTORIAL.split("```").collect();
    let mut steps: Vec<Step> = Vec::new();
    for [prose, block] in parts.as_chunks().0 {
        match block.split_once('\n').unwrap() {
            ("sh", script) => steps.push(Step {
                script,
                is_background: prose.ends_with("<!-- test: background -->\n"),
                is_polled: prose.ends_with("<!-- test: poll -->\n"),
                ..Step::default()
            }),
            ("text", expected) => steps.last_mut().unwrap().expected = expected,
            (language, _) => panic!("unexpected kind of code block: {language:?}"),
        }
    }
    steps
}

/// Compares two lines word by word. A word with a digit matches any other such word, except for
/// the number of ranks in "2 of 1-4". A final "..." matches the rest of the line.
fn line_matches(expected: &str, actual: &str) -> bool {
    let has_digit = |word: &str| word.contains(|character: char| character.is_ascii_digit());
    let expected: Vec<&str> = expected.split_whitespace().collect();
    let mut actual = actual.split_whitespace();
    for (index, word) in expected.iter().enumerate() {
        let may_vary = has_digit(word) && expected.get(index + 1) != Some(&"of");
        match actual.next() {
            _ if *word == "..." => return true,
            Some(other) if other == *word || may_vary && has_digit(other) => {}
            _ => return false,
        }
    }
    actual.next().is_none()
}

fn output_matches(expected: &str, output: &str) -> bool {
    let mut output = output.lines();
    let mut expected = expected.lines().filter(|line| *line != "...");
    expected.all(|line| output.any(|actual| line_matches(line, actual)))
}

/// Starts a script in the sandbox, with its output in `log`.
fn start(sandbox: &Sandbox, script: &str, log: &Path) -> Child {
    let folder = Path::new(BINARY).parent().unwrap().display();
    let log = File::create(log).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(sandbox.path());
    for (name, value) in sandbox.muster().get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell.env(
        "PATH",
        format!("{folder}:{}", std::env::var("PATH").unwrap()),
    );
    shell
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    shell.spawn().unwrap()
}

#[test]
fn tutorial_commands_print_what_the_page_shows() {
    let sandbox = Sandbox::new(BINARY);
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples");
    symlink(examples, sandbox.path().join("examples")).unwrap();
    let mut address = ADDRESS.to_owned();
    let mut outputs = Vec::new();
    let mut background = Vec::new();
    for (index, step) in parse_steps().iter().enumerate() {
        let script = step
            .script
            .replace("--port 4600", "--port 0")
            .replace(ADDRESS, &address);
        let log = sandbox.path().join(format!("step-{index}.log"));
        if step.is_background {
            background.push(start(&sandbox, &script, &log));
        }
        let output = eventually(TIMEOUT, &format!("the output of {step:#?}"), || {
            if !step.is_background {
                start(&sandbox, &script, &log).wait().unwrap();
            }
            let output = fs::read_to_string(&log).unwrap();
            let is_match = output_matches(step.expected, &output);
            let may_change = step.is_background || step.is_polled;
            assert!(is_match || may_change, "{step:#?} printed:\n{output}");
            is_match.then_some(output)
        });
        if let Some((_, rest)) = output.split_once("MUSTER_COORDINATOR=") {
            rest.split(',').next().unwrap().clone_into(&mut address);
        }
        outputs.push(output);
    }
    let hashes = |step: usize| {
        outputs[step]
            .lines()
            .find(|line| line.starts_with("hashes"))
            .unwrap()
    };
    assert_eq!(hashes(0), hashes(1), "one rank and four ranks");
    assert!(sandbox.path().join("digits.safetensors").is_file());
    sandbox.kill_all();
    for mut child in background {
        child.wait().unwrap();
    }
}

#[test]
fn only_numbers_may_differ_from_the_tutorial_output() {
    assert!(output_matches(
        "...\nstep 7: 2 of 1-4\nend ...",
        "a\nstep 19:  2 of 1-4\nend of it"
    ));
    for output in [
        "step 7: 1 of 1-4",
        "step x: 2 of 1-4",
        "stop 7: 2 of 1-4",
        "step 7: 2 of",
    ] {
        assert!(!output_matches("step 7: 2 of 1-4", output), "{output}");
    }
}
