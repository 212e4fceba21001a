//! The simulated programs as processes: their timing, their collectives and their deaths.
//!
//! A collective blocks until all of its participants have entered it. Each then completes it at its
//! own time, so a death or an abort can leave it complete on only some of them.

use std::collections::{BTreeMap, BTreeSet};

use muster_trainer::group::{Command, Event, Exit, ExitKind, ProgramStatus};

use super::handle::{Call, ProgramHandle};
use super::member::{Member, runs_user_code};
use super::script::Script;
use super::{Check, require};
use crate::env::{Env, Failpoint};
use crate::net::{MS, Node, Time, Timer};
use crate::rank::Rank;

/// The connections of a group or a column.
#[derive(Debug, Default)]
struct Communicator {
    /// A description of each collective, from the first participant that entered it.
    collectives: Vec<String>,
    /// The number of collectives that each participant has entered.
    num_entered: Vec<usize>,
    /// Whether a participant has died or aborted.
    is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    /// Waiting for the other participants of a collective.
    Blocked,
    /// Waiting for a participant that is gone.
    Hung,
    /// The command completes at this time.
    Running(Time),
    /// The reduction fails at this time.
    Failing(Time),
    /// The rank sees the exit at this time.
    Exiting(Time, ExitKind),
}

#[derive(Debug)]
struct Program {
    handle: ProgramHandle,
    member: Member,
    /// The names of its communicators.
    group: String,
    column: Option<String>,
    /// The last command, or `None` during start-up.
    command: Option<Command>,
    in_first_group: bool,
    phase: Phase,
    /// The time at which a copy in the background ends, and the path of its buffer.
    copy: Option<(Time, String)>,
}

/// All programs, and a summary of their work.
#[derive(Debug)]
pub(super) struct Programs {
    script: Script,
    /// The programs by the process id of their rank.
    running: BTreeMap<u32, Program>,
    communicators: BTreeMap<String, Communicator>,
    /// Whether a shard of a committed step may be computed again.
    may_lose_steps: bool,
    /// The highest step whose update any program has begun.
    pub(super) committed: u64,
    /// The value of `committed` when a program last exited.
    pub(super) committed_at_exit: u64,
    /// Whether the first program has run the code after its training loop.
    pub(super) has_finished: bool,
}

impl Programs {
    pub(super) fn new(script: Script, may_lose_steps: bool) -> Self {
        Self {
            script,
            running: BTreeMap::new(),
            communicators: BTreeMap::new(),
            may_lose_steps,
            committed: 0,
            committed_at_exit: 0,
            has_finished: false,
        }
    }

    /// Carries out the ranks' calls, and advances every program to the current time.
    pub(super) fn poll(&mut self, ranks: &BTreeMap<u32, Rank>, env: &mut Env) -> Check {
        let pids = self.running.keys().copied();
        for pid in pids
            .filter(|pid| !ranks.contains_key(pid))
            .collect::<Vec<_>>()
        {
            self.exit(pid, ExitKind::Killed, env);
            self.running.remove(&pid);
        }
        for (pid, rank) in ranks {
            let calls = std::mem::take(&mut rank.program.channel.borrow_mut().calls);
            for call in calls {
                env.log(format_args!("p{pid} calls {call:?}"));
                let result = self.call(*pid, &rank.program, call, env);
                result.map_err(|problem| self.violation(*pid, &problem))?;
            }
        }
        for pid in ranks.keys() {
            let result = self.advance(*pid, env);
            result.map_err(|problem| self.violation(*pid, &problem))?;
        }
        Ok(())
    }

    fn violation(&self, pid: u32, problem: &str) -> String {
        let command = self
            .running
            .get(&pid)
            .and_then(|program| program.command.as_ref());
        format!("the program of p{pid} {problem}, in {command:?}")
    }

