//! The autoscaler's loop: observe, decide, explain and act.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::join_all;
use muster_autoscale::{Action, Autoscaler, Decision, Machine, Observation};
use muster_cluster::text::format_count;

use super::observe::{Cluster, DRAIN_REASON};
use super::provider::Provider;
use super::spending_file;
use crate::commands::access::format_time;
use crate::failure::Failure;
use crate::render::output::{escape_control_chars, print_lines};

pub(super) struct Session {
    cluster: Cluster,
    providers: Vec<Provider>,
    autoscaler: Autoscaler,
    workers_to_examine: BTreeSet<String>,
    journal: Journal,
}

/// Prints each line unless the previous pass had it too.
#[derive(Default)]
struct Journal {
    previous: BTreeSet<String>,
    current: BTreeSet<String>,
}

impl Session {
    pub(super) fn new(cluster: Cluster, providers: Vec<Provider>) -> Result<Self, Failure> {
        let mut pools = Vec::new();
        for provider in &providers {
            pools.push((provider.pool.clone(), spending_file::read(&provider.state)?));
        }
        Ok(Self {
            autoscaler: Autoscaler::new(pools, &cluster.tag),
            cluster,
            providers,
            workers_to_examine: BTreeSet::new(),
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
        lines.extend(plan.notes);
        print_lines(lines.iter().map(|line| escape_control_chars(line)));
        Ok(())
    }

    /// Runs passes until it is dropped. Fails only before the first.
    pub(super) async fn run(&mut self, interval: Duration) -> Result<(), Failure> {
        for Provider { state, .. } in &self.providers {
            std::fs::create_dir_all(state).map_err(|error| {
                Failure::bad_input(format!(
                    "cannot create {}: {error}; set MUSTER_STATE to a writable folder",
                    state.display()
                ))
            })?;
        }
        loop {
            if let Err(failure) = self.pass().await {
                self.autoscaler.record_outage();
                self.journal.warn(&format!("not scaling: {}", failure.text));
            }
            self.journal.end_pass();
            tokio::time::sleep(interval).await;
        }
    }

    async fn pass(&mut self) -> Result<(), Failure> {
        let seen = self.observe().await?;
        let plan = self.autoscaler.decide(&seen, now_ms());
        self.workers_to_examine = plan.workers_to_examine;
        for line in plan
            .decisions
            .iter()
            .map(Decision::to_string)
            .chain(plan.notes)
        {
            self.journal.print(line);
        }
        for (provider, spending) in self.providers.iter().zip(self.autoscaler.spending()) {
            if let Err(error) = spending_file::write(&provider.state, spending) {
                self.journal.warn(&error);
            }
        }
        let results = join_all(plan.decisions.iter().map(|it| self.act(it))).await;
        for (decision, result) in plan.decisions.iter().zip(results) {
            if let Err(error) = result {
                self.journal.warn(&error);
                self.autoscaler.record_failure(decision, now_ms());
            } else {
                self.autoscaler.record_success(decision, now_ms());
            }
        }
        Ok(())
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
                Err(error) => self.journal.warn(&error),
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
        seen.workers = self.cluster.workers(&self.workers_to_examine).await?;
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
        self.print(format!("warning: {message}"));
    }

    fn end_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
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
