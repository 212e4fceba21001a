//! Bad tokens, callers with the wrong protocol or clock, and a flood of half-open connections.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use muster_tests::{Cluster, Failpoints, Group, baseline_hashes, eventually};

use super::{AS_TEST_USER, BINARY, TIMEOUT, assert_refused, run_as};

#[test]
fn logging_in_as_another_user_keeps_the_replaced_login() {
    let cluster = Cluster::secure(BINARY, &[]);
    cluster.log_in("ada", "admin");
    let log_in_as_viewer = || {
        let token = cluster.token("viewer", &["--user", "guest"]);
        let output = run_as(
            &cluster,
            "ada",
            &["login", cluster.address(), "--token", &token],
        );
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let warning = log_in_as_viewer();
    let (_, rest) = warning
        .split_once("admin ada, which was moved to ")
        .unwrap();
    let (kept, _) = rest.split_once(';').unwrap();
    assert_eq!(log_in_as_viewer(), "");

    let mut whoami = cluster.muster_as("ada");
    assert_eq!(
        whoami.arg("whoami").output().unwrap().stdout,
        b"viewer guest\n"
    );
    assert_eq!(
        whoami.env("MUSTER_LOGIN", kept).output().unwrap().stdout,
        b"admin ada\n"
    );
}

#[test]
fn bad_tokens_are_refused_with_their_reason_and_are_never_printed() {
    let cluster = Cluster::secure(BINARY, &[]);
    let other = Cluster::secure(BINARY, &[]);
    let address = cluster.address();
    let login = |token: &str| run_as(&cluster, "ada", &["login", address, "--token", token]);
    let worker = |token: &str| {
        let mut command = cluster.sandbox.muster();
        command
            .args(["worker", "--join", address])
            .env("MUSTER_TOKEN", token);
        command.output().unwrap()
    };
    let [used, revoked, valid] = [(); 3].map(|()| cluster.token("viewer", &[]));
    assert!(login(&used).status.success());
    let _ = cluster.run_ok(&["token", "revoke", &revoked]);
    let expired = cluster.token("viewer", &["--ttl", "1ms"]);
    let foreign = other.token("viewer", &[]);
    let root_start = valid.rfind('.').unwrap();
    let unknown = format!("{}{}", &foreign[..root_start], &valid[root_start..]);
    let cases = [
        (&*used, "has already been used"),
        (&revoked, "was revoked"),
        (&expired, "expired "),
        (&valid[..60], "is truncated"),
        (&foreign, "belongs to another cluster"),
        (&unknown, "does not know token"),
    ];
    for (token, expected) in cases {
        for output in [login(token), worker(token)] {
            assert_refused(&output, expected);
            let secret = token.split('.').nth(2).unwrap();
            assert!(!format!("{output:?}").contains(secret), "{output:?}");
        }
    }
    assert_refused(&worker(&valid), "has the role viewer");
    assert_refused(
        &login(&cluster.token("worker", &[])),
        "this is a worker's token",
    );
    // No failed attempt has replaced the login, or spent the valid token.
    assert_eq!(
        run_as(&cluster, "ada", &["whoami"]).stdout,
        b"viewer viewer\n"
    );
    assert!(login(&valid).status.success());
    let files = cluster
        .config_of("ada")
        .join("muster/logins")
        .read_dir()
        .unwrap();
    let modes = files.map(|file| file.unwrap().metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes.collect::<Vec<_>>(), [0o600]);
}

#[test]
fn plaintext_and_tls_callers_learn_what_the_port_expects() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    let address = cluster.address.clone();
    assert_refused(&run_as(&cluster, "nobody", &["ps"]), "requires a login");
    let worker = run_as(&cluster, "nobody", &["worker", "--join", &address]);
    assert_refused(&worker, "pass --token to a worker");
    // The login is found by the cluster's CA, although it has another address.
    let alias = address.replace("127.0.0.1", "localhost");
    let mut whoami = cluster.sandbox.muster();
    let whoami = whoami
        .args(["whoami", "--coordinator", &alias])
        .output()
        .unwrap();
    assert!(whoami.stdout.starts_with(b"admin "), "{whoami:?}");

    let token = cluster.token("viewer", &[]);
    cluster.kill_coordinator();
    let mut open = Cluster::without_processes(BINARY);
    open.address.clone_from(&address);
    open.start_coordinator();
    assert_refused(&cluster.run(&["ps"]), "it does not use TLS");
    let login = run_as(&cluster, "ada", &["login", &address, "--token", &token]);
    assert_refused(&login, "it does not use TLS");
    assert_refused(&open.run(&["audit"]), "this cluster is open");
    let mut submit = open.muster_as("ada");
    submit
        .args(["submit", "small.toml", "--secret", "KEY"])
        .env("KEY", "value");
    assert_refused(&submit.output().unwrap(), "sent only to a secure cluster");
    assert!(
        cluster
            .sandbox
            .muster()
            .arg("logout")
            .output()
            .unwrap()
            .status
            .success()
    );
    assert!(cluster.run(&["ps"]).status.success());
}

