//! Scripts change their files at random, while machines are drained, reclaimed and lost. Each rank
//! keeps a journal of the files that it finds and leaves, outside the private disks.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use muster_tests::{Network, SHORT_DETECT, Signal, eventually};

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::outputs::show;

const SEED_VARIABLE: &str = "MOVE_SEED";
const NUM_FAULTS: usize = 5;

/// Describes a rank's folder, with times in microseconds.
const LIST: &str = r"list() { (cd $1 2>/dev/null || exit 0
    find . -mindepth 1 $2 -printf '%P:%y:%m:%l:%T@\n' | sed 's/....$//' | sort
    find . -type f -exec cksum {} + | sort -k3) | tr '\n' ' '; }";

/// Changes the files at each start, and again on SIGTERM. All ranks write `state`,
/// and now and then delete their copies of a peer's files.
const SCRIPT: &str = r#"
journal=$JOURNAL/$RANK; own=r$RANK
note() { echo "$1|$(cat state 2>/dev/null)|$(list $own)|$(list $own '! -type d')" >> $journal; }
change() {
    RANDOM=$((SEED * 10000 + RANK * 1000 + $(wc -l < $journal)))
    local names=(a b c d/a d/b e/f/a) step
    for step in 1 2 3 4; do
        local path=$own/${names[RANDOM % 6]} other=$own/${names[RANDOM % 6]}
        mkdir -p ${path%/*}
        case $((RANDOM % 8)) in
        0|1) rm -f $path; head -c 1500000 /dev/urandom > $path ;;
        2) [ -L $path ] || echo $RANDOM >> $path ;;
        3) rm -f $path; echo $RANDOM > $path; touch -d @$((1500000000 + RANDOM)) $path ;;
        4) mv $other $path ;;
        5) ln -sfn ${other##*/} $path ;;
        6) rm -f $path; rm -r $own/d ;;
        7) [ -L $path ] || chmod 600 $path ;;
        esac 2>/dev/null
    done
    [ $((RANDOM % 4)) != 0 ] || rm -rf r$((RANK + 1))
    echo $RANK-$RANDOM > state
    note $1
}
trap stop=1 TERM
(trap '' TERM; note found; change ready)
while [ -z "$stop" ]; do sleep 0.1; done
(trap '' TERM; change saved)
"#;

struct Trial {
    fleet: Fleet,
    seed: u64,
    num_draws: u64,
    journal: PathBuf,
    num_ranks: usize,
    num_machines: usize,
    /// The drained workers that have kept their disks.
    drained: Vec<String>,
    num_losses: usize,
}

impl Trial {
    fn start(network: Network, seed: u64) -> Self {
        let fleet = Fleet::new(network, &[SHORT_DETECT]);
        let journal = fleet.cluster.sandbox.path().join("journal");
        let project = fleet.disk_of(SUBMITTER).join("project");
        for folder in [&journal, &project] {
            fs::create_dir(folder).unwrap();
        }
        let num_ranks = 1 + (seed % 3) as usize;
        let job = format!(
            "name = 'p'\nprogram.command = ['bash', 'run.sh']\nprogram.restarts = 100\n\
             workers = {{ min = {num_ranks}, max = {num_ranks} }}"
        );
        let script = format!("SEED={seed} JOURNAL={}\n{LIST}{SCRIPT}", journal.display());
        fs::write(project.join("job.toml"), job).unwrap();
        fs::write(project.join("run.sh"), script).unwrap();
        let mut trial = Self {
            fleet,
            seed,
            num_draws: 0,
            journal,
            num_ranks,
            num_machines: 0,
            drained: Vec::new(),
            num_losses: 0,
        };
        for rank in 0..num_ranks {
            trial.note(rank, "begin");
            trial.add_machine();
        }
        let policy = trial.fleet.cluster.sandbox.path().join("policy.toml");
        fs::write(policy, "min_run_time = '1s'").unwrap();
        trial.run(&["policy", "set", "policy.toml"]);
        (trial.fleet).run_on(SUBMITTER, &["submit", "project/job.toml"]);
        trial
    }

    fn below(&mut self, bound: usize) -> usize {
        self.num_draws += 1;
        let mut hasher = DefaultHasher::new();
        (self.seed, self.num_draws).hash(&mut hasher);
        (hasher.finish() % bound as u64) as usize
    }

