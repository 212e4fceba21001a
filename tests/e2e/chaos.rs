//! Chaos tests: random processes of a short job are killed at random times, all derived from one
//! seed. The results must be bitwise identical to those of a fault-free run. For even seeds the
//! test kills processes itself, at given steps. For odd seeds it runs `muster chaos` as a user
//! would, and that command picks the times.
//!
//! ```text
//! CHAOS_SEED=7 cargo test --workspace --test e2e chaos::one_seed -- --nocapture
//! CHAOS_SEEDS=0..200 cargo test --workspace --test e2e chaos::many_seeds -- --ignored --nocapture
//! ```

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::time::Duration;

use muster_cluster::splitmix::SplitMix64;
use muster_tests::{
    Cluster, Failpoints, PausedRank, SHORT_DETECT, Sandbox, Signal, TrainCommand, TrainOutcome,
    TrainProcess, baseline_hashes, eventually, list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// A job with slow steps, so that timed kills land while it is running.
const JOB_FILE: &str = "job.toml";
const STEPS: u64 = 60;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The failure detection timeout for runs that pause processes.
const DETECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of attempts to partition a worker. A partition goes unnoticed if the coordinator
/// stalls for its whole duration.
const MAX_ATTEMPTS: usize = 5;

/// A kind of process that may be killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Rank,
    Worker,
    Coordinator,
}

impl Target {
    fn matches(self, line: &str) -> bool {
        match self {
            Target::Rank => line.ends_with(" rank"),
            Target::Worker => line.contains("muster worker "),
            Target::Coordinator => line.contains("muster coordinator "),
        }
    }
}

/// One planned kill. Kills are executed in the order of the derived `Ord`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Kill {
    /// The step event to wait for, or 0 for the job's first event.
    step: u64,
    /// The delay between that event and the kill.
    after_us: u64,
    target: Target,
    /// The index among the processes of that kind, modulo their count.
    index: u64,
}

/// The job configuration and kills derived from a seed.
#[derive(Debug)]
struct Plan {
    num_workers: u32,
    redundancy: &'static str,
    shared_memory: &'static str,
    kills: Kills,
}

/// The kills of a run, which either the test or `muster chaos` executes.
#[derive(Debug)]
enum Kills {
    /// Executed by the test itself.
    Direct(Vec<Kill>),
    /// Executed by `muster chaos` with these arguments, starting at this step.
    ByCommand {
        step: u64,
        num: u64,
        arguments: Vec<String>,
    },
}

impl Plan {
    fn from_seed(seed: u64) -> Self {
        let mut rng = SplitMix64::new(seed);
        let num_workers = 2 + u32::try_from(rng.below(3)).unwrap();
        // At most four kills: the job fails after five consecutive failures on one shard, or five
        // coordinator failures in quick succession.
        let num_kills = 1 + rng.below(4);
        let kills = match seed % 2 {
            0 => Kills::Direct(random_kills(&mut rng, num_kills)),
            _ => random_chaos_command(&mut rng, seed, num_kills),
        };
        let redundancy = ["full", "shadow", "none"][usize::try_from(rng.below(3)).unwrap()];
        Self {
            num_workers,
            redundancy,
            shared_memory: if seed % 4 < 2 { "on" } else { "off" },
            kills,
        }
    }
}

fn random_kills(rng: &mut SplitMix64, num: u64) -> Vec<Kill> {
    let kinds = [
        Target::Rank,
        Target::Rank,
        Target::Worker,
        Target::Coordinator,
    ];
    let kills = (0..num).map(|_| Kill {
        step: rng.below(STEPS - 5),
        after_us: rng.below(30_000),
        target: kinds[usize::try_from(rng.below(4)).unwrap()],
        index: rng.below(1 << 32),
    });
    let mut kills: Vec<Kill> = kills.collect();
    kills.sort_unstable();
    kills
}

fn random_chaos_command(rng: &mut SplitMix64, seed: u64, num: u64) -> Kills {
    let step = rng.below(STEPS / 2);
    let every_ms = 20 + rng.below(150);
    let command_line = format!(
        "--seed {seed} --what rank,worker,coordinator --kill-every {every_ms}ms --kills {num} --json"
    );
    let pause = (rng.below(3) == 0).then_some("--pause");
    let arguments = command_line
        .split(' ')
        .chain(pause)
        .map(str::to_owned)
        .collect();
    Kills::ByCommand {
        step,
        num,
        arguments,
    }
}