    fn call(&mut self, pid: u32, handle: &ProgramHandle, call: Call, env: &mut Env) -> Check {
        match call {
            Call::Launch { position, members } => {
                let group = members[0].store.clone();
                let communicator = self.communicators.entry(group.clone()).or_default();
                let description = format!("the start-up of {members:?}");
                communicator.enter(position, members.len(), description)?;
                require(communicator.collectives.len() == 1, "reuses a store")?;
                let order = u64::from(blake3::hash(group.as_bytes()).as_bytes()[0])
                    % self.script.num_orders;
                let program = Program {
                    handle: handle.clone(),
                    member: Member::new(self.script, position, members.len() as u32, order),
                    group,
                    column: None,
                    command: None,
                    in_first_group: false,
                    phase: Phase::Blocked,
                    copy: None,
                };
                require(self.running.insert(pid, program).is_none(), "runs twice")
            }
            Call::Send {
                command,
                in_first_group,
            } => self.send(pid, command, in_first_group),
            Call::Kill => {
                self.exit(pid, ExitKind::Killed, env);
                Ok(())
            }
        }
    }

    fn send(&mut self, pid: u32, command: Command, in_first_group: bool) -> Check {
        let Some(program) = self
            .running
            .get_mut(&pid)
            .filter(|program| program.is_alive())
        else {
            return Ok(());
        };
        require(program.phase == Phase::Idle, "gets a second command")?;
        program.phase = Phase::Blocked;
        program.in_first_group = in_first_group;
        let command: &Command = program.command.insert(command);
        program.member.begin(command)?;
        let Member { position, size, .. } = program.member;
        let step = program.member.step().unwrap_or_default();
        match command {
            Command::Compute { .. } => {
                let is_allowed = self.may_lose_steps || step >= self.committed;
                require(is_allowed, "computes a committed step again")?;
            }
            Command::Update { .. } => {
                require(program.copy.is_none(), "overwrites the source of a copy")?;
                self.committed = self.committed.max(step + 1);
            }
            // A save that is interrupted leaves a damaged file.
            Command::SaveState { path, .. } | Command::SaveMean { path } => {
                require(program.copy.is_none(), "writes two copies at once")?;
                program
                    .handle
                    .channel
                    .borrow_mut()
                    .write(path, 0, &[0xff; 40])?;
            }
            Command::Reduce {
                column,
                store,
                index,
                holdings,
                ..
            } if holdings.len() > 1 => {
                let name = format!("{store}/{column}");
                program.column = Some(name.clone());
                let description = format!("{holdings:?} of position {position} at step {step}");
                let communicator = self.communicators.entry(name).or_default();
                communicator.enter(*index, holdings.len(), description)?;
            }
            _ => {}
        }
        if runs_user_code(command) {
            // The expected reduction is that of one position, and is no collective of the group.
            let action = match command {
                Command::Compute { shards, .. } => format!("Compute {{ shards: {shards:?} }}"),
                command => format!("{command:?}"),
            };
            let description = format!("{action} at step {step} (first: {in_first_group})");
            let communicator = self.communicators.get_mut(&program.group).unwrap();
            communicator.enter(position, size as usize, description)?;
        }
        Ok(())
    }

    /// Ends a program. Its peers may notice that before its rank does.
    pub(super) fn exit(&mut self, pid: u32, kind: ExitKind, env: &mut Env) {
        let Some(program) = self
            .running
            .get_mut(&pid)
            .filter(|program| program.is_alive())
        else {
            return;
        };
        env.log(format_args!("-- the program of p{pid} exits: {kind:?}"));
        program.phase = Phase::Exiting(schedule((100, 20 * MS), env), kind);
        self.committed_at_exit = self.committed;
        for name in program.column.iter().chain([&program.group]) {
            self.communicators.get_mut(name).unwrap().is_broken |= kind != ExitKind::Succeeded;
        }
    }