    fn run(&self, arguments: &[&str]) {
        let _ = self.fleet.cluster.run_ok(arguments);
    }

    fn note(&self, rank: usize, line: &str) {
        let mut options = fs::File::options();
        let path = self.journal.join(rank.to_string());
        let file = options.create(true).append(true).open(path);
        writeln!(file.unwrap(), "{line}").unwrap();
    }

    fn lines(&self, rank: usize) -> Vec<String> {
        let text = fs::read_to_string(self.journal.join(rank.to_string())).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    /// Adds a new machine, or one that the script has used before.
    fn add_machine(&mut self) {
        if self.below(2) == 0
            && let Some(worker) = self.drained.pop()
        {
            return self.run(&["drain", &worker, "--undo"]);
        }
        self.num_machines += 1;
        // The names must not suggest the order of the ranks.
        let name = format!("w{}-{}", self.below(10), self.num_machines);
        let options = [&[][..], &["--temporary"]][self.below(2)];
        self.fleet.add_worker_with(&name, options);
    }

    /// Waits until all ranks have started since the last fault, and returns their workers.
    fn wait_for_ranks(&self) -> Vec<String> {
        eventually(TIMEOUT, "the script to start", || {
            let is_ready = |rank| self.lines(rank).last().unwrap().starts_with("ready|");
            (0..self.num_ranks).all(is_ready).then_some(())
        });
        eventually(TIMEOUT, "a warning about each loss", || {
            (self.num_warnings() >= self.num_losses).then_some(())
        });
        let job = show(&self.fleet);
        let ranks = job["ranks"].as_array().unwrap().iter();
        (ranks.map(|it| it["worker"].as_str().unwrap().to_owned())).collect()
    }

    fn num_warnings(&self) -> usize {
        let log = self.fleet.cluster.run_ok(&["logs", "p"]);
        log.matches("lacks files of its last run").count()
    }

    fn reclaim(&mut self, worker: &str, restarts_coordinator: bool) {
        let pid = self.fleet.pid(worker);
        self.fleet.cluster.sandbox.kill(pid, Signal::TERM);
        if restarts_coordinator {
            self.restart_coordinator();
        }
        let mut children = self.fleet.cluster.children.iter_mut();
        let status = children.find(|it| it.id() == pid).unwrap().wait().unwrap();
        assert!(status.success(), "{worker} has not handed over its files");
        self.fleet.destroy(worker);
    }

    fn lose(&mut self, rank: usize, worker: &str) {
        self.fleet.destroy(worker);
        self.note(rank, "lost");
        self.num_losses += 1;
    }

    fn restart_coordinator(&mut self) {
        self.fleet.cluster.kill_coordinator();
        self.fleet.cluster.start_coordinator_with(&[SHORT_DETECT]);
    }

    fn strike(&mut self) {
        let workers = self.wait_for_ranks();
        let rank = self.below(self.num_ranks);
        let worker = &workers[rank];
        let peer = (rank + 1) % self.num_ranks;
        let restarts_coordinator = self.below(4) == 0;
        let fault = self.below(if peer == rank { 4 } else { 6 });
        println!("fault {fault} on rank {rank} of {workers:?}; {restarts_coordinator}");
        (0..self.num_ranks).for_each(|it| self.note(it, "fault"));
        match fault {
            0 => {
                self.note(rank, "stores");
                self.add_machine();
                self.run(&["drain", worker]);
                if restarts_coordinator {
                    self.restart_coordinator();
                }
                self.run(&["drain", worker, "--wait"]);
                self.drained.push(worker.clone());
            }
            1 => {
                self.note(rank, "stores");
                self.reclaim(worker, restarts_coordinator);
                self.add_machine();
            }
            2 => self.preempt(),
            3 => {
                self.run(&["hold", "p"]);
                for (rank, worker) in workers.iter().enumerate() {
                    self.note(rank, "stores");
                    self.run(&["drain", worker, "--wait"]);
                }
                self.drained.extend(workers);
                (0..self.num_ranks).for_each(|_| self.add_machine());
                self.run(&["release", "p"]);
            }
            4 => {
                self.lose(rank, worker);
                self.add_machine();
            }
            _ => {
                self.lose(peer, &workers[peer]);
                self.note(rank, "stores");
                self.reclaim(worker, false);
                self.add_machine();
                self.add_machine();
            }
        }
    }

    fn preempt(&self) {
        let name = format!("--set=name=urgent-{}", self.num_draws);
        let options = [&name, "--set=program.command=['true']", "--priority=9"];
        let arguments = [&["submit", "project/job.toml"], &options[..]].concat();
        self.fleet.run_on(SUBMITTER, &arguments);
    }

    /// Compares each start with the rank's earlier lines, and returns its last files and links.
    fn check_journal(&self, rank: usize) -> String {
        let lines = self.lines(rank);
        let mut left = vec![["", "", ""]];
        // The oldest version that a lost machine may leave.
        let mut stored = 0;
        let mut last_fault = "";
        for line in &lines {
            let fields = Vec::from_iter(line.split('|'));
            match fields[..] {
                ["found", state, entries, files] => {
                    let last = left.len() - 1;
                    let is_right = if last_fault == "lost" {
                        left[stored..].iter().any(|it| it[1] == entries)
                    } else {
                        // A rank without files of its own may get the `state` of another.
                        left[last][1] == entries && ["", state].contains(&left[last][0])
                    };
                    assert!(is_right, "rank {rank} has {line} in\n{}", lines.join("\n"));
                    if std::mem::take(&mut last_fault) == "stores" {
                        stored = last;
                    }
                    left.push([state, entries, files]);
                }
                [_, state, entries, files] => left.push([state, entries, files]),
                ["lost" | "stores"] => last_fault = fields[0],
                _ => {}
            }
        }
        left.pop().unwrap()[2].to_owned()
    }

    fn finish(self) {
        self.wait_for_ranks();
        self.run(&["cancel", "p"]);
        let _ = self.fleet.cluster.run(&["wait", "p"]);
        println!("{}", self.fleet.cluster.run_ok(&["logs", "p"]));
        let expected = Vec::from_iter((0..self.num_ranks).map(|it| self.check_journal(it)));
        assert!(self.num_warnings() == 0 || self.num_losses > 0);
        let download = ["download", "p", "-o", "saved"];
        let output = self
            .fleet
            .command_on(SUBMITTER, &download)
            .output()
            .unwrap();
        assert_eq!(output.status.success(), self.num_losses == 0, "{output:?}");
        (self.fleet).run_on(SUBMITTER, &[&download[..], &["--partial"]].concat());
        let saved = self.fleet.disk_of(SUBMITTER).join("saved");
        for (rank, expected) in expected.iter().enumerate() {
            let script = format!("{LIST}\nlist {}/r{rank} '! -type d'", saved.display());
            let listed = Command::new("bash").args(["-c", &script]).output().unwrap();
            let listed = String::from_utf8_lossy(&listed.stdout);
            assert_eq!(listed, **expected, "{output:?}");
        }
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn ranks_find_their_files_after_random_faults() {
    let Some(network) = Network::enter("ranks_find_their_files_after_random_faults") else {
        return;
    };
    let seed = std::env::var(SEED_VARIABLE).map_or(1, |it| it.parse().unwrap());
    let mut trial = Trial::start(network, seed);
    for _ in 0..NUM_FAULTS {
        trial.strike();
    }
    trial.finish();
}

#[test]
#[ignore = "runs 50 clusters"]
fn fifty_seeds_of_random_faults_pass() {
    let passes = |seed: &u64| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("ranks_find_their_files_after_random_faults");
        let status = command.env(SEED_VARIABLE, seed.to_string()).status();
        status.unwrap().success()
    };
    // A cluster waits most of the time.
    let failed = std::thread::scope(|scope| {
        let batch = |first| {
            scope.spawn(move || Vec::from_iter((first..50).step_by(5).filter(|it| !passes(it))))
        };
        let batches = Vec::from_iter((0..5).map(batch));
        Vec::from_iter(batches.into_iter().flat_map(|it| it.join().unwrap()))
    });
    assert!(
        failed.is_empty(),
        "{SEED_VARIABLE} repeats one of {failed:?}"
    );
}
