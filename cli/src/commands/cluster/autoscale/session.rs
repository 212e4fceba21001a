//! The autoscaler's loop: observe, decide, explain and act.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::join_all;
use muster_autoscale::{Action, Autoscaler, Decision, Machine, Observation, Plan, Pool, Spending};
use muster_cluster::job::arguments::mask_text;
use muster_cluster::text::format_count;
use muster_proto::v1;
use muster_runs::notice::warning;

use super::observe::{Cluster, DRAIN_REASON};
use super::pools_file::{PoolsFile, ProviderSettings};
use super::provider::Provider;
use super::spending_file;
use crate::commands::access::format_time;
use crate::failure::Failure;
use crate::render::output::{escape_control_chars, print_lines};

/// The number of consecutive passes with a refused login after which the command fails.
const MAX_REFUSED_PASSES: u32 = 30;

/// The time for which a report outlasts the calls of a pass and the interval after it.
const REPORT_MARGIN_MS: u64 = 60_000;

pub(super) struct Session {
    cluster: Cluster,
    file: PoolsFile,
    settings: ProviderSettings,
    providers: Vec<Provider>,
    autoscaler: Autoscaler,
    workers_to_examine: BTreeSet<String>,
    /// The last failure of each pool's provider, by pool name.
    provider_errors: BTreeMap<String, ProviderError>,
    journal: Journal,
}

#[derive(Clone, Default)]
struct ProviderError {
    message: String,
    time_ms: u64,
}

/// Prints each line unless the previous pass had it too.
#[derive(Default)]
struct Journal {
    previous: BTreeSet<String>,
    current: BTreeSet<String>,
}