fn job<'a>(sandbox: &'a Sandbox, num_workers: u32, redundancy: &str) -> TrainCommand<'a> {
    let redundancy = format!("workers.redundancy={redundancy}");
    let train = sandbox.train(JOB_FILE).workers(num_workers);
    let train = train.set(&redundancy);
    let train = train.arg("--threads").arg("1");
    train.set(&steps_setting()).set("checkpoint.every_steps=10")
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Waits for a step's event, or for the job's first event if `step` is 0.
fn wait_for_step(train: &TrainProcess<'_>, step: u64) {
    let is_match = |event: &Value| match step {
        0 => true,
        step => event["event"] == "step" && event["step"].as_u64() >= Some(step),
    };
    train.wait_for(is_match, TIMEOUT);
}

/// Kills the selected process, if one of its kind exists, and returns a description of it.
fn execute_kill(sandbox: &Sandbox, train: &TrainProcess<'_>, kill: Kill) -> String {
    wait_for_step(train, kill.step);
    // This sleep is the random delay, not a wait for a condition.
    std::thread::sleep(Duration::from_micros(kill.after_us));
    let processes = list_processes(sandbox).into_iter();
    let candidates: Vec<_> = processes
        .filter(|(_, line)| kill.target.matches(line))
        .collect();
    let Some(index) = kill.index.checked_rem(candidates.len() as u64) else {
        return format!("{kill:?}: no such process");
    };
    let (pid, line) = &candidates[usize::try_from(index).unwrap()];
    sandbox.kill_if_alive(*pid, Signal::KILL);
    format!("{kill:?}: {pid} {line}")
}

/// Reads the address of a run's coordinator from a worker's command line.
fn coordinator_address(sandbox: &Sandbox) -> String {
    eventually(TIMEOUT, "a worker", || {
        let mut processes = list_processes(sandbox).into_iter();
        let (_, line) = processes.find(|(_, line)| Target::Worker.matches(line))?;
        let (_, rest) = line.split_once("--join ")?;
        rest.split(' ').next().map(str::to_owned)
    })
}

/// Runs `muster chaos`, and keeps the job paused until the command has found it. The command must
/// perform all `num` actions unless the job finishes first. Returns one event per action.
fn run_chaos(
    sandbox: &Sandbox,
    paused_rank: PausedRank,
    arguments: &[String],
    num: u64,
) -> Vec<Value> {
    let mut command = sandbox.muster();
    command.args([
        "chaos",
        "digits",
        "--coordinator",
        &coordinator_address(sandbox),
    ]);
    let command = command.args(arguments).stdin(Stdio::null());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The command prints its plan as the first line, once it has found the job.
    let mut reader = BufReader::new(child.stderr.take().unwrap());
    let mut stderr = String::new();
    reader.read_line(&mut stderr).unwrap();
    drop(paused_rank);
    reader.read_to_string(&mut stderr).unwrap();
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let actions = stdout.lines().map(serde_json::from_str);
    let mut actions = actions.collect::<Result<Vec<Value>, _>>().unwrap();
    let context = || format!("{arguments:?}\n{stdout}\n{stderr}");
    let summary = actions.pop().unwrap_or_else(|| panic!("{}", context()));
    let reason = summary["reason"].as_str().unwrap();
    let is_expected = match reason {
        "the fault limit was reached" => output.status.success() && actions.len() as u64 == num,
        "the job has finished (completed)" => output.status.success(),
        // The coordinator exits with the job, possibly before it notifies the command.
        reason => reason.contains("did not respond within"),
    };
    assert!(is_expected, "{}", context());
    assert_eq!(summary["acts"], actions.len(), "{}", context());
    for action in &actions {
        let pid = u32::try_from(action["pid"].as_u64().unwrap()).unwrap();
        let event_kind = action["event"].as_str().unwrap();
        assert!(
            ["killed", "missed", "paused"].contains(&event_kind),
            "{}",
            context()
        );
        eventually(
            TIMEOUT,
            &format!("the action to take effect: {action}"),
            || {
                let has_exited = list_processes(sandbox)
                    .iter()
                    .all(|(live_pid, _)| *live_pid != pid);
                (has_exited || event_kind == "paused" && !is_stopped(pid)).then_some(())
            },
        );
    }
    actions
}

