//! Sequences of events that once violated a property.

use super::Cluster;
use crate::testing::job;

#[test]
fn job_that_moves_to_another_class_is_not_also_reconfigured() {
    let mut cluster = Cluster::default();
    for event in [
        (9, 3, 1_725_296_628),
        (0, 0, 0),
        (0, 3, 921_569_233),
        (0, 0, 174_375),
        (0, 0, 1_301_643_973),
        (19, 3, 0),
        (6, 3, 381_729_614),
        (0, 2, 0),
        (9, 3, 998_248_513),
    ] {
        cluster.on_event(event);
        cluster.run_to_quiescence().unwrap();
    }
    assert!(cluster.state.jobs[&job("j3")].queue.eviction.is_some());
}
