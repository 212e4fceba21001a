//! The GPUs that a local run can give to its ranks. They are counted by UUID, because the tasks
//! (`muster` processes) of a Slurm step on one machine may each see all of its GPUs, or only their
//! own.

use std::collections::{BTreeMap, BTreeSet};

use muster_worker::devices::{Gpu, Inventory, Reservation};
use serde::{Deserialize, Serialize};

/// The GPU indices of each task, by task number. This process is task 0.
pub type GpusByTask = BTreeMap<u32, Vec<u32>>;

/// A GPU as one task sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskGpu {
    index: u32,
    uuid: String,
    name: String,
}

impl TaskGpu {
    /// Returns the GPUs that this task can use.
    #[must_use]
    pub fn list(inventory: &Inventory) -> Vec<Self> {
        let describe = |(index, gpu): (u32, &Gpu)| Self {
            index,
            uuid: gpu.uuid.clone(),
            name: gpu.name.clone(),
        };
        (0..).zip(inventory.usable()).map(describe).collect()
    }
}

/// The GPUs of a run. They are all of one model, because a job runs in a single numerics class.
#[derive(Debug, Default)]
pub struct GpuPool {
    /// Each GPU's task and index, in the order in which ranks get them.
    gpus: Vec<(u32, u32)>,
    /// The number of GPUs that the tasks see, including those that are not in the pool.
    pub num_visible: u32,
    /// The number of GPUs that another worker or run on this machine has.
    num_busy: u32,
    /// The reason why this machine has no usable GPU.
    unavailable_reason: Option<String>,
    _reservations: Vec<Reservation>,
}

impl GpuPool {
    /// Reserves up to `limit` of this machine's GPUs that no other worker or run has.
    #[must_use]
    pub fn reserve(inventory: &Inventory, limit: u32) -> Self {
        let visible = TaskGpu::list(inventory);
        let model = most_common_model(&visible);
        let mut gpus = Vec::new();
        let mut reservations = Vec::new();
        let mut num_busy = 0;
        for (index, gpu) in (0..).zip(inventory.usable()) {
            if Some(gpu.name.as_str()) != model || count(gpus.len()) == limit {
                continue;
            }
            match Reservation::new(gpu) {
                Some(reservation) => {
                    reservations.push(reservation);
                    gpus.push((0, index));
                }
                None => num_busy += 1,
            }
        }
        Self {
            gpus,
            num_visible: count(visible.len()),
            num_busy,
            unavailable_reason: inventory.unavailable_reason.clone(),
            _reservations: reservations,
        }
    }

    /// Pools the GPUs of several tasks. The tasks take turns, so that ranks are spread evenly.
    pub(crate) fn of_tasks(tasks: &BTreeMap<u32, Vec<TaskGpu>>) -> Self {
        let model = tasks.get(&0).and_then(|gpus| most_common_model(gpus));
        let mut gpus = Vec::new();
        let mut taken = BTreeSet::new();
        let num_rounds = tasks.values().map(Vec::len).max().unwrap_or_default();
        for (task, visible) in (0..num_rounds).flat_map(|_| tasks) {
            let mut candidates = visible
                .iter()
                .filter(|gpu| Some(gpu.name.as_str()) == model);
            let next = candidates.find(|gpu| taken.insert(&gpu.uuid));
            gpus.extend(next.map(|gpu| (*task, gpu.index)));
        }
        let visible: BTreeSet<_> = tasks.values().flatten().map(|gpu| &gpu.uuid).collect();
        Self {
            gpus,
            num_visible: count(visible.len()),
            ..Self::default()
        }
    }

    /// Returns the number of GPUs in the pool.
    #[must_use]
    pub fn size(&self) -> u32 {
        count(self.gpus.len())
    }

    /// Distributes one GPU for each of `num_ranks` ranks among the tasks.
    #[must_use]
    pub fn assign(&self, num_ranks: u32) -> GpusByTask {
        let mut by_task = GpusByTask::new();
        for (task, index) in self.gpus.iter().take(num_ranks as usize) {
            by_task.entry(*task).or_default().push(*index);
        }
        by_task
    }

    /// Explains why the pool has no more GPUs, as a clause.
    #[must_use]
    pub fn describe(&self) -> String {
        if let Some(reason) = &self.unavailable_reason {
            return reason.clone();
        }
        let size = self.size();
        let num_visible = self.num_visible;
        match (num_visible - size, self.num_busy) {
            (0, _) if size == 1 => "there is only 1 GPU".to_owned(),
            (0, _) => format!("there are only {size} GPUs"),
            (_, 0) => format!("only {size} of the {num_visible} GPUs are of the same model"),
            (_, num_busy) => {
                format!("another muster run or worker has {num_busy} of the {num_visible} GPUs")
            }
        }
    }
}

/// Returns the name that most GPUs have; the earliest one if there is a tie.
fn most_common_model(gpus: &[TaskGpu]) -> Option<&str> {
    let frequency = |name: &&str| gpus.iter().filter(|gpu| gpu.name == *name).count();
    let names = gpus.iter().rev().map(|gpu| gpu.name.as_str());
    names.max_by_key(frequency)
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pool of tasks whose GPUs are given as letters. Uppercase ones are another model.
    fn pool(tasks: &[&str]) -> GpuPool {
        let gpu = |(index, letter): (u32, char)| TaskGpu {
            index,
            uuid: letter.to_string(),
            name: letter.is_uppercase().to_string(),
        };
        let gpus = |letters: &&str| (0..).zip(letters.chars()).map(gpu).collect();
        GpuPool::of_tasks(&(0..).zip(tasks.iter().map(gpus)).collect())
    }

    #[test]
    fn each_gpu_goes_to_one_of_the_tasks_that_see_it() {
        let assign = |tasks: &[&str], num_ranks| -> Vec<Vec<u32>> {
            pool(tasks).assign(num_ranks).into_values().collect()
        };
        assert_eq!(assign(&["abcd", "abcd"], 9), [[0, 2], [1, 3]]);
        assert_eq!(assign(&["a", "b", "c"], 9), [[0], [0], [0]]);
        assert_eq!(assign(&["ab", "ab", "ab"], 9), [[0], [1]]);
        assert_eq!(assign(&["abc", "def"], 4), [[0, 1], [0, 1]]);
        assert_eq!(assign(&["a", "bcd"], 9), [vec![0], vec![0, 1, 2]]);
        assert_eq!(assign(&["Abc"], 9), [[1, 2]]);
        assert_eq!(
            pool(&["Abc"]).describe(),
            "only 2 of the 3 GPUs are of the same model"
        );
    }
}
