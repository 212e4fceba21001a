//! Random sequences of submissions and disasters. `scripts/test-recovery.sh` runs many seeds, and
//! `RECOVERY_SEED=7 cargo test --test e2e recovery::random::one_seed -- --ignored` repeats one.

use std::hash::{DefaultHasher, Hasher as _};

use muster_tests::Network;

use super::scenario::{Action, Mode, Scenario, Workers};
use super::site::{Location, Site, WORKERS};

const NUM_ACTIONS: usize = 12;

/// A stream of choices that depends only on its seed.
struct Choices(DefaultHasher);

impl Choices {
    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        self.0.write_u8(0);
        options[usize::try_from(self.0.finish() % options.len() as u64).unwrap()]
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
        let (submission, machine) = (choices.submission(), choices.pick(machines));
        let (worker, shift) = (choices.pick(&WORKERS), choices.pick(&[-28_800, 28_800]));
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
    let (num_members, num_ranks) = (choices.pick(&[1, 1, 1, 3]), choices.pick(&[1, 1, 2]));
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
    Scenario::new(site, num_ranks).run(&actions);
}

#[test]
fn random_disasters_lose_no_stored_work() {
    run_seed("random_disasters_lose_no_stored_work", 0);
}

#[test]
#[ignore = "needs RECOVERY_SEED"]
fn one_seed() {
    let seed = std::env::var("RECOVERY_SEED").expect("RECOVERY_SEED is a number");
    run_seed("recovery::random::one_seed", seed.parse().unwrap());
}
