//! Parses one line of a scenario into words, numbers and a rank's report.

use muster_cluster::holdings::{GroupHoldings, ShadowCopy};
use muster_cluster::ids::{ProcessId, RankId, Step};
use muster_cluster::job::Capacity;
use muster_cluster::job::queue::parse_label;
use muster_cluster::quantity::{parse_memory_bytes, parse_millicpus};
use muster_cluster::state::Node;
use muster_cluster::tree::IndexRange;

use crate::testing::{gpus, node};
use crate::{CloseReport, ClosingNotice};

/// The words of a line after the first: plain words and `key=value` pairs.
pub(super) struct Line<'a> {
    pub(super) text: &'a str,
    pub(super) words: Vec<&'a str>,
}

impl<'a> Line<'a> {
    pub(super) fn find(&self, key: &str) -> Option<&'a str> {
        let mut values = self
            .words
            .iter()
            .filter_map(|word| word.split_once('=').filter(|(name, _)| *name == key));
        values.next().map(|(_, value)| value)
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        let value = self.find(key)?;
        Some(
            value
                .parse()
                .unwrap_or_else(|_| panic!("{:?}: {key} is not a number", self.text)),
        )
    }

    pub(super) fn required_number(&self, key: &str) -> u64 {
        self.number(key)
            .unwrap_or_else(|| panic!("{:?}: {key}= is missing", self.text))
    }

    pub(super) fn rank(&self) -> RankId {
        RankId(self.required_number("rank").try_into().unwrap())
    }

    /// Parses a list such as `0,1`.
    pub(super) fn numbers(&self, key: &str) -> Vec<u32> {
        let list = self.find(key).unwrap().split(',');
        list.map(|number| number.parse().unwrap()).collect()
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.words.contains(&flag)
    }

    pub(super) fn process(&self) -> ProcessId {
        let number = self.words[1].strip_prefix('p');
        ProcessId(number.and_then(|number| number.parse().ok()).unwrap())
    }

    /// Parses the registration of a worker.
    pub(super) fn node(&self, incarnation: u64) -> Node {
        let number = |key| self.number(key).map(|number| number.try_into().unwrap());
        let build = self.find("build").unwrap_or("b1");
        let mut node = node(incarnation, number("devices").unwrap_or(1), build);
        if let Some(host) = self.find("host") {
            host.clone_into(&mut node.host);
        }
        node.capacity = Some(Capacity {
            millicpus: parse_millicpus(self.find("cpus").unwrap_or("8")).unwrap(),
            memory_bytes: parse_memory_bytes(self.find("memory").unwrap_or("8GiB")).unwrap(),
        });
        node.only_owner = self.find("only").map(str::to_owned);
        let labels = self
            .words
            .iter()
            .filter_map(|word| word.strip_prefix("label="));
        node.labels = labels.map(|label| parse_label(label).unwrap()).collect();
        let model = self.find("gpu").unwrap_or("a");
        node.gpus = gpus(number("gpus").unwrap_or(0), model, build);
        for gpu in &mut node.gpus {
            gpu.is_for_programs_only = self.has("programs-only");
            gpu.fault = (number("faulty") == Some(gpu.index)).then(|| "Xid 79".to_owned());
        }
        node
    }

    /// Parses the report of a rank that has stopped training. Flags are not part of the reason.
    pub(super) fn close_report(&self) -> CloseReport {
        const FLAGS: [&str; 6] = [
            "active",
            "reduced",
            "evaluated",
            "paused",
            "partial",
            "at_start",
        ];
        let numbers = |key| self.find(key).into_iter().flat_map(|list| list.split(','));
        let ranks = |key| numbers(key).map(|rank| RankId(rank.parse().unwrap()));
        let ranges = |key| {
            let ranges = numbers(key).map(|range| {
                let (start, end) = range.split_once("..").unwrap();
                // Bypass the check in `IndexRange::new`, because a rank may report an invalid
                // range.
                IndexRange {
                    start: start.parse().unwrap(),
                    end: end.parse().unwrap(),
                }
            });
            ranges.collect()
        };
        let shadows = numbers("shadows").map(|copy| {
            let (position, size) = copy.split_once('/').unwrap();
            ShadowCopy {
                step: Step(self.required_number("step")),
                position: position.parse().unwrap(),
                group_size: size.parse().unwrap(),
            }
        });
        let plain = self.words[1..].iter();
        let plain = plain.filter(|word| !word.contains('=') && !FLAGS.contains(word));
        CloseReport {
            reason: plain.copied().collect::<Vec<_>>().join(" "),
            paused: self.has("paused"),
            failed_at_start: self.has("at_start"),
            lost: ranks("lost").collect(),
            suspects: ranks("suspects").collect(),
            isolated: ranks("isolated").collect(),
            step: (self.find("step") != Some("none")).then(|| Step(self.required_number("step"))),
            shards: ranges("has"),
            has_reduced: self.has("reduced"),
            evaluated: self.has("evaluated"),
            segments: ranges("keeps"),
            has_current_parameters: !self.has("partial"),
            group: GroupHoldings {
                is_active: self.has("active"),
                shadows: shadows.collect(),
                notice: self.find("notice").map(str::to_owned),
            },
        }
    }

    /// Parses the notice of a rank that is too busy to report.
    pub(super) fn closing_notice(&self, received_ms: u64) -> ClosingNotice {
        ClosingNotice {
            received_ms,
            is_stuck: self.has("stuck"),
        }
    }

    /// Returns the plain words after the job's name.
    pub(super) fn reason(&self) -> String {
        let plain = self.words[1..].iter().filter(|word| !word.contains('='));
        plain.copied().collect::<Vec<_>>().join(" ")
    }
}
