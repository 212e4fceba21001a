//! Random sequences of submissions and disasters.
//!
//! ```text
//! RECOVERY_SEEDS=30..44 sh scripts/test.sh rust --full recovery::random::many_seeds
//! RECOVERY_SEED=7 cargo test --workspace --test e2e recovery::random::one_seed -- --ignored
//! ```

use std::hash::{DefaultHasher, Hasher as _};
use std::process::Command;
use std::sync::Mutex;

use muster_tests::{Network, seed_range};

use super::action::{Action, Goal, Mode, Part, Trainer, Workers};
use super::project::PROJECTS;
use super::scenario::Scenario;
use super::site::{Location, Site, WORKERS};

const NUM_ACTIONS: usize = 12;
const NUM_CONCURRENT_SEEDS: usize = 2;

/// The full name of the test that runs the seed in `RECOVERY_SEED`.
const ONE_SEED_TEST: &str = "recovery::random::one_seed";

/// A stream of choices that depends only on its seed.
struct Choices(DefaultHasher);

impl Choices {
    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        self.0.write_u8(0);
        options[usize::try_from(self.0.finish() % options.len() as u64).unwrap()]
    }

    /// Inserts `additions` in their order, at random places before the last action.
    fn interleave(&mut self, actions: &mut Vec<Action>, additions: Vec<Action>) {
        let places = Vec::from_iter(1..actions.len());
        let mut places = Vec::from_iter(additions.iter().map(|_| self.pick(&places)));
        places.sort_unstable();
        for (place, action) in places.into_iter().zip(additions).rev() {
            actions.insert(place, action);
        }
    }

    fn submission(&mut self) -> Action {
        let mode = self.pick(&[
            Mode::Resume,
            Mode::Resume,
            Mode::Resume,
            Mode::Fresh,
            Mode::Finish,
        ]);
        Action::Submit(
            self.pick(&["alice", "bob"]),
            self.pick(&["a", "a", "a", "b"]),
            mode,
        )
    }
}

