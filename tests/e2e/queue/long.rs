//! Measurements of the queue under load, which take too long for every test run.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use muster_client::{Client, Error, Options};
use muster_proto::v1;
use muster_security::{Connector, JoinToken};
use muster_tests::{Cluster, eventually};

use super::{BINARY, TIMEOUT, queue_script, run_ok, script, time_of};

fn set_policy(cluster: &Cluster, text: &str) {
    fs::write(cluster.sandbox.path().join("policy.toml"), text).unwrap();
    run_ok(cluster, "policy set policy.toml");
}

/// Returns the start, the end and the number of devices of each of a job's worlds.
fn worlds(cluster: &Cluster, job: &str) -> Vec<(f64, f64, f64)> {
    let mut events = cluster.events(job);
    let kinds = ["generation", "suspended", "finished"];
    events.retain(|event| kinds.iter().any(|kind| event["event"] == *kind));
    let worlds = events.windows(2).filter_map(|pair| {
        let [start, end] = [0, 1].map(|index| pair[index]["time"].as_f64().unwrap());
        Some((start, end, pair[0]["world_size"].as_f64()?))
    });
    worlds.collect()
}

#[test]
#[ignore = "runs fifty jobs for half a minute"]
fn two_teams_share_six_slots_by_their_weights() {
    // Each team has 25 jobs, so neither the order nor the number of submissions favours one.
    const TEAMS: [(&str, f64); 2] = [("blue", 0.4), ("red", 0.6)];
    let mut cluster = Cluster::new(BINARY);
    set_policy(
        &cluster,
        "half_life = '10m'\nteams.red.weight = 3\nteams.blue.weight = 2",
    );
    for (team, _) in TEAMS {
        let code = "sleep $((2 + MUSTER_ARRAY_INDEX % 3))";
        queue_script(&cluster, team, code, &format!("--team {team} --array 0-24"));
    }
    cluster.start_worker("a", 6);
    let jobs_by_team = TEAMS.map(|(team, _)| {
        run_ok(&cluster, &format!("wait {team}"));
        let jobs = (0..25).map(|index| worlds(&cluster, &format!("{team}-{index}")));
        jobs.collect::<Vec<_>>()
    });
    // A team has waiting work until the last of its worlds starts.
    let last_starts = jobs_by_team.iter().map(|jobs| {
        let starts = jobs.iter().flatten().map(|(start, ..)| *start);
        starts.fold(f64::MIN, f64::max)
    });
    let period_end = last_starts.fold(f64::MAX, f64::min);
    let device_s = jobs_by_team.map(|jobs| {
        let worlds = jobs.into_iter().flatten();
        let used = worlds.map(|(start, end, size)| (end.min(period_end) - start).max(0.0) * size);
        used.sum::<f64>()
    });
    let total_s: f64 = device_s.iter().sum();
    let errors = [0, 1].map(|index| {
        let (team, target) = TEAMS[index];
        let share = device_s[index] / total_s;
        let error = share / target - 1.0;
        println!(
            "team {team}: share {share:.4} of {total_s:.1} device-seconds, target {target}, \
             relative error {:+.2} %",
            error * 100.0
        );
        error
    });
    assert!(errors.iter().all(|error| error.abs() <= 0.05), "{errors:?}");
}

/// The counters of a user who submits jobs as fast as possible.
#[derive(Default)]
struct Flood {
    num_sent: AtomicU64,
    num_refused: AtomicU64,
    may_stop: AtomicBool,
}

impl Flood {
    const NUM_SUBMISSIONS: u64 = 10_000;
    const NUM_CONCURRENT: usize = 128;

    /// Submits one job after another until there are enough and the flood may stop.
    async fn submit_jobs(&self, client: Client, folder: &str) {
        let start = Instant::now();
        while self.num_sent.load(Ordering::Relaxed) < Self::NUM_SUBMISSIONS
            || !self.may_stop.load(Ordering::Relaxed)
        {
            assert!(start.elapsed() < 4 * TIMEOUT, "the flood did not end");
            let number = self.num_sent.fetch_add(1, Ordering::Relaxed);
            let submit = v1::Submit {
                draft: format!("name = 'flood-{number}'\nprogram.command = ['sleep', '1']"),
                base_dir: folder.to_owned(),
                ..v1::Submit::default()
            };
            match client.submit(submit).await {
                Ok(_) => {}
                Err(Error::Refused { reason, .. }) if reason.contains("reached the limit") => {
                    self.num_refused.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => panic!("submission {number}: {error}"),
            }
        }
    }
}

#[test]
#[ignore = "makes 10,000 submissions"]
fn other_user_is_served_during_a_flood_of_submissions() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    cluster.start_secure_worker("a", &["--devices", "2"]);
    cluster.log_in("bob", "submitter");
    set_policy(&cluster, "fair_share = true");
    let token = cluster.token("submitter", &["--user", "ada"]);
    let token: JoinToken = token.parse().unwrap();
    let folder = cluster.sandbox.path().display().to_string();
    let flood = Flood::default();
    let start = Instant::now();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let options = Options {
        timeout: TIMEOUT,
        ..Options::default()
    };
    let connector = Connector::default().acting_as(&token);
    let client = Client::with_connector(vec![cluster.address.clone()], options, connector).unwrap();
    // The clones of a client share its connection, once it has one.
    runtime.block_on(client.policy()).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..Flood::NUM_CONCURRENT {
            let client = client.clone();
            scope.spawn(|| runtime.block_on(flood.submit_jobs(client, &folder)));
        }
        eventually(2 * TIMEOUT, "a long queue", || {
            (flood.num_sent.load(Ordering::Relaxed) >= 4_000).then_some(())
        });
        let start = Instant::now();
        let [accepted_s, completed_s] =
            [&script(&cluster, "other", "true"), "wait other"].map(|line| {
                let output = cluster.muster_as("bob").args(line.split(' ')).output();
                let output = output.unwrap();
                assert!(output.status.success(), "{output:?}");
                start.elapsed().as_secs_f64()
            });
        flood.may_stop.store(true, Ordering::Relaxed);
        let queued_s =
            time_of(&cluster, "other", "generation") - time_of(&cluster, "other", "submitted");
        println!(
            "other user: submit returned after {accepted_s:.2} s, queued for {queued_s:.2} s, \
             completed after {completed_s:.2} s"
        );
    });
    let elapsed_s = start.elapsed().as_secs_f64();
    let num_sent = flood.num_sent.into_inner();
    let num_refused = flood.num_refused.into_inner();
    println!(
        "flood: {num_sent} submissions in {elapsed_s:.1} s ({:.0} a minute), {num_refused} refused",
        num_sent as f64 * 60.0 / elapsed_s
    );
    // The default of `max_jobs_per_user` is 5,000.
    assert!(num_refused > 0 && num_sent - num_refused >= 5_000);
}
