//! Clusters that start from pre-shared tokens, with the same commands for every start of a machine,
//! as under Kubernetes.

use std::fs;
use std::process::Stdio;

use muster_tests::{Cluster, Group, Signal, eventually};

use super::{BINARY, TIMEOUT, assert_refused, run_as};

fn token(role: &str) -> String {
    format!("muster-psk.{role}{}", "0".repeat(32))
}

/// Writes the tokens of `roles`, and returns the coordinator's option for them.
fn write_tokens(cluster: &Cluster, roles: &[&str]) -> String {
    let folder = cluster.sandbox.path().join("tokens");
    fs::create_dir_all(&folder).unwrap();
    for role in roles {
        fs::write(folder.join(role), token(role) + "\n").unwrap();
    }
    format!("--preshared-tokens={}", folder.display())
}

/// Starts a member without waiting for it, and returns its index in the cluster's children.
fn start(group: &mut Group, id: u64) -> usize {
    let mut command = group.command(id);
    let name = format!("coordinator-{id}");
    group.cluster.spawn(&name, command.stdout(Stdio::null()));
    group.cluster.children.len() - 1
}

fn kill(cluster: &mut Cluster, child: usize) {
    cluster.children[child].kill().unwrap();
    cluster.children[child].wait().unwrap();
}

/// Starts a group of three, logs its admin in, and returns it with the children of its members.
fn form_group() -> (Group, [usize; 3]) {
    let mut group = Group::without_processes(BINARY, 3);
    group.settings = vec![write_tokens(
        &group.cluster,
        &["admin", "coordinator", "worker"],
    )];
    let children = [1, 2, 3].map(|id| start(&mut group, id));
    let mut login = group.cluster.sandbox.muster();
    login.args(["login", group.cluster.address(), "--timeout", "60"]);
    let output = login.env("MUSTER_TOKEN", token("admin")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    wait_for_voters(&group, [1, 2, 3]);
    (group, children)
}

fn wait_for_voters(group: &Group, expected: [u64; 3]) {
    eventually(TIMEOUT, "three voters with registered keys", || {
        let status = group.status()?;
        let members = status["members"].as_array()?.iter();
        let voters =
            members.filter(|member| member["role"] == "leader" || member["role"] == "follower");
        let ids: Vec<u64> = voters.filter_map(|member| member["id"].as_u64()).collect();
        let list = group.cluster.run(&["token", "list"]).stdout;
        let logins = String::from_utf8_lossy(&list);
        (ids == expected && logins.matches("login  coordinator").count() == 3).then_some(())
    });
}

#[test]
fn group_forms_by_itself_and_replaces_a_member_that_lost_its_disk() {
    let (mut group, [mut first, ..]) = form_group();
    let ca = group.cluster.run_ok(&["coordinator", "ca"]);
    for id in [4, 5] {
        kill(&mut group.cluster, first);
        fs::remove_dir_all(group.data(1)).unwrap();
        first = start(&mut group, 1);
        wait_for_voters(&group, [2, 3, id]);
    }
    // With its disk, the member keeps its new id, although its command still has `--id 1`.
    kill(&mut group.cluster, first);
    start(&mut group, 1);
    wait_for_voters(&group, [2, 3, 5]);
    assert_eq!(group.cluster.run_ok(&["coordinator", "ca"]), ca);
}

#[test]
fn empty_founder_creates_no_second_ca_while_the_others_are_down() {
    let (mut group, children) = form_group();
    for child in children {
        kill(&mut group.cluster, child);
    }
    fs::remove_dir_all(group.data(1)).unwrap();
    let log = group.cluster.log_path("coordinator-1");
    fs::remove_file(&log).unwrap();
    start(&mut group, 1);
    eventually(TIMEOUT, "the member to report that it waits", || {
        let log = fs::read_to_string(&log).unwrap();
        log.contains("waits until all members").then_some(())
    });
    start(&mut group, 2);
    start(&mut group, 3);
    wait_for_voters(&group, [2, 3, 4]);
    let log = fs::read_to_string(&log).unwrap();
    assert!(!log.contains("created the cluster's CA"), "{log}");
}

/// Starts a single coordinator, and logs its admin in.
fn start_cluster() -> (Cluster, String) {
    let mut cluster = Cluster::without_processes(BINARY);
    let option = write_tokens(&cluster, &["admin", "worker"]);
    cluster.start_coordinator_with(&[&option]);
    let mut login = cluster.sandbox.muster();
    login.args(["login", cluster.address(), "--token", &token("admin")]);
    let output = login.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (cluster, option)
}

#[test]
fn worker_with_the_same_host_name_and_an_empty_disk_joins_after_a_rotation() {
    let (mut cluster, _) = start_cluster();
    let token = token("worker");
    let arguments = ["--token", &token, "--unique-name", "--run-as", "worker"];
    let state = cluster.sandbox.state_dir().join("pod");
    let ready = state.join("ready");
    // The second start keeps the disk, and the third does not.
    for (keeps_disk, num_logins) in [(true, 1), (false, 1), (true, 2)] {
        let pid = cluster.start_worker_as("pod", "pod", &arguments);
        cluster.wait_for_workers(1);
        eventually(TIMEOUT, "readiness", || ready.exists().then_some(()));
        let logins = cluster.run_ok(&["token", "list"]);
        assert_eq!(logins.matches(" pod-").count(), num_logins, "{logins}");
        if num_logins == 2 {
            break;
        }
        cluster.sandbox.kill(pid, Signal::KILL);
        cluster.wait_for_workers(0);
        if !keeps_disk {
            fs::remove_dir_all(&state).unwrap();
            let _ = cluster.run_ok(&["coordinator", "rotate-ca"]);
        }
    }
    cluster.kill_coordinator();
    eventually(TIMEOUT, "the end of readiness", || {
        (!ready.exists()).then_some(())
    });
}

#[test]
fn wrong_and_revoked_tokens_are_refused() {
    let (mut cluster, option) = start_cluster();
    let log_in = |cluster: &Cluster, token: &str| {
        run_as(
            cluster,
            "eve",
            &["login", cluster.address(), "--token", token],
        )
    };
    assert_refused(
        &log_in(&cluster, &token("other")),
        "does not know this pre-shared token",
    );
    assert_refused(
        &log_in(&cluster, &token("worker")),
        "this is a worker's token",
    );
    assert_refused(&log_in(&cluster, "muster-psk.short"), "32 to 128 random");
    let _ = cluster.run_ok(&["token", "revoke", &token("admin"), "--keep-logins"]);
    cluster.kill_coordinator();
    cluster.start_coordinator_with(&[&option]);
    assert_refused(&log_in(&cluster, &token("admin")), "was revoked");
    assert!(!cluster.run_ok(&["audit"]).contains(&token("admin")));
}

#[test]
fn invalid_token_folder_is_named() {
    let mut group = Group::without_processes(BINARY, 3);
    let folder = group.cluster.sandbox.path().join("tokens");
    group.settings = vec![write_tokens(&group.cluster, &[])];
    let start = || group.command(1).output().unwrap();
    assert_refused(&start(), "tokens/admin: No such file");
    fs::write(folder.join("admin"), "password").unwrap();
    assert_refused(&start(), "tokens/admin: a pre-shared token is");
    fs::write(folder.join("admin"), token("admin")).unwrap();
    assert_refused(&start(), "also needs the file `coordinator`");
    fs::write(folder.join("worker"), token("admin")).unwrap();
    assert_refused(&start(), "tokens/worker: another role has the same token");
}
