//! Decides which groups may train if their collectives sum in different orders (ADR 60). NCCL's
//! order follows the connections between a group's GPUs, so a replaced GPU can change it.

use muster_cluster::job::GroupSpec;

use super::action::Action;
use super::status::Notice;
use super::survey::{Group, Phase, Survey, launches, programs};

/// The orders of the groups in one round.
pub(super) struct Orders<'a> {
    survey: &'a Survey<'a>,
    /// The groups that have the state, oldest first.
    active: Vec<&'a Group<'a>>,
    is_strict: bool,
}

/// The response to an active group whose order the state has not been trained with.
#[derive(Debug, PartialEq)]
pub(super) enum Response {
    /// Report the order and then accept it, of which this is the next action.
    Accept(Action),
    /// Pass the state on to a waiting group that has an accepted order.
    HandOver,
    /// Wait for a starting group, which may have an accepted order.
    WaitForStart,
    /// Wait until the coordinator tries other devices.
    WaitForDevices,
}

impl<'a> Orders<'a> {
    pub(super) fn new(survey: &'a Survey<'a>, spec: GroupSpec) -> Self {
        Self {
            survey,
            active: survey.in_phase(Phase::Active),
            is_strict: spec.has_strict_order,
        }
    }

    /// Returns `None` if all active groups may train, or if no step remains.
    pub(super) fn response(&self) -> Option<Response> {
        let group = self.active.iter().find(|group| !self.is_accepted(group))?;
        if programs(&self.active).any(|program| program.end.is_some()) {
            return None;
        }
        let order = group.order();
        if self.has_recorded(Notice::Accepted(order)) {
            return Some(Response::Accept(Action::AcceptOrder(
                launches(&self.active),
                order,
            )));
        }
        if !self.allows_any_order(group) {
            let mut empty = self.survey.in_phase(Phase::Empty).into_iter();
            if empty.any(|other| self.is_accepted(other)) {
                return Some(Response::HandOver);
            }
            if self.survey.has_phase(Phase::Starting) || self.survey.has_phase(Phase::Broken) {
                return Some(Response::WaitForStart);
            }
            if self.is_strict {
                return Some(Response::WaitForDevices);
            }
        }
        let text = format!(
            "replica group {} sums in another order than the job has so far, so results may differ \
             by rounding from step {} on",
            group.index,
            group.state().step + 1
        );
        Some(Response::Accept(Action::Record(
            Notice::Accepted(order),
            text,
        )))
    }

    /// Returns the empty groups that may get the state from the active ones.
    pub(super) fn joining(&self) -> Vec<&'a Group<'a>> {
        let mut groups = self.survey.in_phase(Phase::Empty);
        groups.retain(|group| self.may_join(group));
        groups
    }

    /// Returns the groups that could train, were it not for their order.
    pub(super) fn excluded(&self) -> Vec<&'a Group<'a>> {
        let mut groups = self.survey.in_phase(Phase::Empty);
        groups.retain(|group| !self.may_join(group));
        if self.response() == Some(Response::WaitForDevices) {
            groups.extend(&self.active);
        }
        groups
    }

    /// Reports a group that stays idle, once for each order.
    pub(super) fn report_exclusion(&self) -> Option<Action> {
        let mut excluded = self.excluded().into_iter();
        let group = excluded.find(|group| !self.has_recorded(Notice::Excluded(group.order())))?;
        let alternative = if self.is_strict || group.first().allows_any_order {
            ""
        } else {
            ", or pass deterministic=False"
        };
        let text = format!(
            "replica group {} stays idle, because it sums in another order than the job (to use \
             it, give it the same topology as the others{alternative})",
            group.index
        );
        Some(Action::Record(Notice::Excluded(group.order()), text))
    }

    /// Whether the active groups have more than one order.
    pub(super) fn are_mixed(&self) -> bool {
        self.active
            .iter()
            .any(|group| self.differs_from_first(group))
    }

    /// Whether to compare the groups' states now: after 1, 2, 4, ... updates with mixed orders.
    pub(super) fn is_comparison_due(&self) -> bool {
        let counts = self
            .survey
            .statuses
            .iter()
            .map(|status| status.num_mixed_updates);
        self.are_mixed() && counts.max().is_some_and(u64::is_power_of_two)
    }

    /// Whether a group's update is known to give another state than that of the first group.
    pub(super) fn diverges(&self, group: &Group<'_>) -> bool {
        self.differs_from_first(group) && self.has_recorded(Notice::Diverged)
    }

    fn differs_from_first(&self, group: &Group<'_>) -> bool {
        self.active
            .first()
            .is_some_and(|first| first.order() != group.order())
    }

    fn may_join(&self, group: &Group<'_>) -> bool {
        (self.is_accepted(group) || self.allows_any_order(group)) && !self.diverges(group)
    }

    fn is_accepted(&self, group: &Group<'_>) -> bool {
        let mut lists = programs(&self.active).map(|program| &program.accepted_orders);
        lists.all(|orders| orders.is_empty() || orders.contains(&group.order()))
    }

    fn allows_any_order(&self, group: &Group<'_>) -> bool {
        group.first().allows_any_order && !self.is_strict
    }

    fn has_recorded(&self, notice: Notice) -> bool {
        self.survey.any(|status| status.notices.contains(&notice))
    }
}
