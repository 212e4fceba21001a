//! Tests of command-line parsing.

use super::*;

#[test]
fn clap_definition_is_consistent() {
    Arguments::command().debug_assert();
}

/// Parses a command line, or returns the exit code with which it is rejected.
fn parse(line: &str) -> Result<Command, i32> {
    let words = std::iter::once("muster").chain(line.split_whitespace());
    Arguments::try_parse_from(words)
        .map(|arguments| arguments.command)
        .map_err(|error| error.exit_code())
}

#[test]
fn valid_command_lines_parse() {
    for line in [
        "train job.toml",
        "train job.toml --nproc 2 --set a.b=1 --set c=d --fresh --state s --threads 1 --json",
        "run -- python train.py --lr 1",
        "run --nproc 4 --max-restarts 9 --ranks 0,1 python -m a.b",
        "run --nproc 1:4 --name a --threads 2 --preload torch,numpy -- ./a",
        "check --steps 9 --nproc 3 --shards 4 --timeout 5 --json train.py --steps 1",
        "bench --steps 9 --warmup 2 --nproc gpu --compare-determinism --json train.py --steps 0",
        "keep",
        "coordinator --data d --listen 127.0.0.1:0 --checkpoints c --tree --ready-json",
        "worker --join a:1,b:2 --name n --devices 2 --host 10.0.0.1 --state s --threads 2 --tree",
        "rank",
        "rank --probe",
        "submit job.toml --coordinator a:1 --set a=b --json --timeout 3",
        "ps --json --stale",
        "show digits --coordinator a:1,b:2 --json --stale",
        "show digits --plot",
        "stacks digits --coordinator a:1",
        "metrics a b --parquet c --stale",
        "metrics a --tensorboard b",
        "compare a b --metric accuracy",
        "logs digits --follow --rank 1 --json",
        "logs digits -f --events",
        "cancel digits --json",
        "wait digits --json",
        "submit job.toml --priority -5 --team a --time-limit 2h --after a,b --after c --hold",
        "submit job.toml --array 0-9%2 --label a=b --gpu-model H100 --after-any a",
        "submit --nproc 2:4 --gpus 1 --memory 4GiB --name a -- python a.py --json",
        "submit job.toml --cpus 0.5 --exclude a,b --single-machine",
        "exec digits",
        "exec digits --rank 1 -T -- ls -l",
        "shell --gpus 1 --time-limit 1h -- ipython",
        "port-forward digits 8888 0:6006",
        "hold digits --json",
        "release digits",
        "update digits --priority -1 --time-limit 1-12:00:00",
        "policy set policy.toml --json",
        "policy show --stale",
        "policy clear",
        "worker --join a:1 --label rack=r1,zone=east --label a=b",
        "download digits --output results --force",
        "submit job.toml --max-snapshot 1GB",
        "nodes --json --stale",
        "usage --json --stale",
        "data rows.csv --format csv --set data.label=a --json",
        "doctor",
        "doctor --json --state s --coordinator a:1,b:2 --peer c:3 --peer d:4",
        "worker --join a:1 --gpus none",
        "worker --join a:1 --gpus 0,2",
        "scale digits 4 --coordinator a:1 --json",
        "drain a --json --wait",
        "drain a --undo",
        "chaos digits --kill-every 2s",
        "chaos digits --kill-every 500ms --what rank,worker,coordinator --for 2m --kills 3 --json",
        "chaos digits --kill-every 1m --pause --seed 7 --coordinator a:1",
        "job abandon-state digits --coordinator a:1 --json",
        "ledger digits --json --stale",
        "ledger digits --verify --coordinator a:1",
        "completions bash",
        "job-reference",
        "job-reference --program",
    ] {
        assert!(parse(line).is_ok(), "{line}");
    }
}