    fn advance(&mut self, pid: u32, env: &mut Env) -> Check {
        let Some(program) = self.running.get_mut(&pid) else {
            return Ok(());
        };
        let now = env.net.now;
        program.finish_copy_if_due(pid, env)?;
        if program.is_aborted() {
            let column = program.column.as_ref().unwrap();
            self.communicators.get_mut(column).unwrap().is_broken = true;
            program.phase = Phase::Failing(schedule((100, 20 * MS), env));
        }
        let is_due = match program.phase {
            Phase::Idle | Phase::Hung => false,
            Phase::Blocked => true,
            Phase::Running(time) | Phase::Failing(time) | Phase::Exiting(time, _) => time <= now,
        };
        if !is_due {
            return Ok(());
        }
        let (is_complete, is_broken) =
            program.collective().map_or((true, false), |(name, index)| {
                let communicator = &self.communicators[name];
                (communicator.have_all_entered(index), communicator.is_broken)
            });
        match program.phase {
            Phase::Blocked if is_broken => self.lose_peer(pid, env),
            Phase::Running(_) if is_broken && env.net.rng.chance(50) => self.lose_peer(pid, env),
            Phase::Blocked if is_complete => {
                let (point, duration) = failpoint_and_duration(program.command.as_ref());
                env.hit_failpoint(point, Node::Rank { pid });
                program.phase = Phase::Running(schedule(duration, env));
            }
            Phase::Running(_) => {
                if let Some(command) = &program.command {
                    let mut channel = program.handle.channel.borrow_mut();
                    program.member.apply(command, &mut channel)?;
                }
                match &program.command {
                    Some(Command::Update { .. }) => env.oracle.counts.steps += 1,
                    Some(Command::SaveState {
                        path,
                        in_background: true,
                    }) => {
                        program.copy = Some((schedule((100, 80 * MS), env), path.clone()));
                    }
                    _ => {}
                }
                if program.command == Some(Command::Finish) {
                    self.has_finished |= program.in_first_group && program.member.position == 0;
                    self.exit(pid, ExitKind::Succeeded, env);
                } else {
                    program.answer(pid, None, env);
                }
            }
            Phase::Failing(_) => program.answer(pid, Some("connection closed".to_owned()), env),
            Phase::Exiting(_, kind) => {
                let code = match kind {
                    ExitKind::Succeeded => 0,
                    ExitKind::Killed => 137,
                    ExitKind::LostPeer | ExitKind::DeviceError | ExitKind::Failed => 1,
                };
                let message = format!("{kind:?}");
                program.notify(
                    pid,
                    Event::Exited(Exit {
                        kind,
                        message,
                        code,
                    }),
                    env,
                );
                self.running.remove(&pid);
            }
            Phase::Idle | Phase::Blocked | Phase::Hung => {}
        }
        Ok(())
    }

    /// Lets a collective hang, as with NCCL, or raise an error, as with gloo.
    fn lose_peer(&mut self, pid: u32, env: &mut Env) {
        let program = self.running.get_mut(&pid).unwrap();
        if env.net.rng.chance(50) {
            program.phase = Phase::Hung;
        } else if matches!(program.command, Some(Command::Reduce { .. })) {
            program.phase = Phase::Failing(schedule((100, 5 * MS), env));
        } else {
            self.exit(pid, ExitKind::LostPeer, env);
        }
    }

    /// Returns the ranks of each group in which all members have a state.
    pub(super) fn active_groups(&self) -> Vec<BTreeSet<u32>> {
        let mut groups: BTreeMap<(&str, u32), BTreeSet<u32>> = BTreeMap::new();
        for (pid, program) in &self.running {
            if program.is_alive() && program.member.step().is_some() {
                let key = (program.group.as_str(), program.member.size);
                groups.entry(key).or_default().insert(*pid);
            }
        }
        groups.retain(|(_, size), pids| pids.len() == *size as usize);
        groups.into_values().collect()
    }

    /// Describes a member that waits in the user's code for an idle member of its group.
    pub(super) fn find_deadlock(&self) -> Option<String> {
        let (pid, _) = self.running.iter().find(|(_, program)| {
            let is_idle_peer =
                |peer: &Program| peer.group == program.group && peer.phase == Phase::Idle;
            program.phase == Phase::Blocked
                && program.command.as_ref().is_some_and(runs_user_code)
                && self.running.values().any(is_idle_peer)
        })?;
        Some(self.violation(*pid, "is in a deadlock with an idle member"))
    }
}

impl Program {
    fn is_alive(&self) -> bool {
        !matches!(self.phase, Phase::Exiting(..))
    }

