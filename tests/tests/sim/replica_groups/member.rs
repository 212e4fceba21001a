//! The training state of one simulated program, and the effect of each command on it. A command
//! that the real program could not carry out is a violation.

use std::collections::BTreeSet;
use std::ops::Range;

use muster_trainer::group::{Command, MetricStrings, ProgramStatus, UpdateReport};

use super::handle::Channel;
use super::script::{self, NUM_PARAMETERS, Script, State, Values};
use super::{Check, require};

#[derive(Debug)]
pub(super) struct Member {
    script: Script,
    pub(super) position: u32,
    pub(super) size: u32,
    order: u64,
    state: State,
    mean: Option<Values>,
    shards: BTreeSet<u32>,
    has_overwritten_sums: bool,
    evaluated_share: Option<(u32, u32)>,
    hashes: Option<[u64; 2]>,
    saved_bytes: u64,
    has_updated: bool,
    has_run_user_code: bool,
}

/// Whether a command runs the user's code, which uses the group's collectives.
pub(super) fn runs_user_code(command: &Command) -> bool {
    matches!(
        command,
        Command::Compute { .. }
            | Command::Update { .. }
            | Command::Evaluate { .. }
            | Command::Evaluated { .. }
            | Command::Finish
    )
}

impl Member {
    pub(super) fn new(script: Script, position: u32, size: u32, order: u64) -> Self {
        Self {
            script,
            position,
            size,
            order,
            state: State::default(),
            mean: None,
            shards: BTreeSet::new(),
            has_overwritten_sums: false,
            evaluated_share: None,
            hashes: None,
            saved_bytes: 0,
            has_updated: false,
            has_run_user_code: false,
        }
    }

    /// Returns the indexes of this member's parameters.
    fn indexes(&self) -> Range<u64> {
        let start = |position: u32| NUM_PARAMETERS * u64::from(position) / u64::from(self.size);
        start(self.position)..start(self.position + 1)
    }

    fn own_part(&self, mut values: Values) -> Values {
        values.retain(|index, _| self.indexes().contains(index));
        values
    }

    pub(super) fn step(&self) -> Option<u64> {
        (self.state.values.len() == self.indexes().count()).then_some(self.state.step)
    }

    fn end(&self) -> Option<String> {
        if self.script.stops_early {
            self.state.has_stopped.then(|| "converged".to_owned())
        } else {
            (self.state.step == self.script.last_step).then(String::new)
        }
    }

    fn accepts(&self, order: u64) -> bool {
        self.state.accepted_orders & (1 << order) != 0
    }

    /// Checks a command that is about to run. A reduction has an effect even if it is interrupted.
    pub(super) fn begin(&mut self, command: &Command) -> Check {
        if matches!(command, Command::Compute { .. } | Command::Reduce { .. }) {
            require(!self.has_overwritten_sums, "uses overwritten sums")?;
        }
        self.has_overwritten_sums |=
            matches!(command, Command::Reduce { holdings, .. } if holdings.len() > 1);
        Ok(())
    }

    /// Returns the file of the state.
    pub(super) fn encode(&self) -> Vec<u8> {
        self.state.encode()
    }

    fn wants_evaluation(&self) -> bool {
        let is_due = self
            .script
            .wants_evaluation(self.state.step, self.end().is_some());
        is_due && !self.state.is_evaluated
    }

    pub(super) fn status(&self) -> ProgramStatus {
        let empty = ProgramStatus {
            order: self.order,
            allows_any_order: self.script.allows_any_order,
            ..ProgramStatus::default()
        };
        let Some(step) = self.step() else {
            return empty;
        };
        let metrics = || MetricStrings::from([("loss".to_owned(), step.to_string())]);
        ProgramStatus {
            step: Some(step),
            trace: script::trace(step),
            shards: self.shards.iter().copied().collect(),
            has_overwritten_sums: self.has_overwritten_sums,
            results: match self.evaluated_share {
                Some(share) => format!("{share:?}"),
                None => format!("{:?}", self.shards),
            },
            has_mean: self.mean.is_some(),
            wants_evaluation: self.wants_evaluation(),
            evaluated_share: self.evaluated_share,
            evaluation: self.state.is_evaluated.then(metrics),
            end: self.end(),
            update: self.has_updated.then(|| UpdateReport {
                num_samples: self.script.num_shards.into(),
                ..UpdateReport::default()
            }),
            hashes: self.hashes,
            saved_bytes: self.saved_bytes,
            accepted_orders: (0..self.script.num_orders)
                .filter(|order| self.accepts(*order))
                .collect(),
            ..empty
        }
    }

