//! Admission control for a multi-node run: the first node (node 0) decides whether another node may
//! join, and assigns its node rank.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tasks::follower::{SAME_ARGUMENTS_HINT, command_difference};
use crate::tasks::outage::Place;

/// The first message of a node that wants to join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// A random id of the node's launcher.
    pub(super) launcher: String,
    /// The node's place before it lost the first node. Its ranks are still running.
    pub(super) previous: Option<Place>,
    /// The node's host name.
    pub(super) machine: String,
    pub(super) run_id: Option<String>,
    /// The minimum and maximum number of nodes.
    pub(super) num_nodes: (u32, u32),
    /// The value of `--node-rank`, if the node rank is static.
    pub(super) rank: Option<u32>,
    /// The number of ranks on the node.
    pub(super) num_ranks: u32,
    pub(super) has_gpus: bool,
    pub(super) shards: Option<u32>,
    pub(super) num_spares: u32,
    pub(super) command: Vec<String>,
}

/// The answer to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The node has joined with this node rank.
    Admitted(u32),
    /// The job is full or the node rank is taken. The node may join once another one has left.
    Occupied(String),
    /// The node's options do not match the job.
    Refused(String),
}

impl Hello {
    /// Returns the options that must be the same on all nodes.
    fn shared_options(&self) -> [(&'static str, String); 6] {
        let (min, max) = self.num_nodes;
        let choose = |is_true, yes: &str, no: &str| if is_true { yes } else { no }.to_owned();
        let or_unset = |value: Option<String>| value.unwrap_or_else(|| "not set".to_owned());
        [
            (
                "--rdzv-id",
                or_unset(self.run_id.as_ref().map(|id| format!("{id:?}"))),
            ),
            (
                "--rdzv-backend",
                choose(self.rank.is_some(), "static", "c10d"),
            ),
            (
                "--nnodes",
                choose(min == max, &min.to_string(), &format!("{min}:{max}")),
            ),
            (
                "--shards",
                or_unset(self.shards.map(|shards| shards.to_string())),
            ),
            ("--spares", self.num_spares.to_string()),
            (
                "the device of --nproc-per-node",
                choose(self.has_gpus, "gpu", "cpu"),
            ),
        ]
    }
}

/// Decides whether a node may join. `members` holds the connected nodes by node rank, including
/// node 0.
pub(super) fn admit(hello: &Hello, first: &Hello, members: &BTreeMap<u32, Hello>) -> Reply {
    let options = hello.shared_options().into_iter();
    for ((name, own), (_, expected)) in options.zip(first.shared_options()) {
        if own != expected {
            return Reply::Refused(format!(
                "{name} is {own}, but {expected} on the first node; it must be the same on every \
                 node of a job, and each job needs its own port"
            ));
        }
    }
    let difference = command_difference(&hello.command, &first.command);
    if let Some(difference) = difference.filter(|_| first.shards.is_some()) {
        return Reply::Refused(format!("{difference}; {SAME_ARGUMENTS_HINT}"));
    }
    let (_, max) = first.num_nodes;
    let is_member = members
        .values()
        .any(|other| other.launcher == hello.launcher);
    if is_member && hello.previous.is_some() {
        return Reply::Occupied("its previous connection has not timed out yet".to_owned());
    }
    let previous = hello.previous.iter().map(|place| place.number);
    let free = previous
        .chain(0..max)
        .find(|index| !members.contains_key(index));
    let Some(index) = hello.rank.or(free).filter(|index| *index < max) else {
        return Reply::Occupied(format!("the job already has its {max} nodes"));
    };
    match members.get(&index) {
        Some(other) => Reply::Occupied(format!(
            "--node-rank {index} is taken by a launcher on {}",
            other.machine
        )),
        None => Reply::Admitted(index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(rank: Option<u32>) -> Hello {
        Hello {
            machine: "a".to_owned(),
            num_nodes: (2, 3),
            rank,
            command: ["python", "/a/train.py", "1"].map(str::to_owned).to_vec(),
            ..Hello::default()
        }
    }

    #[test]
    fn node_gets_its_requested_rank_or_the_lowest_free_rank() {
        let reply = |rank: Option<u32>, taken: &[u32]| {
            let members = taken.iter().map(|index| (*index, hello(None))).collect();
            admit(&hello(rank), &hello(rank.and(Some(0))), &members)
        };
        assert_eq!(reply(Some(2), &[0]), Reply::Admitted(2));
        assert_eq!(reply(None, &[0, 2]), Reply::Admitted(1));
        let taken = "--node-rank 2 is taken by a launcher on a".to_owned();
        assert_eq!(reply(Some(2), &[0, 2]), Reply::Occupied(taken));
        let full = "the job already has its 3 nodes".to_owned();
        assert_eq!(reply(None, &[0, 1, 2]), Reply::Occupied(full));
    }

    #[test]
    fn returning_node_gets_its_previous_rank_and_never_two() {
        let returning = Hello {
            launcher: "b".to_owned(),
            previous: Some(Place {
                number: 2,
                ..Place::default()
            }),
            ..hello(None)
        };
        let first = hello(None);
        let mut members = BTreeMap::from([(0, first.clone())]);
        assert_eq!(admit(&returning, &first, &members), Reply::Admitted(2));
        members.insert(2, returning.clone());
        assert!(matches!(
            admit(&returning, &first, &members),
            Reply::Occupied(_)
        ));
        members.insert(2, hello(None));
        assert_eq!(admit(&returning, &first, &members), Reply::Admitted(1));
    }

    #[test]
    fn refusal_names_the_mismatched_option() {
        let first = Hello {
            shards: Some(8),
            ..hello(None)
        };
        let refusal = |change: fn(&mut Hello)| {
            let mut other = first.clone();
            change(&mut other);
            match admit(&other, &first, &BTreeMap::new()) {
                Reply::Refused(reason) => reason.split(';').next().unwrap().to_owned(),
                _ => String::new(),
            }
        };
        assert_eq!(
            [
                refusal(|other| other.run_id = Some("x".to_owned())),
                refusal(|other| other.num_nodes = (2, 2)),
                refusal(|other| other.command[2].push('0')),
                refusal(|other| other.command[1] = "b/train.py".to_owned()),
                refusal(|other| other.num_ranks = 4),
            ],
            [
                r#"--rdzv-id is "x", but not set on the first node"#,
                "--nnodes is 2, but 2:3 on the first node",
                r#"the program's arguments are ["train.py", "10"], but ["train.py", "1"] on the first node"#,
                "",
                "",
            ]
        );
    }
}
