//! A training job under repeated leader failover. Checks that each step appears exactly once in the
//! event stream, and measures the longest pause between steps.
//!
//! A new world starts whenever the job's ranks change.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use muster_proto::leader::{LeaderResolver, Retry};
use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::{address, v1};
use serde_json::Value;
use tonic::Status;

use super::load;
use super::system::{Client, System};
use crate::faults::kill;
use crate::run::{median, number};

/// The interval between kills, during which the killed coordinator restarts and rejoins.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The delay before a retry, as in the CLI client.
const RETRY_WAIT: Duration = Duration::from_millis(100);

const NUM_WORKERS: usize = 2;

/// The number of steps to run per kill. At a few milliseconds each, they take longer than the
/// failover plus [`SETTLE_TIME`].
const STEPS_PER_KILL: usize = 1500;

/// A cluster started by `muster cluster`. Its processes are killed on drop.
struct LocalCluster {
    child: Child,
    state: PathBuf,
    addresses: Vec<String>,
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // The process may already have exited. Its children exit with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.state);
    }
}

/// The result of one run.
struct Outcome {
    num_steps: usize,
    num_lost: u64,
    num_duplicated: u64,
    num_worlds: usize,
    step_ms: f64,
    longest_ms: f64,
    num_kills: usize,
}