#[test]
fn second_member_without_a_token_does_not_create_a_second_ca() {
    let mut group = Group::without_processes(BINARY, 3);
    group.settings.push("--secure".to_owned());
    assert_refused(
        &group.command(2).output().unwrap(),
        "security/founding-token",
    );
    assert!(!group.data(2).exists());
}

#[test]
fn token_from_a_data_directory_waits_for_the_first_start() {
    let mut cluster = Cluster::without_processes(BINARY);
    let mut create = cluster.sandbox.muster();
    create.args(["token", "create", "--data=data", "--role=worker"]);
    create.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut creating = create.spawn().unwrap();
    let mut notices = BufReader::new(creating.stderr.take().unwrap()).lines();
    let notice = notices.next().unwrap().unwrap();
    assert!(
        notice.contains("waiting for a secure coordinator"),
        "{notice}"
    );

    let mut coordinator = cluster.sandbox.muster();
    coordinator.args([
        "coordinator",
        "--secure",
        "--listen=127.0.0.1:0",
        "--data=data",
    ]);
    cluster.spawn("coordinator", &mut coordinator);
    let errors: Vec<_> = notices.collect();
    let output = creating.wait_with_output().unwrap();
    assert!(output.status.success(), "{errors:?}");
    assert_eq!(output.stdout.lines().count(), 1);
}

#[test]
fn flood_of_half_open_handshakes_disturbs_neither_a_job_nor_a_login() {
    const NUM_FILES: usize = 256;
    const STEPS: &str = "train.steps=60";
    let mut cluster = Cluster::without_processes(BINARY);
    let script = format!(
        "ulimit -n {NUM_FILES} && exec {BINARY} coordinator --secure --ready-json --listen 127.0.0.1:0 --data data"
    );
    let template = cluster.sandbox.muster();
    let mut command = Command::new("sh");
    command
        .args(["-c", &script])
        .current_dir(cluster.sandbox.path());
    command.envs(
        template
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    let child = cluster.spawn("coordinator", command.stdout(Stdio::piped()));
    let ready = BufReader::new(child.stdout.take().unwrap()).lines().next();
    let ready: serde_json::Value = serde_json::from_str(&ready.unwrap().unwrap()).unwrap();
    cluster.address = ready["addr"].as_str().unwrap().to_owned();
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    cluster.start_secure_worker("a", &AS_TEST_USER);
    let pause = failpoints.pause_at(0, 5);
    cluster.submit("small.toml", &[STEPS, "workers.max=1"]);
    let paused_rank = pause.wait("some steps", TIMEOUT);

    // Half of the connections stay silent, and half stop inside a TLS record.
    let flood = (0..2 * NUM_FILES).map(|number| {
        let mut stream = TcpStream::connect(cluster.address()).unwrap();
        let partial_record: &[u8] = if number % 2 == 0 {
            b"\x16\x03\x01\x02\x00\x01"
        } else {
            b""
        };
        // The coordinator may have closed the connection already.
        let _ = stream.write_all(partial_record);
        stream
    });
    let flood: Vec<TcpStream> = flood.collect();
    let log = || std::fs::read_to_string(cluster.log_path("coordinator")).unwrap();
    eventually(TIMEOUT, "a refusal", || {
        log()
            .contains("too many connections are waiting for a TLS handshake")
            .then_some(())
    });
    cluster.log_in("ada", "viewer");
    drop(paused_rank);
    assert_eq!(
        cluster.hashes("digits"),
        baseline_hashes(BINARY, "small.toml", &[STEPS])
    );
    assert_eq!(cluster.events_of_kind("digits", "generation").len(), 1);
    let num_logged = log().matches("refused 127.0.0.1").count();
    assert!(
        num_logged < flood.len(),
        "the log is rate-limited: {num_logged} lines"
    );
}