    pub(super) fn apply(&mut self, command: &Command, channel: &mut Channel) -> Check {
        match command {
            Command::Begin | Command::Load { .. } => {
                require(!self.has_run_user_code, "has already entered its loop")?;
            }
            _ => require(self.step().is_some(), "has no state")?,
        }
        self.has_run_user_code |= runs_user_code(command);
        self.saved_bytes = 0;
        match command {
            Command::Begin => {
                require(self.state.step == 0, "has overwritten its initial values")?;
                self.state.values = self.own_part(self.script.parameters(0));
                self.state.accepted_orders = 1 << self.order;
            }
            Command::Load {
                state,
                mean,
                is_first,
                is_last,
                ..
            } => {
                if *is_first {
                    *self = Self::new(self.script, self.position, self.size, self.order);
                }
                self.load(state, mean.as_deref(), channel)?;
                require(!is_last || self.step().is_some(), "lacks some parts")?;
            }
            Command::AcceptOrder { order } => self.state.accepted_orders |= 1 << order,
            Command::SaveState {
                in_background: true,
                ..
            } => {}
            Command::SaveState { path, .. } => {
                self.save(self.state.values.clone(), path, channel)?;
            }
            Command::SaveMean { path } => {
                self.save(self.mean.clone().ok_or("has no mean")?, path, channel)?;
            }
            Command::Hash => self.hashes = Some(script::hash_terms(&self.state.values)),
            Command::Compute { shards, .. } => {
                self.mean = None;
                let are_new = shards.iter().all(|shard| self.shards.insert(*shard));
                require(are_new, "already has one of the shards")?;
            }
            Command::Discard => {
                self.shards.clear();
                self.has_overwritten_sums = false;
                self.mean = None;
            }
            Command::Recompute { .. } => require(false, "is not audited")?,
            Command::Reduce {
                index,
                holdings,
                results,
                ..
            } => {
                self.reduce(*index as usize, holdings, results)?;
            }
            Command::Update { .. } => self.update()?,
            Command::Evaluate { index, count } => self.evaluated_share = Some((*index, *count)),
            Command::Evaluated { results } => {
                let (_, count) = self.evaluated_share.take().ok_or("has not evaluated")?;
                let share = |member: u32| format!("{:?}", (member / self.size, count));
                let expected: Vec<String> = (0..count * self.size).map(share).collect();
                require(*results == expected, "gets the wrong results")?;
                self.state.is_evaluated = true;
            }
            Command::End => self.state.has_stopped = true,
            Command::Finish => {
                let is_done = self.end().is_some() && !self.wants_evaluation();
                require(is_done, "has not completed its training")?;
            }
        }
        Ok(())
    }

    fn load(&mut self, state: &str, mean: Option<&str>, channel: &Channel) -> Check {
        let read = |path: &str| -> Result<State, String> {
            State::decode(channel.read(path)?).ok_or_else(|| "reads a partial file".to_owned())
        };
        let file = read(state)?;
        let is_same_step = self.state.values.is_empty() || self.state.step == file.step;
        require(is_same_step, "mixes the files of two steps")?;
        let mut values = self.own_part(file.values);
        values.append(&mut self.state.values);
        self.state = State {
            values,
            has_stopped: self.state.has_stopped || file.has_stopped,
            ..file
        };
        if let Some(mean) = mean {
            let part = self.own_part(read(mean)?.values);
            self.mean.get_or_insert_default().extend(part);
        }
        Ok(())
    }

    fn save(&mut self, values: Values, path: &str, channel: &mut Channel) -> Check {
        let bytes = State {
            values,
            ..self.state
        }
        .encode();
        self.saved_bytes = bytes.len() as u64;
        channel.write(path, 0, &bytes)
    }

    /// Computes the column's sum locally. Each member checks that it holds its own part of it.
    fn reduce(&mut self, index: usize, holdings: &[Vec<(u32, u32)>], results: &[String]) -> Check {
        let shards = |nodes: &Vec<(u32, u32)>| -> BTreeSet<u32> {
            nodes.iter().flat_map(|(first, end)| *first..*end).collect()
        };
        let held: Vec<BTreeSet<u32>> = holdings.iter().map(shards).collect();
        require(held[index] == self.shards, "holds other shards")?;
        let of_group = |shards: &BTreeSet<u32>| vec![format!("{shards:?}"); self.size as usize];
        let expected: Vec<String> = held.iter().flat_map(of_group).collect();
        require(results == expected, "gets the wrong results")?;
        let mut mean = self.state.values.clone();
        for value in mean.values_mut() {
            *value = script::gradient(*value, held.iter().flatten().copied());
        }
        self.mean = Some(mean);
        Ok(())
    }

    fn update(&mut self) -> Check {
        require(
            self.state.step < self.script.last_step,
            "trains past the end",
        )?;
        require(self.accepts(self.order), "sums in an unreported order")?;
        require(!self.wants_evaluation(), "skips an evaluation")?;
        let mean = self.mean.take().ok_or("has no mean")?;
        for (index, value) in &mut self.state.values {
            *value = script::update(*value, *mean.get(index).ok_or("has a partial mean")?);
        }
        self.state.step += 1;
        self.state.is_evaluated = false;
        self.state.has_stopped =
            self.state.step == self.script.last_step && self.position + 1 == self.size;
        self.shards.clear();
        self.has_overwritten_sums = false;
        self.hashes = None;
        self.has_updated = true;
        let expected = self.own_part(self.script.parameters(self.state.step));
        require(
            self.state.values == expected,
            "differs from the undisturbed run",
        )
    }
}