#[test]
fn invalid_command_lines_exit_with_code_2() {
    for line in [
        "",
        "tarin job.toml",
        "train",
        "train job.toml --nproc 0",
        "bench",
        "bench --steps 0 -- a",
        "bench --warmup 1 -- a",
        "check",
        "check --steps 1 -- a",
        "check --nproc 1 -- a",
        "run",
        "run --nproc 0 -- a",
        "run --nproc 4:2 -- a",
        "run --nproc many -- a",
        "train job.toml --nproc -1",
        "train job.toml --threads 0",
        "coordinator --data d --listen somewhere",
        "worker",
        "worker --join a:1 --devices 0",
        "worker --join a:1 --gpus some",
        "worker --join a:1 --gpus 1,1",
        "logs digits --rank 0 --events",
        "ps --timeout soon",
        "cancel digits --stale",
        "submit job.toml --priority 1001",
        "submit job.toml --time-limit 90",
        "submit job.toml --array 0-999999",
        "train job.toml --priority 1",
        "submit",
        "submit --",
        "submit job.toml -- ls",
        "submit --nproc gpu -- ls",
        "submit --device cpu --gpus 1 -- ls",
        "shell digits",
        "port-forward digits",
        "update digits",
        "update digits --time-limit 0s",
        "policy set",
        "worker --join a:1 --label rack",
        "scale digits",
        "scale digits 0",
        "scale digits -1",
        "chaos digits",
        "chaos digits --kill-every 0s",
        "chaos digits --kill-every 2s --kills 0",
        "chaos digits --kill-every 2s --what machine",
        "drain",
        "sample a --temperature nan",
        "sample a --top-p 0",
        "plot --svg a b",
        "sample a --prompt b --ids 1",
        "drain a --undo --wait",
        "job",
        "job abandon-state",
        "completions cobol",
    ] {
        assert_eq!(parse(line).map(|_| ()), Err(2), "{line:?}");
    }
}

#[test]
fn every_command_and_flag_of_the_last_release_is_still_accepted() {
    let text = include_str!("../../../tests/released/0.6.0/commands.json");
    let recorded: serde_json::Value = serde_json::from_str(text).unwrap();
    let mut lines = Vec::new();
    for (command, flags) in recorded["commands"].as_object().unwrap() {
        for flag in flags.as_array().unwrap() {
            let flag = flag.as_str().unwrap();
            lines.push(format!("muster {command} {flag} --help"));
        }
    }
    assert!(!lines.is_empty());
    let mut parser = Arguments::command();
    for line in lines {
        if let Err(error) = parser.try_get_matches_from_mut(line.split_whitespace()) {
            let message = error.to_string();
            for refusal in ["unexpected argument", "unrecognized subcommand"] {
                assert!(!message.contains(refusal), "{line}: {message}");
            }
        }
    }
}

#[test]
fn skipped_steps_are_split_at_commas() {
    let listed = parse("rewind a --to 1 --skip 2,4..5").unwrap();
    let repeated = parse("rewind a --to 1 --skip 2 --skip 4..5").unwrap();
    assert_eq!(format!("{listed:?}"), format!("{repeated:?}"));
}

#[test]
fn coordinator_addresses_are_split_at_commas() {
    let Ok(Command::Worker(worker)) = parse("worker --join a:1,b:2 --join c:3") else {
        panic!("expected the worker command");
    };
    assert_eq!(worker.join, ["a:1", "b:2", "c:3"]);
}

#[test]
fn completions_of_help_have_summaries_and_nested_commands() {
    let script = completion_script(clap_complete::Shell::Fish);
    for expected in [r#"-a "train" -d 'Train"#, r#"-a "backup""#] {
        let is_match =
            |line: &str| line.contains("using_subcommand help;") && line.contains(expected);
        assert!(script.lines().any(is_match), "{expected}");
    }
}

#[test]
fn internal_commands_are_hidden() {
    let help = Arguments::command_with_help().render_help().to_string();
    assert!(
        !help.contains("  rank") && help.contains("  train"),
        "{help}"
    );
}

#[test]
fn workers_is_an_alias_of_nodes_and_not_of_worker() {
    assert!(matches!(parse("workers --json"), Ok(Command::Nodes(_))));
    assert!(matches!(parse("worker --join a:1"), Ok(Command::Worker(_))));
}

#[test]
fn grouped_help_keeps_subcommand_help_and_typo_suggestions() {
    let message = |words: &[&str]| {
        let matches = Arguments::command_with_help().try_get_matches_from(words);
        matches.unwrap_err().to_string()
    };
    let help = message(&["muster", "help", "scale"]);
    assert!(
        help.contains("Usage: muster scale") && !help.contains("Observe:"),
        "{help}"
    );
    let typo = message(&["muster", "tarin"]);
    assert!(
        typo.contains("similar subcommand") && typo.contains("'train'"),
        "{typo}"
    );
}
