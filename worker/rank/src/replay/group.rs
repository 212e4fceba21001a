//! Replays a program that shards its model, as one replica group that computes all shards.

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use muster_cluster::job::JobSpec;
use muster_program::group::GroupMember;
use muster_program::jobs::ProgramSpec;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_rank_engine::groups::checkpoint_part;
use muster_trainer::checkpoint::{Bytes, File, FileKind};
use muster_trainer::digest;
use muster_trainer::group::{Command, Contact, Event, ExitKind, GroupProgram as _, ProgramStatus};

use super::error::{ended_early, failed};
use super::{HOST, Plan, Report, StepResult, write_checkpoint};
use crate::prepare::build_member;

/// The members of a group, all of which are waiting for a command. The vectors are by position.
pub(super) struct Group {
    members: Vec<GroupMember>,
    contacts: Vec<Contact>,
    statuses: Vec<ProgramStatus>,
    /// Receives a message after each event of a member.
    wakeups: Receiver<()>,
}

impl Group {
    /// Starts the programs, and waits until they have reached their training loops.
    pub(super) fn launch(
        assignment: &v1::Assignment,
        spec: &JobSpec,
        program: &ProgramSpec,
        size: u32,
    ) -> Result<Self, RankError> {
        let (sender, wakeups) = channel();
        let mut members = Vec::new();
        let mut contacts = Vec::new();
        for _ in 0..size {
            let sender = sender.clone();
            let wake = move || sender.send(()).unwrap_or_default();
            let mut member = build_member(assignment, spec, program.clone(), HOST, wake)?;
            let mut contact = member.new_contact().map_err(failed)?;
            // Each member sees all GPUs of this process, and selects one by its local rank.
            contact.gpu.clear();
            contacts.push(contact);
            members.push(member);
        }
        for (position, member) in (0..).zip(&mut members) {
            member.launch(position, &contacts, false).map_err(failed)?;
        }
        let mut group = Self {
            statuses: vec![ProgramStatus::default(); members.len()],
            members,
            contacts,
            wakeups,
        };
        group.wait(size as usize)?;
        Ok(group)
    }

    /// Loads the checkpoint's files, if any, and computes the steps to the end of the plan.
    pub(super) fn replay(
        mut self,
        plan: &Plan,
        files: Vec<Bytes>,
        spec: &JobSpec,
        report: &mut dyn FnMut(Report),
    ) -> Result<(), RankError> {
        if files.is_empty() {
            self.run(|_| Command::Begin)?;
        } else {
            self.load(&files)?;
        }
        drop(files);
        for step in self.statuses[0].step.unwrap_or_default()..plan.step {
            self.evaluate_if_due()?;
            if self.statuses[0].end.as_deref() == Some("") {
                return Err(ended_early(step));
            }
            report(Report::Step(self.step(spec.num_shards)?));
        }
        if let Some(folder) = &plan.checkpoint_folder {
            self.evaluate_if_due()?;
            report(self.save(spec, folder)?);
        }
        Ok(())
    }

    /// Offers each member the files of a checkpoint, starting with that of its own position.
    fn load(&mut self, files: &[Bytes]) -> Result<(), RankError> {
        let size = self.members.len();
        let num_files = files.len();
        for position in 0..size {
            for index in 0..num_files {
                let file = &files[(position * num_files / size + index) % num_files];
                let mut buffer = self.members[position].new_buffer().map_err(failed)?;
                buffer.write(0, file).map_err(failed)?;
                let load = Command::Load {
                    state: buffer.path(),
                    mean: None,
                    is_checkpoint: true,
                    is_first: index == 0,
                    is_last: index + 1 == num_files,
                };
                self.members[position].send(&load, false);
                self.wait(1)?;
                if self.statuses[position].step.is_some() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn compute_and_reduce(&mut self, num_shards: u32) -> Result<(), RankError> {
        self.run(|_| Command::Compute {
            expected: None,
            shards: (0..num_shards).collect(),
        })?;
        let results = self.results();
        let contacts = self.contacts.clone();
        self.run(|position| Command::Reduce {
            generation: 1,
            column: format!("muster/replay/{position}"),
            store: contacts[position].store.clone(),
            index: 0,
            holdings: vec![vec![(0, num_shards)]],
            results: results.clone(),
        })
    }

    fn step(&mut self, num_shards: u32) -> Result<StepResult, RankError> {
        // Programs that lack the counts of the step first exchange only those.
        while !self.statuses[0].has_mean {
            self.compute_and_reduce(num_shards)?;
        }
        self.run(|_| Command::Update {
            has_mixed_orders: false,
        })?;
        let first = &self.statuses[0];
        let update = first.update.clone().unwrap_or_default();
        Ok(StepResult {
            step: first.step.unwrap_or_default(),
            loss: update.means.get("loss").and_then(|text| text.parse().ok()),
            grad_digest: digest::of_group_gradient(&self.statuses),
            sample_digest: update.sample_digest,
            total_steps: update.total_steps,
        })
    }

    fn evaluate_if_due(&mut self) -> Result<(), RankError> {
        if !self.statuses[0].wants_evaluation {
            return Ok(());
        }
        self.run(|_| Command::Evaluate { index: 0, count: 1 })?;
        let results = self.results();
        self.run(|_| Command::Evaluated {
            results: results.clone(),
        })
    }

    fn save(&mut self, spec: &JobSpec, folder: &Path) -> Result<Report, RankError> {
        self.run(|_| Command::Hash)?;
        let buffers = self.members.iter_mut().map(GroupMember::new_buffer);
        let buffers = buffers.collect::<Result<Vec<_>, _>>().map_err(failed)?;
        self.run(|position| Command::SaveState {
            path: buffers[position].path(),
            in_background: false,
        })?;
        let states = buffers.iter().zip(&self.statuses);
        let states = states.map(|(buffer, status)| buffer.read(status.saved_bytes));
        let states = states.collect::<Result<Vec<_>, _>>().map_err(failed)?;
        let files = states.iter().map(|bytes| File::from(&bytes[..]));
        let part = checkpoint_part(&self.statuses, folder.display().to_string());
        write_checkpoint(spec, part, (0..).map(FileKind::Position).zip(files))
    }

    fn results(&self) -> Vec<String> {
        (self.statuses.iter().map(|status| status.results.clone())).collect()
    }

    /// Sends each member the command for its position, and waits for all of them.
    fn run(&mut self, command: impl Fn(usize) -> Command) -> Result<(), RankError> {
        for (position, member) in self.members.iter_mut().enumerate() {
            member.send(&command(position), false);
        }
        self.wait(self.members.len())
    }

    /// Waits for this many statuses. Prefers a member's own error to those that its exit causes.
    fn wait(&mut self, mut num_pending: usize) -> Result<(), RankError> {
        let mut problem = None;
        while num_pending > 0 {
            self.wakeups.recv().map_err(failed)?;
            for (member, last) in self.members.iter_mut().zip(&mut self.statuses) {
                match member.poll().transpose().map_err(failed)? {
                    None | Some(Event::Saved(_)) => continue,
                    Some(Event::Status(status)) => *last = *status,
                    Some(Event::Exited(exit)) if exit.kind == ExitKind::LostPeer => {
                        problem = Some(exit.message);
                    }
                    Some(Event::Exited(exit)) => return Err(RankError::Failed(exit.message)),
                }
                problem = problem.or(last.error.take());
                num_pending = num_pending.saturating_sub(1);
            }
        }
        problem.map_or(Ok(()), |message| Err(RankError::Failed(message)))
    }
}
