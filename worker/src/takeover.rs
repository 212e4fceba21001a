//! Decides whether a new daemon adopts its predecessor's processes. The alternative is to start a
//! new incarnation (numbered run of the worker) with no processes. This module performs no IO: the
//! caller reads the state directory and kills processes.

use muster_cluster::device::NumericsClass;

use crate::state_folder::Incarnation;

/// The takeover decision.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Takeover {
    /// Continue the incarnation and adopt all recorded processes. Exits that have already happened
    /// are reported to the coordinator.
    Continue,
    /// Start a new incarnation, after killing any processes that are still running. The coordinator
    /// treats the new incarnation as proof that all processes of the old one have exited.
    NewIncarnation {
        /// The reason for abandoning running processes, or `None` if none are running.
        abandon_reason: Option<String>,
    },
}

/// The inputs to the decision: the previous daemon's state and this daemon's numerics class.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TakeoverInputs<'a> {
    /// The worker's latest incarnation, if known.
    pub(crate) incarnation: Option<&'a Incarnation>,
    /// The number of the previous daemon's processes that are still running.
    pub(crate) num_running: usize,
    /// The numerics class (build and hardware kind) of the ranks that this daemon would start.
    pub(crate) class: &'a NumericsClass,
}

impl Takeover {
    pub(crate) fn decide(inputs: TakeoverInputs<'_>) -> Self {
        let abandon = |reason: String| Self::NewIncarnation {
            abandon_reason: Some(reason),
        };
        if inputs.num_running == 0 {
            return Self::NewIncarnation {
                abandon_reason: None,
            };
        }
        let Some(incarnation) = inputs.incarnation else {
            return abandon("the worker incarnation that they belong to is not known".to_owned());
        };
        let previous_class = NumericsClass::from(incarnation.class.clone());
        match inputs.class.difference(&previous_class) {
            Some(difference) => abandon(format!("this daemon has {difference}")),
            None => Self::Continue,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_proto::v1;

    fn incarnation() -> Incarnation {
        Incarnation {
            number: 5,
            class: v1::NumericsClass::default(),
            host: None,
        }
    }

    #[test]
    fn incarnation_continues_if_a_process_is_running_with_the_same_class() {
        let class = NumericsClass::from(v1::NumericsClass::default());
        let incarnation = incarnation();
        let inputs = TakeoverInputs {
            incarnation: Some(&incarnation),
            num_running: 1,
            class: &class,
        };
        assert_eq!(Takeover::decide(inputs), Takeover::Continue);
        let none_running = TakeoverInputs {
            num_running: 0,
            ..inputs
        };
        let new = Takeover::NewIncarnation {
            abandon_reason: None,
        };
        assert_eq!(Takeover::decide(none_running), new);
    }

    #[test]
    fn abandoning_processes_includes_a_reason() {
        let class = NumericsClass::from(v1::NumericsClass::default());
        let incarnation = incarnation();
        let inputs = TakeoverInputs {
            incarnation: Some(&incarnation),
            num_running: 2,
            class: &class,
        };
        let other = NumericsClass {
            build: "newer".to_owned(),
            ..class.clone()
        };
        let cases = [
            (
                TakeoverInputs {
                    incarnation: None,
                    ..inputs
                },
                "not known",
            ),
            (
                TakeoverInputs {
                    class: &other,
                    ..inputs
                },
                "a different build",
            ),
        ];
        for (inputs, expected) in cases {
            let Takeover::NewIncarnation {
                abandon_reason: Some(reason),
            } = Takeover::decide(inputs)
            else {
                panic!("{expected}: the processes were not abandoned");
            };
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