impl Session {
    pub(super) fn new(
        cluster: Cluster,
        file: PoolsFile,
        settings: ProviderSettings,
        providers: Vec<Provider>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            autoscaler: Autoscaler::new(with_spending(&providers)?, &cluster.tag),
            file,
            settings,
            cluster,
            providers,
            workers_to_examine: BTreeSet::new(),
            provider_errors: BTreeMap::new(),
            journal: Journal::default(),
        })
    }

    pub(super) async fn dry_run(&mut self) -> Result<(), Failure> {
        let mut seen = Observation::default();
        for provider in &self.providers {
            let machines = provider.list().await.map_err(Failure::failed)?;
            self.workers_to_examine
                .extend(machines.iter().map(|it| it.name.clone()));
            seen.machines.insert(provider.pool.name.clone(), machines);
        }
        self.observe_cluster(&mut seen).await?;
        let plan = self.autoscaler.decide(&seen, now_ms());
        let mut lines = Vec::new();
        for (provider, spending) in self.providers.iter().zip(self.autoscaler.spending()) {
            let hours = spending.machine_ms as f64 / 3_600_000.0;
            let size = describe_size(provider, &seen.machines[&provider.pool.name]);
            lines.push(format!(
                "{size}, and has used {hours:.1} machine-hours today"
            ));
        }
        lines.extend(plan.decisions.iter().map(|it| format!("would {it}")));
        lines.extend(self.notes(&plan));
        print_lines(lines.iter().map(|line| escape_control_chars(line)));
        Ok(())
    }

    /// Runs passes until it is dropped, or until the cluster keeps refusing the login.
    pub(super) async fn run(&mut self, interval: Duration) -> Result<(), Failure> {
        create_state_folders(&self.providers)?;
        let mut num_refused_passes = 0;
        loop {
            if let Err(failure) = self.reload() {
                self.journal
                    .warn(&format!("keeping the previous pools: {}", failure.text));
            }
            let mut refusal = None;
            if let Err(failure) = self.pass(interval).await {
                self.autoscaler.record_outage();
                self.journal.warn(&format!("not scaling: {}", failure.text));
                refusal = self.cluster.renew_login().await;
            }
            num_refused_passes = if refusal.is_some() {
                num_refused_passes + 1
            } else {
                0
            };
            if let Some(refusal) = refusal.filter(|_| num_refused_passes >= MAX_REFUSED_PASSES) {
                return Err(Failure::failed(format!(
                    "{refusal}; any machines keep running until `muster autoscale` runs with a valid login"
                )));
            }
            self.journal.end_pass();
            tokio::time::sleep(interval).await;
        }
    }

    /// Applies the edits of the pools file.
    fn reload(&mut self) -> Result<(), Failure> {
        let Some((file, pools)) = self.file.read_edited()? else {
            return Ok(());
        };
        let providers = file.providers(pools, &self.settings)?;
        create_state_folders(&providers)?;
        self.autoscaler.reconfigure(with_spending(&providers)?);
        self.journal
            .print(format!("reloaded {}", file.path.display()));
        self.providers = providers;
        self.file = file;
        Ok(())
    }

    async fn pass(&mut self, interval: Duration) -> Result<(), Failure> {
        let seen = self.observe().await?;
        let plan = self.autoscaler.decide(&seen, now_ms());
        self.report(&plan, interval).await;
        let decisions = plan.decisions.iter().map(Decision::to_string);
        for line in decisions.chain(self.notes(&plan)) {
            self.journal.print(line);
        }
        self.workers_to_examine = plan.workers_to_examine;
        for (provider, spending) in self.providers.iter().zip(self.autoscaler.spending()) {
            if let Err(error) = spending_file::write(&provider.state, spending) {
                self.journal.warn(&error);
            }
        }
        let results = join_all(plan.decisions.iter().map(|it| self.act(it))).await;
        for (decision, result) in plan.decisions.iter().zip(results) {
            if let Err(error) = result {
                self.journal.warn(&error);
                if matches!(decision.action, Action::Create | Action::Destroy { .. }) {
                    let pool = self.providers[decision.pool].pool.name.clone();
                    self.provider_errors
                        .insert(pool, ProviderError::new(&error));
                }
                self.autoscaler.record_failure(decision, now_ms());
            } else {
                self.autoscaler.record_success(decision, now_ms());
            }
        }
        Ok(())
    }

    fn notes(&self, plan: &Plan) -> Vec<String> {
        let kept = self.kept_machines(plan);
        let kept = kept.map(|(name, reason)| warning!(Service, "keeping {name}: {reason}"));
        plan.notes.iter().cloned().chain(kept).collect()
    }

    /// Iterates over the machines that cannot be released, each with the reason and the remedy.
    fn kept_machines(&self, plan: &Plan) -> impl Iterator<Item = (String, String)> {
        plan.kept_machines.iter().map(|(name, reason)| {
            let mut text = reason.clone();
            if self.providers.iter().any(|it| name.starts_with(&it.prefix)) {
                let file = self.file.path.display();
                text += &format!(
                    "; save what you need, then run `muster autoscale {file} --release {name}`"
                );
            }
            (name.clone(), text)
        })
    }

    /// Tells the leader about the pools. It enforces their budgets, alerts, and explains waits.
    async fn report(&mut self, plan: &Plan, interval: Duration) {
        let statuses = self.autoscaler.status(now_ms());
        let pools = statuses.map(|status| {
            let error = self.provider_errors.get(&status.pool.name);
            let error = error.cloned().unwrap_or_default();
            v1::PoolStatus {
                name: status.pool.name.clone(),
                num_machines: status.machines.len() as u32,
                max_machines: status.pool.max as u32,
                machine_ms: status.spending.machine_ms,
                max_machine_ms: status.pool.max_machine_ms_per_day,
                obstacle: status.obstacle.unwrap_or_default().to_owned(),
                machines: status.machines.iter().map(|it| it.name.clone()).collect(),
                last_error: error.message,
                last_error_ms: error.time_ms,
            }
        });
        let timeouts_ms = self.providers.iter().map(|it| it.pool.provider_timeout_ms);
        // The calls of this pass, and the next pass's `list`, may each take that long.
        let calls_ms = 2 * timeouts_ms.max().unwrap_or_default();
        let report = v1::PoolsReport {
            pools: pools.collect(),
            kept_machines: self.kept_machines(plan).collect(),
            waiting_jobs: plan.waiting_jobs.clone(),
            lifetime_ms: calls_ms + interval.as_millis() as u64 + REPORT_MARGIN_MS,
        };
        if let Err(error) = self.cluster.client.report_pools(report).await {
            self.journal.warn(&format!(
                "the cluster cannot enforce budgets or send alerts: {error}"
            ));
        }
    }

    async fn observe(&mut self) -> Result<Observation, Failure> {
        let mut seen = Observation::default();
        let started = Instant::now();
        let lists = join_all(self.providers.iter().map(Provider::list)).await;
        for (provider, list) in self.providers.iter().zip(lists) {
            match list {
                Ok(machines) => {
                    self.journal.print(describe_size(provider, &machines));
                    seen.machines.insert(provider.pool.name.clone(), machines);
                }
                Err(error) => {
                    self.journal.warn(&error);
                    let pool = provider.pool.name.clone();
                    self.provider_errors
                        .insert(pool, ProviderError::new(&error));
                }
            }
        }
        self.observe_cluster(&mut seen).await?;
        // An age that is too low could make a machine's own worker look like an earlier one.
        for machine in seen.machines.values_mut().flatten() {
            machine.age_ms += started.elapsed().as_millis() as u64;
        }
        Ok(seen)
    }

    /// Reads the workers first. A job that starts in between would otherwise seem to need a machine.
    async fn observe_cluster(&self, seen: &mut Observation) -> Result<(), Failure> {
        (seen.workers, seen.restarted_ms_ago) =
            self.cluster.workers(&self.workers_to_examine).await?;
        seen.demands = self.cluster.demands().await?;
        Ok(())
    }

    async fn act(&self, decision: &Decision) -> Result<(), String> {
        let provider = &self.providers[decision.pool];
        let client = &self.cluster.client;
        let name = &decision.name;
        let result = match &decision.action {
            Action::Create => return self.create(provider, name).await,
            Action::Destroy { id } => return provider.destroy(id).await,
            Action::DrainIfIdle => client.drain_if_idle(name, DRAIN_REASON).await.map(drop),
            Action::Drain => client
                .drain_with_reason(name, true, DRAIN_REASON)
                .await
                .map(drop),
            Action::Undrain => client.drain(name, false).await.map(drop),
            Action::Remove => client.remove_worker(name).await,
        };
        result.map_err(|error| error.to_string())
    }

    async fn create(&self, provider: &Provider, name: &str) -> Result<(), String> {
        if self.cluster.login.is_none() {
            return provider.create(name, None).await;
        }
        // The token expires before the machine is given up, so it cannot join while it is destroyed.
        let lifetime = Duration::from_millis(provider.pool.boot_timeout_ms);
        let reply = self
            .cluster
            .client
            .create_worker_token(name, lifetime)
            .await;
        let reply = reply.map_err(|error| format!("cannot create a token for {name}: {error}"))?;
        provider.create(name, Some(&reply.token)).await
    }
}