/// Measures a run without kills and a run with `num_kills` kills, and returns the table.
pub(crate) async fn run(muster: &Path, num_kills: usize) -> Result<String, String> {
    let mut lines = vec![
        "| digits | steps | lost | duplicated | worlds | step time | longest pause |".to_owned(),
        "|---|---|---|---|---|---|---|".to_owned(),
    ];
    let steps = STEPS_PER_KILL * (num_kills + 1);
    let baseline = train(muster, steps, 0).await?;
    let with_kills = train(muster, steps, num_kills).await?;
    let name = format!("leader killed {} times", with_kills.num_kills);
    for (name, run) in [("no kills", &baseline), (&*name, &with_kills)] {
        lines.push(format!(
            "| {name} | {} | **{}** | {} | {} | {:.1} ms | {:.0} ms |",
            run.num_steps,
            run.num_lost,
            run.num_duplicated,
            run.num_worlds,
            run.step_ms,
            run.longest_ms
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "`muster up` with {NUM_WORKERS} workers and three coordinators. The leader is \
         killed with SIGKILL and restarted by `muster up`. The next leader is killed {} s \
         after the next step event. Times are taken when the ranks apply each step. {}.",
        SETTLE_TIME.as_secs(),
        load::machine()
    ));
    Ok(lines.join("\n"))
}

async fn train(muster: &Path, steps: usize, num_kills: usize) -> Result<Outcome, String> {
    let cluster = LocalCluster::start(muster)?;
    let job = format!("{}/../examples/digits/job.toml", env!("CARGO_MANIFEST_DIR"));
    let exit_status = Command::new(muster)
        .args([
            "submit",
            &job,
            "--coordinator",
            &cluster.addresses.join(","),
        ])
        .args(["--set", &format!("train.steps={steps}")])
        .args(["--set", &format!("workers.min={NUM_WORKERS}")])
        .stdout(Stdio::null())
        .status();
    let exit_status = exit_status.map_err(|error| error.to_string())?;
    if !exit_status.success() {
        return Err(format!("`muster submit` failed with {exit_status}"));
    }
    let mut route = LeaderResolver::new(cluster.addresses.clone())?;
    let mut job = FollowedJob::new(num_kills);
    while !job.is_finished {
        let Err(status) = job.follow(&route, &cluster).await else {
            continue;
        };
        if route.record_error(&status) == Retry::AfterDelay {
            tokio::time::sleep(RETRY_WAIT).await;
        }
    }
    match job.kills_left {
        0 => outcome(&job.events, steps as u64, num_kills),
        remaining => Err(format!(
            "the job finished with {remaining} of {num_kills} kills remaining"
        )),
    }
}

/// The job's events so far, and the remaining kills.
struct FollowedJob {
    events: Vec<Value>,
    is_finished: bool,
    kills_left: usize,
    next_kill: Option<Instant>,
}

impl FollowedJob {
    fn new(num_kills: usize) -> Self {
        Self {
            events: Vec::new(),
            is_finished: false,
            kills_left: num_kills,
            next_kill: None,
        }
    }

    /// Streams events from one member, and kills the leader when a kill is due.
    async fn follow(
        &mut self,
        route: &LeaderResolver,
        cluster: &LocalCluster,
    ) -> Result<(), Status> {
        let channel = route
            .endpoint()
            .map_err(Status::unavailable)?
            .connect_lazy();
        let request = v1::EventsRequest {
            job: "digits".to_owned(),
            from: self.events.len() as u64,
            follow: true,
        };
        let mut records = ClientsClient::new(channel)
            .events(request)
            .await?
            .into_inner();
        while let Some(record) = records.message().await? {
            let event: Value = serde_json::from_str(&record.json)
                .map_err(|error| Status::data_loss(error.to_string()))?;
            self.is_finished = event["event"] == "finished";
            if event["event"] == "step" && self.kills_left > 0 {
                let kill_time = *self
                    .next_kill
                    .get_or_insert_with(|| Instant::now() + SETTLE_TIME);
                if Instant::now() >= kill_time && cluster.kill_leader().await {
                    self.kills_left -= 1;
                    self.next_kill = None;
                }
            }
            self.events.push(event);
            // The stream stays open after this event, because the job can be resubmitted.
            if self.is_finished {
                break;
            }
        }
        Ok(())
    }
}

fn outcome(events: &[Value], steps: u64, num_kills: usize) -> Result<Outcome, String> {
    let mut times = Vec::new();
    let mut step_counts = vec![0u64; usize::try_from(steps).unwrap_or_default() + 1];
    for event in events.iter().filter(|event| event["event"] == "step") {
        times.push(1000.0 * number(event, "time")?);
        let step = event["step"].as_u64().unwrap_or_default();
        let step = usize::try_from(step).unwrap_or_default();
        *step_counts
            .get_mut(step)
            .ok_or("a step number exceeds the job's step count")? += 1;
    }
    let gaps = || times.windows(2).map(|pair| pair[1] - pair[0]);
    let worlds = events.iter().filter(|event| event["event"] == "generation");
    Ok(Outcome {
        num_steps: times.len(),
        num_lost: step_counts
            .iter()
            .skip(1)
            .filter(|count| **count == 0)
            .count() as u64,
        num_duplicated: step_counts.iter().filter(|count| **count > 1).count() as u64,
        num_worlds: worlds.count(),
        step_ms: median(gaps()),
        longest_ms: gaps().fold(0.0, f64::max),
        num_kills,
    })
}

impl LocalCluster {
    fn start(muster: &Path) -> Result<Self, String> {
        let name = format!("muster-bench-{}-up", std::process::id());
        let state = std::env::temp_dir().join(name);
        let workers = NUM_WORKERS.to_string();
        let mut child = Command::new(muster)
            .args([
                "up",
                "--workers",
                &workers,
                "--coordinators",
                "3",
                "--port",
                "0",
                "--json",
            ])
            .args(["--threads", "1", "--state"])
            .arg(&state)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{}: {error}", muster.display()))?;
        let stdout = child.stdout.take();
        let mut cluster = Self {
            child,
            state,
            addresses: Vec::new(),
        };
        let mut line = String::new();
        let mut stdout = BufReader::new(stdout.ok_or("cannot read the output of `muster up`")?);
        stdout
            .read_line(&mut line)
            .map_err(|error| error.to_string())?;
        let ready: Value =
            serde_json::from_str(&line).map_err(|error| format!("{line}: {error}"))?;
        let members = ready["coordinators"].as_array();
        let addresses = members
            .ok_or("`muster up` reported no coordinators")?
            .iter();
        let addresses = addresses.filter_map(|member| member["addr"].as_str());
        cluster.addresses = addresses.map(str::to_owned).collect();
        // No more output is expected, but drain the pipe so that the process can never block on it.
        std::thread::spawn(move || stdout.read_to_end(&mut Vec::new()));
        Ok(cluster)
    }

    /// Kills the current leader. Returns `false` if there is none.
    async fn kill_leader(&self) -> bool {
        for address in &self.addresses {
            let Ok(endpoint) = address::failover_endpoint(address) else {
                continue;
            };
            let channel = muster_security::Connector::default().connect_lazy(&endpoint);
            let mut client = Client::new(System::Muster, channel);
            if let Ok(reply) = client.group().await
                && reply.role == "leader"
            {
                return kill(reply.pid);
            }
        }
        false
    }
}
