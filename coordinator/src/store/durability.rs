//! Tests that a store keeps every acknowledged write despite a killed process, a power loss,
//! corrupt files or a full disk.
//!
//! The tests run [`writer`] in a child process by starting this test binary with that test's name.
//! The deterministic [`workload`] lets them reconstruct what it wrote.

mod benchmark;
mod damage;
mod disk;
mod kills;
mod power;
mod record;
mod workload;

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use muster_coordinator_core::consensus::Recovered;

use super::thread::{Batch, StoreReport, StoreThread};
use super::{DEFAULT_LIMITS, Meta, SizeLimits, Store};
use workload::{Op, Workload};

const FOLDER_ENV_VAR: &str = "MUSTER_TEST_STORE_FOLDER";
const SEED_ENV_VAR: &str = "MUSTER_TEST_STORE_SEED";
const NUM_OPS_ENV_VAR: &str = "MUSTER_TEST_STORE_NUM_OPS";
/// The prefix of the writer's output lines that report the number of acknowledged operations.
const ACK_PREFIX: &str = "durable ";

/// Returns the command that starts a writer process.
fn writer_command(folder: &Path, seed: u64, num_ops: u64) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "store::durability::writer"])
        .args(["--ignored", "--nocapture"])
        .env(FOLDER_ENV_VAR, folder)
        .env(SEED_ENV_VAR, seed.to_string())
        .env(NUM_OPS_ENV_VAR, num_ops.to_string());
    command
}

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Whether the writer with this seed writes through a `StoreThread`.
fn uses_store_thread(seed: u64) -> bool {
    seed.is_multiple_of(4)
}

/// Returns either the production file sizes, or sizes so small that the writer fills and removes
/// many files.
fn limits(seed: u64) -> SizeLimits {
    if seed.is_multiple_of(3) {
        DEFAULT_LIMITS
    } else {
        SizeLimits {
            file_bytes: 16 << 10,
            total_bytes: 64 << 10,
        }
    }
}

fn workload_for(seed: u64, content: Recovered) -> Workload {
    let workload = Workload::new(seed, content);
    if uses_store_thread(seed) {
        workload.only_batches()
    } else {
        workload
    }
}

/// Runs the requested number of operations and prints how many are acknowledged, starting with 0
/// once the store is open. The process exits without closing the store.
#[test]
#[ignore = "a child process that the durability tests start and kill"]
fn writer() {
    let Some(folder) = std::env::var_os(FOLDER_ENV_VAR) else {
        return;
    };
    let seed = env_number(SEED_ENV_VAR).unwrap();
    let num_ops = env_number(NUM_OPS_ENV_VAR).unwrap();
    let (mut store, recovered, _) =
        Store::open_with_limits(Path::new(&folder), limits(seed)).unwrap();
    // Avoid `println`, which the test harness may capture, and use one system call per line.
    let print_acknowledged = |num: u64| {
        let line = format!("{ACK_PREFIX}{num}\n");
        std::io::stdout().write_all(line.as_bytes()).unwrap();
    };
    print_acknowledged(0);
    let mut workload = workload_for(seed, recovered);
    if uses_store_thread(seed) {
        let thread = StoreThread::spawn(store, move |report| match report {
            StoreReport::Durable { batch } => print_acknowledged(batch),
            StoreReport::SnapshotSet { snapshot_meta } => panic!("{snapshot_meta:?}"),
            StoreReport::Failed(error) => fail(&error),
        });
        let thread = thread.unwrap();
        while workload.num_ops() < num_ops {
            if let Op::Append {
                entries,
                hard_state,
                restore,
            } = workload.step()
            {
                let batch = workload.num_ops();
                let written = thread.write(Batch {
                    batch,
                    entries,
                    hard_state,
                    restore,
                });
                if written.is_err() {
                    // The failure report callback exits the process.
                    loop {
                        std::thread::park();
                    }
                }
            }
        }
    } else {
        while workload.num_ops() < num_ops {
            let op = workload.step();
            op.apply(&mut store).unwrap_or_else(|error| fail(&error));
            if matches!(op, Op::Sync) {
                print_acknowledged(workload.num_ops());
            }
        }
    }
    std::process::exit(0);
}

fn fail(error: &super::StoreError) -> ! {
    println!("failed {error}");
    std::process::exit(1);
}

/// Parses the number of acknowledged operations from an output line.
fn parse_acknowledged(line: &str) -> Option<u64> {
    line.strip_prefix(ACK_PREFIX)?.parse().ok()
}

/// Replays the workload for `seed` until the expected contents match `actual`, and returns the
/// number of operations replayed. That number must be in `acknowledged..=num_ops`.
fn match_workload(
    seed: u64,
    initial: &Recovered,
    acknowledged: u64,
    num_ops: u64,
    actual: &Recovered,
) -> Result<u64, String> {
    let mut workload = workload_for(seed, initial.clone());
    while workload.num_ops() < acknowledged {
        workload.step();
    }
    let expected = workload.content().clone();
    loop {
        if is_equivalent(workload.content(), actual) {
            return Ok(workload.num_ops());
        }
        if workload.num_ops() >= num_ops {
            return Err(difference(&expected, actual));
        }
        workload.step();
    }
}

/// Whether two store contents are equivalent. Leading entries covered by the snapshot may be
/// missing from `actual`, because they are discarded incrementally.
fn is_equivalent(expected: &Recovered, actual: &Recovered) -> bool {
    let num_needed = |content: &Recovered| {
        let needed = content
            .entries
            .iter()
            .filter(|entry| entry.index > content.start.index);
        needed.count()
    };
    expected.hard_state == actual.hard_state
        && expected.start == actual.start
        && expected.entries.ends_with(&actual.entries)
        && num_needed(expected) == num_needed(actual)
}

/// Describes in one line how two store contents differ.
fn difference(expected: &Recovered, actual: &Recovered) -> String {
    let outline = |content: &Recovered| {
        let entries = &content.entries;
        let start = &content.start;
        let index_range = entries.first().zip(entries.last());
        let index_range = index_range.map(|(first, last)| (first.index, last.index));
        format!(
            "{:?}, start {} in term {}, entries {index_range:?}",
            content.hard_state, start.index, start.term
        )
    };
    let first_difference = expected
        .entries
        .iter()
        .find(|entry| !actual.entries.contains(entry));
    let first_difference = first_difference.map(|entry| (entry.index, entry.term));
    format!(
        "acknowledged: {}; found: {}; index and term of the first differing entry: {first_difference:?}",
        outline(expected),
        outline(actual)
    )
}