impl ProviderError {
    /// Masks the message, because every viewer of the cluster can read it.
    fn new(message: &str) -> Self {
        Self {
            message: mask_text(message),
            time_ms: now_ms(),
        }
    }
}

impl Journal {
    fn print(&mut self, line: String) {
        if !self.previous.contains(&line) {
            print_lines([format!(
                "{} {}",
                format_time(now_ms()),
                escape_control_chars(&line)
            )]);
        }
        self.current.insert(line);
    }

    fn warn(&mut self, message: &str) {
        self.print(warning!(Service, "{message}"));
    }

    fn end_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

fn with_spending(providers: &[Provider]) -> Result<Vec<(Pool, Spending)>, Failure> {
    let read = |it: &Provider| Ok((it.pool.clone(), spending_file::read(&it.state)?));
    providers.iter().map(read).collect()
}

fn create_state_folders(providers: &[Provider]) -> Result<(), Failure> {
    for Provider { state, .. } in providers {
        std::fs::create_dir_all(state).map_err(|error| {
            Failure::bad_input(format!(
                "cannot create {}: {error}; set MUSTER_STATE to a writable folder",
                state.display()
            ))
        })?;
    }
    Ok(())
}

fn describe_size(provider: &Provider, listed: &[Machine]) -> String {
    let own = listed
        .iter()
        .filter(|it| it.name.starts_with(&provider.prefix));
    let size = format_count(own.count() as u64, "machine");
    format!(
        "pool {} has {size} (max = {})",
        provider.pool.name, provider.pool.max
    )
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
