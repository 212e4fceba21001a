//! Truncates a store's files and flips bits in them. The store must then either open with every
//! acknowledged write, or fail with an error that names the directory and a remedy.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::time::Duration;

use super::record::{Image, read_image, write_image};
use super::workload::Random;
use super::*;

/// Timeout for opening a store, which normally takes milliseconds.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// The files of a store after its writer has exited.
#[derive(Debug)]
struct WrittenStore {
    seed: u64,
    image: Image,
    acknowledged: u64,
    num_ops: u64,
}

/// Runs a writer, then either closes the store cleanly or leaves it as a killed process would.
fn write_store(seed: u64, num_ops: u64, is_closed: bool) -> WrittenStore {
    let folder = tempfile::tempdir().unwrap();
    let output = writer_command(folder.path(), seed, num_ops)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let output = String::from_utf8(output.stdout).unwrap();
    let mut acknowledged = output.lines().rev().find_map(parse_acknowledged).unwrap();
    let mut num_ops = num_ops;
    if is_closed {
        let (_, actual, _) = Store::open(folder.path()).unwrap();
        acknowledged =
            match_workload(seed, &Recovered::default(), acknowledged, num_ops, &actual).unwrap();
        num_ops = acknowledged;
    }
    let image = read_image(folder.path());
    WrittenStore {
        seed,
        image,
        acknowledged,
        num_ops,
    }
}

/// The outcome of opening a store with one corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Intact,
    Refused,
    /// Opened with contents that differ from the acknowledged writes.
    Altered,
    /// Rejected with an error that omits the directory or the remedy.
    Unhelpful,
    Panicked,
    Hung,
}

fn open_damaged(
    written: &WrittenStore,
    name: &PathBuf,
    change: impl FnOnce(&mut Vec<u8>),
) -> (Outcome, String) {
    let mut image = written.image.clone();
    change(image.get_mut(name).unwrap());
    let copy = tempfile::tempdir().unwrap();
    write_image(&image, copy.path());
    let folder = copy.path().to_owned();
    let (sender, opened) = channel();
    std::thread::spawn(move || {
        let opened = Store::open(&folder);
        let _ = sender.send(opened.map(|(_, actual, _)| actual));
    });
    match opened.recv_timeout(OPEN_TIMEOUT) {
        Err(std::sync::mpsc::RecvTimeoutError::Timeout) => (Outcome::Hung, String::new()),
        Err(_) => (Outcome::Panicked, String::new()),
        Ok(Ok(actual)) => {
            let initial = Recovered::default();
            let result = match_workload(
                written.seed,
                &initial,
                written.acknowledged,
                written.num_ops,
                &actual,
            );
            match result {
                Ok(_) => (Outcome::Intact, String::new()),
                Err(difference) => (Outcome::Altered, difference),
            }
        }
        Ok(Err(error)) => {
            let text = error.to_string();
            let is_helpful = text.contains(copy.path().to_str().unwrap()) && text.contains("; ");
            (
                [Outcome::Unhelpful, Outcome::Refused][usize::from(is_helpful)],
                text,
            )
        }
    }
}

/// Corrupts each file `per_file` times and counts the outcomes.
fn damage(written: &WrittenStore, per_file: u64, random: &mut Random) -> BTreeMap<Outcome, u64> {
    let mut counts = BTreeMap::new();
    for (name, bytes) in &written.image {
        if bytes.is_empty() {
            continue;
        }
        // The engine's log holds all the important data, so corrupt it more often.
        let is_log = name
            .extension()
            .is_some_and(|extension| extension == "raftlog");
        let times = if is_log { 10 * per_file } else { per_file };
        for _ in 0..times {
            let offset = random.below(bytes.len() as u64) as usize;
            let truncates = random.one_in(3);
            let bit = 1 << random.below(8);
            let (outcome, text) = open_damaged(written, name, |bytes| {
                if truncates {
                    bytes.truncate(offset);
                } else {
                    bytes[offset] ^= bit;
                }
            });
            *counts.entry(outcome).or_insert(0) += 1;
            if outcome > Outcome::Refused {
                let corruption = if truncates {
                    "truncated".to_owned()
                } else {
                    format!("bit {bit:#x} flipped")
                };
                println!(
                    "{outcome:?}: {} {corruption} at {offset} of {}: {text}",
                    name.display(),
                    bytes.len()
                );
            }
        }
    }
    counts
}

fn damage_stores(per_file: u64, seed: u64) -> BTreeMap<Outcome, u64> {
    let mut random = Random::new(seed);
    let mut counts = BTreeMap::new();
    for (num_ops, is_closed) in [(300, true), (300, false)] {
        let written = write_store(random.next_u64(), num_ops, is_closed);
        for (outcome, num) in damage(&written, per_file, &mut random) {
            *counts.entry(outcome).or_insert(0) += num;
        }
    }
    println!("seed {seed}: {counts:?}");
    counts
}

#[test]
fn corruption_is_detected_or_harmless() {
    let counts = damage_stores(
        env_number("PER_FILE").unwrap_or(3),
        env_number("SEED").unwrap_or(1),
    );
    assert!(
        counts.keys().all(|outcome| *outcome <= Outcome::Refused),
        "{counts:?}"
    );
}