/// Whether a process is stopped by a signal.
fn is_stopped(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| status.contains("State:\tT"))
}

fn run_seed(seed: u64) -> (Vec<String>, TrainOutcome) {
    let plan = Plan::from_seed(seed);
    let sandbox = Sandbox::new(BINARY);
    let job = job(&sandbox, plan.num_workers, plan.redundancy);
    let job = job.env("MUSTER_SHARED_MEMORY", plan.shared_memory);
    let (train, killed) = match &plan.kills {
        Kills::Direct(kills) => {
            let train = job.start();
            let killed = kills
                .iter()
                .map(|kill| execute_kill(&sandbox, &train, *kill));
            let killed: Vec<String> = killed.collect();
            (train, killed)
        }
        Kills::ByCommand {
            step,
            num,
            arguments,
        } => {
            let failpoints = Failpoints::new();
            let pause = failpoints.pause_at(0, *step);
            // Pauses last longer than `DETECT_TIMEOUT`, so the ranks notice them.
            let has_pauses = arguments.iter().any(|argument| argument == "--pause");
            let job = if has_pauses {
                job.detect_timeout(DETECT_TIMEOUT)
            } else {
                job
            };
            let train = job.use_failpoints(&failpoints).start();
            let paused_rank = pause.wait("the selected step", TIMEOUT);
            let actions = run_chaos(&sandbox, paused_rank, arguments, *num);
            (train, actions.iter().map(Value::to_string).collect())
        }
    };
    let outcome = train.finish();
    let context = || {
        let TrainOutcome { events, stderr, .. } = &outcome;
        format!("{plan:#?}\n{killed:#?}\n{events:#?}\n{stderr}")
    };
    assert_eq!(outcome.status.code(), Some(0), "{}", context());
    let expected = baseline_hashes(BINARY, JOB_FILE, &[&steps_setting()]);
    assert_eq!(outcome.hashes(), expected, "{}", context());
    assert_eq!(list_processes(&sandbox), [], "no processes remain");
    // Each rollback increases the job's history id. Every history must report consecutive steps,
    // once each, and the last history must reach the final step.
    let mut histories: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for event in outcome.events_of_kind("step") {
        let number = |key: &str| event[key].as_u64().unwrap();
        let steps = histories.entry(number("history")).or_default();
        steps.push(number("step"));
    }
    for steps in histories.values() {
        let is_consecutive = |pair: &[u64]| pair[1] == pair[0] + 1;
        assert!(
            steps.windows(2).all(is_consecutive),
            "{steps:?}\n{}",
            context()
        );
    }
    let last = histories
        .values()
        .next_back()
        .and_then(|steps| steps.last());
    assert_eq!(last, Some(&STEPS), "{}", context());
    (killed, outcome)
}

/// Returns a message with the command that reproduces a failed seed.
fn reproduction_hint(seed: u64) -> String {
    format!(
        "seed {seed} failed; to reproduce:\n    CHAOS_SEED={seed} cargo test --workspace \
         --test e2e chaos::one_seed -- --nocapture"
    )
}

#[test]
fn first_seeds_match_a_fault_free_run() {
    let mut num_killed = [0; 2];
    for seed in 0..4 {
        match catch_unwind(|| run_seed(seed)) {
            Ok((killed, _)) => num_killed[usize::try_from(seed % 2).unwrap()] += killed.len(),
            Err(panic) => {
                eprintln!("{}", reproduction_hint(seed));
                std::panic::resume_unwind(panic);
            }
        }
    }
    assert!(num_killed.iter().all(|num| *num > 0), "{num_killed:?}");
}

