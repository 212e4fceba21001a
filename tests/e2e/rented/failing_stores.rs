//! File stores that cannot be written.

use std::fs;

use muster_tests::{Network, eventually};

use super::fleet::{Fleet, TIMEOUT};
use crate::checkpoint_health::{ENDLESS, wait_for_failure, wait_until_healthy};

#[test]
fn failing_file_stores_are_reported_until_they_work() {
    let Some(network) = Network::enter("failing_file_stores_are_reported_until_they_work") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    fleet.add_worker("w2");
    fleet.submit("small.toml", &[ENDLESS[0], ENDLESS[1], "workers.min=2"]);
    wait_until_healthy(&fleet.cluster);
    // A store receives every file in this folder.
    let folders = ["w1", "w2"].map(|it| fleet.disk_of(it).join("worker/files/.incoming"));
    for folder in &folders {
        eventually(TIMEOUT, "a file in place of the folder", || {
            let _ = fs::remove_dir_all(folder);
            fs::write(folder, "").ok()
        });
    }
    let _ = wait_for_failure(&fleet.cluster, "keep two copies of");
    for folder in &folders {
        fs::remove_file(folder).unwrap();
        fs::create_dir_all(folder).unwrap();
    }
    wait_until_healthy(&fleet.cluster);
}
