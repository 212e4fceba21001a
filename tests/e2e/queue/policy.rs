//! The queue policy: quotas and caps, the limits of users, and its survival of a leader change.

use muster_client::{Client, Options};
use muster_tests::{Cluster, Group};

use super::{
    BINARY, ENDLESS, UNTIL_ENDED, assert_fails, cluster_with_slots, end_script, queue_script, read,
    run, run_ok, script, set_policy, show, submit_script, wait_for_end, wait_for_ranks,
    wait_for_reason, wait_until,
};

#[test]
fn borrowed_devices_are_reclaimed_and_a_lower_cap_applies_to_running_jobs() {
    let cluster = cluster_with_slots(2);
    run_ok(&cluster, &format!("submit small.toml {ENDLESS} --team a"));
    wait_until(&cluster, "digits", |job| {
        job["world_size"] == 2 && job["step"].as_u64() > Some(5)
    });
    let notes = set_policy(
        &cluster,
        "fair_share = false\nteams.a.quota = 1\nteams.b.quota = 1",
    );
    assert!(
        notes.contains("2 devices, more than its quota of 1"),
        "{notes}"
    );
    let unknown = submit_script(&cluster, "owed", UNTIL_ENDED, "--team c");
    assert_fails(&unknown, 2, "no team named c");
    assert_eq!(show(&cluster, "digits")["generation"], 1);
    queue_script(&cluster, "owed", UNTIL_ENDED, "--team b");
    wait_for_ranks(&cluster, "owed", 1);
    wait_for_ranks(&cluster, "digits", 1);
    end_script(&cluster, "owed", 0);
    wait_for_ranks(&cluster, "digits", 2);

    let notes = set_policy(&cluster, "teams.a.cap = 1");
    assert!(
        notes.contains("2 devices, more than its cap of 1"),
        "{notes}"
    );
    assert_eq!(wait_for_ranks(&cluster, "digits", 1)["history"], 1);
    let large = "submit small.toml --set name=large --set workers.min=2 --team a";
    assert_fails(&run(&cluster, large), 2, "has a cap of 1");
    set_policy(&cluster, "teams.a.cap = 0");
    wait_for_reason(&cluster, "digits", "cap");
    assert_eq!(cluster.events_of_kind("digits", "suspended").len(), 1);
    run_ok(&cluster, "policy clear");
    wait_for_ranks(&cluster, "digits", 2);
}

#[test]
fn only_an_admin_sets_the_policy_and_each_user_has_their_own_limits() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    cluster.start_secure_worker("a", &[]);
    for user in ["ada", "bob"] {
        cluster.log_in(user, "submitter");
    }
    let run_as = |user: &str, line: &str| {
        let mut command = cluster.muster_as(user);
        command.args(line.split_whitespace()).output().unwrap()
    };
    let submit_as = |user: &str, job: &str, options: &str| {
        run_as(
            user,
            &format!("{} {options}", script(&cluster, job, "true")),
        )
    };
    assert_fails(&submit_as("ada", "a", "--priority 1"), 2, "limit of 0");

    let policy = "max_jobs_per_user = 2\nusers.ada.max_priority = 5\nteams.red.members = ['ada']";
    set_policy(&cluster, policy);
    for line in ["policy set policy.toml", "policy clear"] {
        assert_fails(&run_as("ada", line), 2, "requires the role admin");
    }
    let shown = String::from_utf8(run_as("bob", "policy show").stdout).unwrap();
    assert_eq!(shown.trim_end(), read(&cluster, "policy.toml"));
    assert_fails(&submit_as("ada", "a", "--priority 6"), 2, "limit of 5");
    assert_fails(&submit_as("bob", "b", "--priority 1"), 2, "limit of 0");
    assert_fails(&submit_as("bob", "b", "--team red"), 2, "not a member");
    let flood = submit_as("ada", "a", "--priority 5 --hold --array 0-9");
    assert_fails(&flood, 1, "reached the limit of 2");
    assert_fails(&run_as("ada", "update a --priority 6"), 2, "limit of 5");
    assert_fails(&run_as("bob", "release a-0"), 2, "belongs to another user");
    assert_fails(
        &submit_as("bob", "b", "--after a-0"),
        2,
        "belongs to another user",
    );

    assert!(submit_as("bob", "b", "").status.success());
    wait_for_end(&cluster, "b", "completed");
    run_ok(&cluster, "update a-1 --priority 100");
    run_ok(&cluster, "release a");
    wait_for_end(&cluster, "a-1", "completed");
}

#[test]
fn policy_usage_and_holds_survive_a_leader_change() {
    let mut group = Group::new(BINARY, 3);
    group.cluster.start_worker("a", 1);
    set_policy(&group.cluster, "[teams.red]\nweight = 3\nquota = 1");
    queue_script(&group.cluster, "used", "sleep 0.2", "--team red");
    queue_script(&group.cluster, "held", "true", "--team red --hold");
    wait_for_end(&group.cluster, "used", "completed");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let snapshot = |cluster: &Cluster| {
        let addresses = cluster.address.split(',').map(str::to_owned).collect();
        let client = Client::with_connector(addresses, Options::default(), Default::default());
        let rows = runtime.block_on(client.unwrap().usage()).unwrap().rows;
        let rows = rows.into_iter();
        let usage: Vec<_> = rows
            .map(|row| (row.team, row.device_s, row.num_jobs))
            .collect();
        (cluster.json(&["policy", "show", "--json"]), usage)
    };
    let (policy, usage) = snapshot(&group.cluster);
    assert_eq!(policy["teams"]["red"]["weight"], 3.0);
    assert!(
        matches!(&usage[..], [(team, used_s, 1)] if team == "red" && *used_s >= 0.2),
        "{usage:?}"
    );

    let leader = group.leader();
    group.kill(leader);
    assert_ne!(group.leader_other_than(leader), leader);
    assert_eq!(snapshot(&group.cluster), (policy, usage));
    wait_for_reason(&group.cluster, "held", "held");
    run_ok(&group.cluster, "release held");
    wait_for_end(&group.cluster, "held", "completed");
}
