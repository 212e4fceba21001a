//! Repeatedly kills a writer process and checks that every acknowledged write survives.
//!
//! A kill leaves the page cache intact, so these tests catch premature acknowledgements within the
//! process and torn batches. The `power` module also simulates losing the cache.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc::channel;
use std::time::Duration;

use super::workload::Random;
use super::*;

/// Statistics from a series of kills.
#[derive(Debug, Default)]
struct KillStats {
    num_kills: u64,
    /// Kills before the writer had opened its store.
    num_in_open: u64,
    num_acknowledged: u64,
    /// Operations that survived although they were not yet acknowledged.
    num_unacknowledged: u64,
}

/// Runs the writer, kills it at a random moment, and checks the store that it left.
fn kill_once(
    folder: &Path,
    random: &mut Random,
    previous: Option<(Recovered, Meta)>,
    stats: &mut KillStats,
) -> (Recovered, Meta) {
    let seed = random.next_u64();
    let mut child = writer_command(folder, seed, u64::MAX)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let (sender, lines) = channel();
    let reader = std::thread::spawn(move || {
        for line in output.lines().map_while(Result::ok) {
            if let Some(acknowledged) = parse_acknowledged(&line) {
                let _ = sender.send(acknowledged);
            }
        }
    });
    let mut acknowledged = None;
    // Kill a quarter of the writers during startup or recovery, or shortly after.
    let pause = if random.one_in(4) {
        random.below(60_000)
    } else {
        acknowledged = lines.recv().ok();
        random.below(150_000)
    };
    std::thread::sleep(Duration::from_micros(pause));
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert_eq!(
        status.code(),
        None,
        "seed {seed}: the writer exited before the kill"
    );
    reader.join().unwrap();
    acknowledged = lines.try_iter().last().or(acknowledged);

    let (store, actual, meta) = Store::open(folder).unwrap();
    drop(store);
    let is_first_run = previous.is_none();
    let (initial, expected_meta) = previous.unwrap_or_else(|| (Recovered::default(), meta));
    assert!(
        meta == expected_meta || (is_first_run && acknowledged.is_none()),
        "the store's metadata changed"
    );
    // The store may hold unacknowledged operations, but no more than the writer can have in flight.
    let at_least = acknowledged.unwrap_or(0);
    let num_ops = match match_workload(seed, &initial, at_least, at_least + 20_000, &actual) {
        Ok(num_ops) => num_ops,
        Err(difference) => panic!("seed {seed}, {acknowledged:?} acknowledged: {difference}"),
    };
    let reopened = Store::open(folder).unwrap().1;
    assert_eq!(
        reopened, actual,
        "seed {seed}: opening the store again gave different contents"
    );
    stats.num_kills += 1;
    stats.num_in_open += u64::from(acknowledged.is_none());
    stats.num_acknowledged += at_least;
    stats.num_unacknowledged += num_ops - at_least;
    (actual, meta)
}

fn kill(num_kills: u64, seed: u64) {
    let mut random = Random::new(seed);
    let mut stats = KillStats::default();
    while stats.num_kills < num_kills {
        let folder = tempfile::tempdir().unwrap().keep();
        let mut previous = None;
        // Reuse the store, so that its files are replaced many times.
        for _ in 0..num_kills.min(50) {
            previous = Some(kill_once(&folder, &mut random, previous, &mut stats));
        }
        // Not reached if a check fails, so the directory is kept for inspection.
        std::fs::remove_dir_all(folder).unwrap();
    }
    println!("seed {seed}: {stats:?}");
    assert!(stats.num_acknowledged > 0, "no write was acknowledged");
}

#[test]
fn acknowledged_writes_survive_kills() {
    kill(30, 1);
}

#[test]
#[ignore = "kills 500 writers; KILLS sets the number"]
fn acknowledged_writes_survive_many_kills() {
    kill(
        env_number("KILLS").unwrap_or(500),
        env_number("SEED").unwrap_or(2),
    );
}
