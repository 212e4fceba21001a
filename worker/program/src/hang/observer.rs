//! Installs the probe in a script, and turns its samples into the rank's status. If the samples
//! stop, the kernel and `faulthandler` tell why.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use super::stack::Stack;
use super::status::{Activity, RankStatus, Wait};
use crate::launch::Launch;
use crate::launch::plan::KindPlan;

/// The time without a sample after which the probe's thread is considered blocked.
const SILENCE_MS: u64 = 5000;

/// One sample of the probe. It has a stack only if no collective was issued since the last one.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Sample {
    number: u64,
    pid: i32,
    /// A number that changes whenever the collectives advance.
    progress: u64,
    world_size: Option<u32>,
    counts: BTreeMap<String, u64>,
    /// Absent if the script has its own handler for SIGURG.
    dump: Option<DumpTarget>,
    stack: Stack,
    wait: Option<Wait>,
    is_in_ddp: bool,
    is_still: bool,
    is_idle: bool,
}

/// The probe's thread, and the descriptor to which SIGURG makes the script dump its stacks.
#[derive(Debug, Deserialize)]
struct DumpTarget {
    thread: i32,
    fd: i32,
}

/// Observes one run of a rank's script.
#[derive(Debug, Default)]
pub struct Observer {
    sample_file: PathBuf,
    program_folder: PathBuf,
    world_size: u32,
    sample: Sample,
    silent_ms: u64,
    /// The file of a requested stack dump, positioned at the start of that dump.
    dump: Option<File>,
    status: RankStatus,
}

impl Observer {
    /// Makes `launch` start the probe, which writes its samples into the private directory `folder`.
    #[must_use]
    pub fn install(folder: &Path, launch: &mut Launch, world_size: u32) -> Self {
        let sample_file = folder.join("sample");
        if let Some(plan) = &mut launch.plan {
            let hang_sample_file = Some(sample_file.clone());
            plan.kind = KindPlan::Script { hang_sample_file };
        }
        Self {
            sample_file,
            program_folder: launch.folder.clone(),
            world_size,
            ..Self::default()
        }
    }

    /// Returns the script's status, `elapsed_ms` after the previous call.
    pub fn poll(&mut self, elapsed_ms: u64) -> RankStatus {
        self.silent_ms += elapsed_ms;
        self.status.quiet_ms += elapsed_ms;
        let text = fs::read_to_string(&self.sample_file).unwrap_or_default();
        match text.lines().next().map(serde_json::from_str::<Sample>) {
            // The script has started its own world, whose ranks are not the job's.
            Some(Ok(sample))
                if sample
                    .world_size
                    .is_some_and(|size| size != self.world_size) =>
            {
                self.status = RankStatus::default();
            }
            Some(Ok(sample)) if sample.number != self.sample.number => self.on_sample(sample),
            Some(Ok(_)) if self.silent_ms >= SILENCE_MS => self.on_silence(elapsed_ms),
            // The sample was read while it was being written.
            Some(Err(_)) => self.status.quiet_ms -= elapsed_ms,
            None if self.status.is_observed() => {
                self.set_activity(Activity::Exited);
            }
            Some(Ok(_)) | None => {}
        }
        self.status.clone()
    }

    fn on_sample(&mut self, sample: Sample) {
        let elapsed_ms = std::mem::take(&mut self.silent_ms);
        let status = &mut self.status;
        status.still_ms += elapsed_ms;
        status.idle_ms += elapsed_ms;
        if sample.progress != self.sample.progress {
            status.quiet_ms = 0;
        }
        if !sample.is_still || status.quiet_ms == 0 || elapsed_ms >= SILENCE_MS {
            status.still_ms = 0;
        }
        if !sample.is_idle || status.still_ms == 0 {
            status.idle_ms = 0;
        }
        status.activity = match &sample.wait {
            Some(wait) => Activity::Waiting(wait.clone()),
            None if sample.stack.is_in_data_loader() => Activity::Loading,
            None if sample.is_in_ddp => Activity::InDdp,
            None => Activity::Running,
        };
        status.location = sample.stack.location(&self.program_folder);
        status.counts.clone_from(&sample.counts);
        self.sample = sample;
        self.dump = None;
    }

    fn on_silence(&mut self, elapsed_ms: u64) {
        let pid = self.sample.pid;
        let stat = muster_storage::ProcessStat::read(format!("/proc/{pid}")).ok();
        let activity = match stat.map(|stat| stat.state) {
            None | Some('Z' | 'X') => Activity::Exited,
            Some('T') => Activity::Stopped { pid },
            // Time in a debugger does not count.
            Some('t') => {
                self.status.quiet_ms = 0;
                return;
            }
            Some(_) => Activity::HoldingGil,
        };
        if activity != self.status.activity {
            let needs_dump = activity == Activity::HoldingGil;
            self.set_activity(activity);
            self.dump = needs_dump.then(|| self.request_dump()).flatten();
        } else if let Some(file) = &mut self.dump {
            let mut text = String::new();
            if file.read_to_string(&mut text).is_ok_and(|size| size > 0) {
                self.status.location = Stack::from_dump(&text).location(&self.program_folder);
            }
        }
        self.status.still_ms += elapsed_ms;
    }

    /// Replaces the activity of the last sample, which is out of date.
    fn set_activity(&mut self, activity: Activity) {
        self.status.activity = activity;
        self.status.location = None;
        self.status.still_ms = 0;
        self.status.idle_ms = 0;
    }

    /// Makes `faulthandler`, which needs no GIL, dump the script's stacks.
    fn request_dump(&self) -> Option<File> {
        let DumpTarget { thread, fd } = self.sample.dump.as_ref()?;
        let path = format!("/proc/{}/task/{thread}/fd/{fd}", self.sample.pid);
        // A script in a container reports ids that mean other processes here.
        if fs::read_link(&path).ok()? != Path::new("/memfd:muster-stacks (deleted)") {
            return None;
        }
        let mut file = File::open(path).ok()?;
        file.seek(SeekFrom::End(0)).ok()?;
        // Linux prefers the thread with this id, so no system call of the script is interrupted.
        kill_process(Pid::from_raw(*thread)?, Signal::URG).ok()?;
        Some(file)
    }
}
