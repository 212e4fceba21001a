//! A script that moves between machines finds its files as it has left them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use muster_tests::{Network, eventually};

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::outputs::show;

/// Prints the files at each start, and again once it has changed them.
const SCRIPT: &str = r#"
list() { echo "$1" $(find . -mindepth 1 ! -name run.sh ! -name job.toml -printf '%p:%y:%m:%T@:%l\n' | sort); }
echo x >> starts; start=$(wc -l < starts)
list "found $start" | sed 's/ .\/starts[^ ]*//'
case $start in
1) mkdir -p runs/9 runs/10; echo 9 > runs/9/model; echo 10 > runs/10/model; touch -d 2020-01-01 runs/9/model runs/9
   ln -s 10 runs/latest; chmod 600 runs/10/model; rm archive.zip ;;
2) rm -r runs/9 runs/latest; mkdir runs/latest runs/empty; mv runs/10/model runs/latest/best; ln -s latest/best runs/best ;;
3) exit 0 ;;
esac
list "left $start" | sed 's/ .\/starts[^ ]*//'; sleep 600
"#;

/// Waits for the line that starts with `label`, and returns the rest of it.
fn listing(fleet: &Fleet, label: &str) -> String {
    eventually(TIMEOUT, label, || {
        let log = fleet.cluster.run_ok(&["logs", "p"]);
        let line = log.lines().find_map(|line| line.split_once(label));
        line.map(|(_, files)| files.to_owned())
    })
}

#[test]
fn script_keeps_its_times_modes_links_and_deletions_when_it_moves_and_returns() {
    let test = "script_keeps_its_times_modes_links_and_deletions_when_it_moves_and_returns";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let project = fleet.disk_of(SUBMITTER).join("project");
    fs::create_dir_all(&project).unwrap();
    let job = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";
    for (name, text) in [
        ("job.toml", job),
        ("run.sh", SCRIPT),
        ("archive.zip", "data"),
    ] {
        fs::write(project.join(name), text).unwrap();
    }
    fleet.add_worker("w1");
    fleet.run_on(SUBMITTER, &["submit", "project/job.toml"]);
    let left = listing(&fleet, "left 1");
    fleet.add_worker("w2");
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--wait"]);
    assert_eq!(listing(&fleet, "found 2"), left);

    let left = listing(&fleet, "left 2");
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--undo"]);
    let _ = fleet.cluster.run_ok(&["drain", "w2", "--wait"]);
    assert_eq!(listing(&fleet, "found 3"), left);

    eventually(TIMEOUT, "the job's end", || {
        (show(&fleet)["state"] == "completed").then_some(())
    });
    fleet.run_on(SUBMITTER, &["download", "p", "-o", "saved"]);
    let saved = fleet.disk_of(SUBMITTER).join("saved");
    let entries = muster_storage::archive::list(&saved, |_| false).unwrap();
    let names = Vec::from_iter(entries.iter().map(|(name, _)| name.to_str().unwrap()));
    assert_eq!(
        names,
        [
            "runs",
            "runs/best",
            "runs/latest",
            "runs/latest/best",
            "starts"
        ]
    );
    let model = saved.join("runs/best").metadata().unwrap();
    let described = format!(
        "latest/best:f:600:{}.{:09}",
        model.mtime(),
        model.mtime_nsec()
    );
    assert!(
        left.contains(&described) && model.mode() & 0o777 == 0o600,
        "{left}"
    );
}