    /// Returns the communicator that the current command uses, and this program's index in it.
    fn collective(&self) -> Option<(&str, u32)> {
        match &self.command {
            Some(Command::Reduce {
                index, holdings, ..
            }) if holdings.len() > 1 => Some((self.column.as_deref()?, *index)),
            Some(command) if !runs_user_code(command) => None,
            _ => Some((&self.group, self.member.position)),
        }
    }

    /// Whether the program is in a reduction that its rank has aborted.
    fn is_aborted(&self) -> bool {
        let Some(Command::Reduce {
            generation,
            holdings,
            ..
        }) = &self.command
        else {
            return false;
        };
        matches!(self.phase, Phase::Blocked | Phase::Hung | Phase::Running(_))
            && holdings.len() > 1
            && self.handle.channel.borrow().is_aborted(*generation)
    }

    /// Ends a copy in the background. Rarely, the program turns out to have changed its source.
    fn finish_copy_if_due(&mut self, pid: u32, env: &mut Env) -> Check {
        let due = self.copy.take_if(|(time, _)| *time <= env.net.now);
        let Some((_, path)) = due.filter(|_| self.is_alive()) else {
            return Ok(());
        };
        let mut length = None;
        if env.net.rng.chance(98) {
            let bytes = self.member.encode();
            self.handle.channel.borrow_mut().write(&path, 0, &bytes)?;
            length = Some(bytes.len() as u64);
        }
        self.notify(pid, Event::Saved(length), env);
        Ok(())
    }

    fn answer(&mut self, pid: u32, error: Option<String>, env: &mut Env) {
        self.phase = Phase::Idle;
        let status = ProgramStatus {
            error,
            ..self.member.status()
        };
        env.log(format_args!(
            "p{pid} gets an answer at step {:?}, error {:?}",
            status.step, status.error
        ));
        self.notify(pid, Event::Status(Box::new(status)), env);
    }

    fn notify(&self, pid: u32, event: Event, env: &mut Env) {
        self.handle.channel.borrow_mut().events.push_back(event);
        env.net.set_timer(Node::Rank { pid }, 0, Timer::Program);
    }
}

impl Communicator {
    /// Enters a participant's next collective, which must be the same for all participants.
    fn enter(&mut self, index: u32, size: usize, collective: String) -> Check {
        self.num_entered.resize(size, 0);
        let number = self.num_entered[index as usize];
        self.num_entered[index as usize] += 1;
        match self.collectives.get(number) {
            Some(other) if *other != collective => {
                return Err(format!(
                    "enters {collective}, but a peer has entered {other}"
                ));
            }
            Some(_) => {}
            None => self.collectives.push(collective),
        }
        Ok(())
    }

    fn have_all_entered(&self, index: u32) -> bool {
        let own = self.num_entered[index as usize];
        self.num_entered.iter().all(|other| *other >= own)
    }
}

/// Draws a delay, and returns the time after it, at which the programs will be polled.
fn schedule((low, high): (Time, Time), env: &mut Env) -> Time {
    let delay = env.net.rng.between(low, high);
    env.net.set_timer(Node::Simulator, delay, Timer::Program);
    env.net.now + delay
}

fn failpoint_and_duration(command: Option<&Command>) -> (Failpoint, (Time, Time)) {
    let Some(command) = command else {
        return (Failpoint::Preparing, (20 * MS, 200 * MS));
    };
    let point = match command {
        Command::Compute { .. } | Command::Recompute { .. } => {
            return (Failpoint::Computing, (10 * MS, 90 * MS));
        }
        Command::Begin | Command::Load { .. } => Failpoint::Receiving,
        Command::SaveState { .. } | Command::SaveMean { .. } | Command::Hash => Failpoint::Copying,
        Command::Reduce { .. } | Command::Discard => Failpoint::Reducing,
        Command::Update { .. } | Command::AcceptOrder { .. } | Command::End => Failpoint::Applying,
        Command::Evaluate { .. } | Command::Evaluated { .. } => Failpoint::Evaluating,
        Command::Finish => Failpoint::Done,
    };
    (point, (100, 15 * MS))
}