/// `muster chaos --partition` drops all packets to and from a worker. The worker is excluded and
/// later rejoins, without a rollback.
#[test]
fn partitioned_worker_is_excluded_and_rejoins() {
    const JOB: &str = "digits-mlp";
    let mut cluster = Cluster::with(BINARY, &[SHORT_DETECT]);
    for worker in ["a", "b"] {
        cluster.start_worker_as(worker, worker, &["--threads", "1"]);
    }
    let overrides = ["workers.max=2", "train.epochs=100000"].map(|set| ["--set", set]);
    let _ = cluster.run_ok(&[&["submit", "mlp.toml"][..], &overrides.concat()[..]].concat());
    let show_job = || cluster.json(&["show", JOB, "--json"]);
    let generation_of = |job: &Value| job["generation"].as_u64().unwrap();
    let mut before = eventually(TIMEOUT, "steps with two ranks", || {
        let job = show_job();
        let is_match = job["world_size"] == 2 && job["step"].as_u64() > Some(20);
        is_match.then(|| generation_of(&job))
    });
    // With this seed the partition lasts 2.7 s, more than twice `detect_ms`.
    let chaos_args = [
        "--partition",
        "--kill-every",
        "300ms",
        "--kills",
        "1",
        "--json",
    ];
    let mut excluded = None;
    for _ in 0..MAX_ATTEMPTS {
        let output = cluster.run(&[&["chaos", JOB, "--seed", "7"][..], &chaos_args[..]].concat());
        let stderr = String::from_utf8(output.stderr).unwrap();
        if stderr.contains("this user may not trace it") {
            eprintln!("SKIPPED: this user may not trace processes");
            return;
        }
        assert!(output.status.success(), "{stderr}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        let actions = stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        let actions: Vec<Value> = actions.collect();
        let cuts = actions.iter().filter(|event| event["event"] == "cut");
        let longest = cuts.filter_map(|event| event["for_s"].as_f64());
        let longest = longest.fold(0.0, f64::max);
        assert!(longest > 2.5, "{stdout}");
        let job = show_job();
        let worlds = job["worlds"].as_array().unwrap().iter();
        let new_worlds = worlds.filter(|world| generation_of(world) > before);
        let mut single_rank = new_worlds.filter(|world| world["world_size"] == 1);
        excluded = single_rank.next().map(generation_of);
        if excluded.is_some() {
            break;
        }
        before = generation_of(&job);
    }
    let excluded = excluded.expect("a world without the partitioned worker");
    let rejoined_job = eventually(TIMEOUT, "two ranks again", || {
        let job = show_job();
        (job["world_size"] == 2 && generation_of(&job) > excluded).then_some(job)
    });
    assert_eq!(rejoined_job["history"], 1, "{rejoined_job:#}");
    eventually(TIMEOUT, "more steps", || {
        (show_job()["step"].as_u64() > rejoined_job["step"].as_u64()).then_some(())
    });
    let _ = cluster.run_ok(&["cancel", JOB]);
    assert_eq!(cluster.run(&["wait", JOB]).status.code(), Some(1));
    let text = cluster.run_ok(&["ledger", JOB, "--verify"]);
    assert!(text.contains("verified up to step"), "{text}");
}

/// Runs the seed in `CHAOS_SEED`, or seed 0, and prints its kills and events.
#[test]
fn one_seed() {
    let seed = std::env::var("CHAOS_SEED").unwrap_or_else(|_| "0".to_owned());
    let (killed, outcome) = run_seed(seed.parse().unwrap());
    println!("{killed:#?}");
    for event in &outcome.events {
        println!("{event}");
    }
}

/// Runs the seeds in `CHAOS_SEEDS=from..to`, and lists those that fail.
#[test]
#[ignore = "takes about 15 minutes"]
fn many_seeds() {
    let mut failed = Vec::new();
    let mut num_runs = 0;
    let mut num_kills = 0;
    let mut num_worlds = 0;
    for seed in muster_tests::seed_range("CHAOS_SEEDS", 0..200) {
        match catch_unwind(AssertUnwindSafe(|| run_seed(seed))) {
            Ok((killed, outcome)) => {
                num_kills += killed.len();
                num_worlds += outcome.events_of_kind("generation").count();
            }
            Err(_) => {
                eprintln!("{}", reproduction_hint(seed));
                failed.push(seed);
            }
        }
        num_runs += 1;
    }
    println!("{num_runs} runs, {num_kills} kills, {num_worlds} worlds");
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}