fn draw_actions(choices: &mut Choices, machines: &[&'static str]) -> Vec<Action> {
    let mut actions = vec![Action::Submit("alice", "a", Mode::Resume)];
    // The action that returns to the saved state, if there is one.
    let mut saved: Option<fn(Workers) -> Action> = None;
    while actions.len() < NUM_ACTIONS {
        let workers = choices.pick(&[Workers::KeepRunning, Workers::LosePower]);
        let submission = choices.submission();
        let machine = choices.pick(machines);
        let worker = choices.pick(&WORKERS);
        let shift = choices.pick(&[-28_800, 28_800]);
        let save_or_return = match saved {
            Some(action) => action(workers),
            None => choices.pick(&[Action::BackUp, Action::Snapshot]),
        };
        let action = choices.pick(&[
            submission,
            submission,
            submission,
            submission,
            save_or_return,
            save_or_return,
            save_or_return,
            save_or_return,
            Action::SubmitScript,
            Action::Stop,
            Action::Retain,
            Action::Rebuild,
            Action::Reinstall(worker),
            Action::PowerLoss(worker),
            Action::PowerLoss(machine),
            Action::ClockJump(shift),
        ]);
        match action {
            Action::BackUp => saved = Some(Action::Restore),
            Action::Snapshot => saved = Some(Action::RollBack),
            Action::Restore(_) | Action::RollBack(_) | Action::Rebuild => saved = None,
            // Only finished jobs are removed.
            Action::Retain => actions.push(Action::Stop),
            _ => {}
        }
        actions.push(action);
    }
    actions.push(Action::Submit(
        choices.pick(&["alice", "bob"]),
        "a",
        Mode::Finish,
    ));
    actions
}

/// Draws the work on two projects: both train, and one of them is edited twice.
fn draw_training(choices: &mut Choices, trainer: Trainer) -> Vec<Action> {
    let edited = choices.pick(&PROJECTS);
    let mut actions = Vec::new();
    for project in PROJECTS {
        let goal = choices.pick(&[Goal::Extend, Goal::Extend, Goal::Interrupt]);
        actions.push(Action::Train(project, trainer, goal));
    }
    let first = choices.pick(&[Goal::Repeat, Goal::Extend]);
    let second = if first == Goal::Repeat {
        Goal::Extend
    } else {
        Goal::Repeat
    };
    for goal in [first, second] {
        let part = choices.pick(&[Part::Training, Part::Training, Part::Export]);
        actions.push(Action::Edit(edited, trainer, part));
        actions.push(Action::Train(edited, trainer, goal));
    }
    actions
}

/// Adds retention that deletes files. Where a log is lost, it mostly meets an outdated record.
fn add_purge(choices: &mut Choices, actions: &mut Vec<Action>) {
    let is_save = |it: &Action| matches!(it, Action::BackUp | Action::Snapshot);
    let is_return = |it: &Action| matches!(it, Action::Restore(_) | Action::RollBack(_));
    let Some(returned) = actions.iter().position(is_return) else {
        return choices.interleave(actions, vec![Action::Purge]);
    };
    let saved = actions[..returned].iter().rposition(is_save).unwrap();
    let train = Action::Train(choices.pick(&PROJECTS), Trainer::Model, Goal::Extend);
    let purged = choices.pick(&[returned, returned + 1, returned + 1, returned + 1]);
    actions.insert(purged, Action::Purge);
    actions.insert(returned, train);
    actions.insert(saved, train);
}

fn run_seed(test: &str, seed: u64) {
    let Some(network) = Network::enter_privileged(test) else {
        return;
    };
    let mut choices = Choices(DefaultHasher::new());
    choices.0.write_u64(seed);
    let locations = [
        Location::FileStores,
        Location::Bucket,
        Location::FileStores,
        Location::SharedFolder,
    ];
    let location = locations[usize::try_from(seed % 4).unwrap()];
    let num_members = choices.pick(&[1, 1, 1, 3]);
    let num_ranks = choices.pick(&[1, 1, 2]);
    println!("seed {seed}: {location:?}, {num_members} coordinators, {num_ranks} ranks");
    let site = Site::new(network, location, num_members);
    let mut actions = draw_actions(&mut choices, &Vec::from_iter(site.servers()));
    // Each location gets sequences with and without branches.
    if seed % 8 >= 4 {
        for action in [Action::Rewind, Action::Fork, Action::Rewind] {
            actions.insert(choices.pick(&Vec::from_iter(1..actions.len())), action);
        }
    }
    if seed % 3 != 1 {
        for name in ["a", choices.pick(&["a", "b"])] {
            let action = Action::Remove(name, choices.pick(&[None, Some("w1"), Some("w2")]));
            actions.insert(choices.pick(&Vec::from_iter(1..actions.len())), action);
        }
    }
    // Five is coprime to the periods above, so each kind of project meets each kind of site.
    let additions = match seed % 5 {
        0 | 2 => draw_training(&mut choices, Trainer::Model),
        1 | 3 => draw_training(&mut choices, Trainer::Program),
        _ => Vec::from_iter((0..3).map(|_| Action::SubmitArray(choices.pick(&PROJECTS)))),
    };
    choices.interleave(&mut actions, additions);
    let check = Action::Check(choices.pick(&PROJECTS));
    choices.interleave(&mut actions, vec![check]);
    // The seeds with programs are the slowest without this.
    if matches!(seed % 5, 0 | 2 | 4) {
        add_purge(&mut choices, &mut actions);
    }
    Scenario::new(site, num_ranks).run(&actions);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn random_disasters_lose_no_stored_work() {
    run_seed("random_disasters_lose_no_stored_work", 0);
}

#[test]
#[ignore = "the child process of `many_seeds`"]
fn one_seed() {
    let seed = std::env::var("RECOVERY_SEED").expect("RECOVERY_SEED is a number");
    run_seed(ONE_SEED_TEST, seed.parse().unwrap());
}

/// Runs a seed in a child process and prints its result. Returns false if it failed.
fn run_in_child(seed: u64) -> bool {
    let output = Command::new(std::env::current_exe().unwrap())
        .args([ONE_SEED_TEST, "--exact", "--ignored", "--nocapture"])
        .env("RECOVERY_SEED", seed.to_string())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() || !stdout.contains(" 1 passed") {
        eprintln!("{stdout}\n{stderr}\nseed {seed}: FAILED");
        return false;
    }
    for notice in stderr.lines().filter(|line| line.starts_with("SKIPPED: ")) {
        eprintln!("{notice}");
    }
    eprintln!("seed {seed}: passed");
    true
}

/// Runs the seeds in `RECOVERY_SEEDS=from..to`, and prints the log of each that fails.
#[test]
#[ignore = "each seed takes a cluster through a sequence of disasters"]
fn many_seeds() {
    let seeds = Mutex::new(seed_range("RECOVERY_SEEDS", 1..11));
    let next_seed = || seeds.lock().unwrap().next();
    let failed = Mutex::new(Vec::<u64>::new());
    std::thread::scope(|scope| {
        for _ in 0..NUM_CONCURRENT_SEEDS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    if !run_in_child(seed) {
                        failed.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
