//! Calls every RPC in the server's descriptors with no identity and with each role.

use std::sync::Arc;

use muster_client::{Client, Options};
use muster_proto::v1::workers_client::WorkersClient;
use muster_proto::{address, v1};
use muster_security::{Actor, Connector, JoinToken, Keyring, Role, status};
use muster_tests::Cluster;
use prost::Message as _;
use tonic::codegen::tokio_stream;
use tonic::{Code, Request, Status};

use super::{BINARY, TIMEOUT, assert_refused, run_as};

/// The parts of `FileDescriptorSet` that name the methods.
#[derive(prost::Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(prost::Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(prost::Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<Method>,
}

#[derive(prost::Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
}

fn all_paths() -> Vec<String> {
    let sets = [
        muster_proto::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut paths = Vec::new();
    for file in sets
        .into_iter()
        .flat_map(|set| Files::decode(set).unwrap().files)
    {
        for Service { name, methods } in &file.services {
            let path = |method: &Method| format!("/{}.{name}/{}", file.package, method.name);
            paths.extend(methods.iter().map(path));
        }
    }
    paths.sort();
    paths
}

/// Sends one empty message, which is valid for every kind of RPC.
async fn call(connector: &Connector, address: &str, path: &str) -> Result<(), Status> {
    let channel = connector.connect_lazy(&address::endpoint(address).unwrap());
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let request = Request::new(tokio_stream::once(()));
    let response = client
        .streaming(request, path.parse().unwrap(), codec)
        .await;
    response.map(drop)
}

async fn join(cluster: &Cluster, role: Role) -> Connector {
    let token = cluster
        .token(role.as_str(), &["--name", "ada"])
        .parse()
        .unwrap();
    let machine = role.is_machine().then(|| Actor::new(role, "ada"));
    let addresses = [cluster.address.clone()];
    let login = muster_security::join(&addresses, &token, machine.as_ref(), TIMEOUT).await;
    Connector::with_login(login.unwrap())
}

#[tokio::test]
async fn every_rpc_admits_only_the_roles_of_its_rule() {
    let cluster = Cluster::secure(BINARY, &[]);
    let address = cluster.address();
    let keyring = Keyring::open(&cluster.data()).unwrap().unwrap();
    let mut callers = vec![
        ("plaintext", Connector::default()),
        (
            "anonymous",
            Connector::anonymous(keyring.signing_root().unwrap()),
        ),
    ];
    for role in [
        Role::Viewer,
        Role::Submitter,
        Role::Admin,
        Role::Autoscaler,
        Role::Worker,
    ] {
        callers.push((role.as_str(), join(&cluster, role).await));
    }
    callers.push(("coordinator", Connector::with_keyring(Arc::new(keyring))));
    // A rotation would retire the root that the coordinator's connector has, so it comes last.
    let mut paths = all_paths();
    paths.sort_by_key(|path| path.ends_with("/RotateCa"));
    let mut table = String::new();
    for path in paths {
        table += &format!("{path}:");
        for (name, connector) in &callers {
            let mut result = call(connector, address, &path).await;
            if result.as_ref().is_err_and(status::is_stale) {
                connector.renew(address).await.unwrap();
                result = call(connector, address, &path).await;
            }
            match result.as_ref().map_err(Status::code) {
                Err(Code::Unauthenticated | Code::PermissionDenied) => {}
                // The service has received the call, and may dislike the empty request.
                Ok(()) | Err(Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition) => {
                    table += &format!(" {name}");
                }
                Err(Code::Unimplemented) => panic!("{path} has no rule"),
                Err(_) => panic!("{path} as {name}: {result:?}"),
            }
        }
        table += "\n";
    }
    expect_test::expect![[r#"
        /grpc.health.v1.Health/Check: plaintext anonymous viewer submitter admin autoscaler worker coordinator
        /grpc.health.v1.Health/Watch: plaintext anonymous viewer submitter admin autoscaler worker coordinator
        /grpc.reflection.v1.ServerReflection/ServerReflectionInfo: viewer submitter admin autoscaler worker coordinator
        /grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo: viewer submitter admin autoscaler worker coordinator
        /muster.v1.Access/Audit: admin
        /muster.v1.Access/CreateToken: admin autoscaler coordinator
        /muster.v1.Access/Join: anonymous viewer submitter admin autoscaler worker coordinator
        /muster.v1.Access/ListTokens: admin
        /muster.v1.Access/Renew: viewer submitter admin autoscaler worker coordinator
        /muster.v1.Access/Revoke: admin
        /muster.v1.Access/SyncAuthority: coordinator
        /muster.v1.Access/WhoAmI: viewer submitter admin autoscaler worker coordinator
        /muster.v1.Clients/AbandonState: submitter admin
        /muster.v1.Clients/Curves: viewer submitter admin coordinator
        /muster.v1.Clients/DrainNode: admin autoscaler
        /muster.v1.Clients/Events: viewer submitter admin
        /muster.v1.Clients/ListJobs: viewer submitter admin autoscaler coordinator
        /muster.v1.Clients/ListNodes: viewer submitter admin autoscaler coordinator
        /muster.v1.Clients/Logs: viewer submitter admin coordinator
        /muster.v1.Clients/ScaleJob: submitter admin
        /muster.v1.Clients/SetPolicy: admin
        /muster.v1.Clients/ShowJob: viewer submitter admin autoscaler coordinator
        /muster.v1.Clients/ShowLedger: viewer submitter admin
        /muster.v1.Clients/ShowPolicy: viewer submitter admin
        /muster.v1.Clients/ShowUsage: viewer submitter admin coordinator
        /muster.v1.Clients/StopJob: submitter admin
        /muster.v1.Clients/SubmitJob: submitter admin
        /muster.v1.Clients/SubmitJobs: submitter admin
        /muster.v1.Clients/TellStacks: submitter admin
        /muster.v1.Clients/UpdateJob: submitter admin
        /muster.v1.Clients/WaitJobs: viewer submitter admin
        /muster.v1.Coordinators/Exchange: coordinator
        /muster.v1.Coordinators/Offer: coordinator
        /muster.v1.Coordinators/Send: coordinator
        /muster.v1.Exec/Forward: submitter admin
        /muster.v1.Exec/ReadInput: worker
        /muster.v1.Exec/Run: submitter admin
        /muster.v1.Exec/WriteOutput: worker
        /muster.v1.Files/Delete: coordinator
        /muster.v1.Files/DiskUse: viewer submitter admin
        /muster.v1.Files/DrainIdleWorker: admin autoscaler
        /muster.v1.Files/Get: submitter admin worker
        /muster.v1.Files/Has: submitter admin
        /muster.v1.Files/Hold: worker
        /muster.v1.Files/List: coordinator
        /muster.v1.Files/Locate: worker
        /muster.v1.Files/OnlyCopies: admin autoscaler
        /muster.v1.Files/PlanRetention: admin
        /muster.v1.Files/Pull: coordinator
        /muster.v1.Files/Put: submitter admin worker
        /muster.v1.Files/Read: coordinator
        /muster.v1.Files/Relay: worker
        /muster.v1.Files/RemoveJobs: submitter admin
        /muster.v1.Files/RemoveWorker: admin autoscaler
        /muster.v1.Files/ReportPools: admin autoscaler
        /muster.v1.Operators/Backup: admin
        /muster.v1.Operators/ChangeGroup: admin
        /muster.v1.Operators/Group: viewer submitter admin autoscaler coordinator
        /muster.v1.Operators/TestHooks: admin
        /muster.v1.Operators/Transfer: admin
        /muster.v1.Workers/Bulk: worker
        /muster.v1.Workers/Control: worker
        /muster.v1.Access/RotateCa: admin
    "#]]
    .assert_eq(&table);
    let unlisted = call(&callers[4].1, address, "/muster.v1.Clients/Unlisted").await;
    assert_eq!(unlisted.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn worker_registers_only_under_its_own_name() {
    let cluster = Cluster::secure(BINARY, &[]);
    let endpoint = address::endpoint(cluster.address()).unwrap();
    let channel = join(&cluster, Role::Worker).await.connect_lazy(&endpoint);
    let hello = v1::WorkerHello {
        worker: Some(v1::RegisterWorker {
            worker: "gpu-7".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let message = Some(v1::from_worker::Message::Hello(hello));
    let messages = tokio_stream::once(v1::FromWorker { message });
    let refusal = WorkersClient::new(channel)
        .control(messages)
        .await
        .unwrap_err();
    assert!(
        refusal.message().contains("belongs to worker ada"),
        "{refusal:?}"
    );
}

#[tokio::test]
async fn certificate_from_the_ca_grants_nothing_without_a_registered_key() {
    let cluster = Cluster::secure(BINARY, &[]);
    // A copy of the CA with a new member key, as on the disk of a removed member.
    let keys = Keyring::folder_in(&cluster.data());
    let copy = cluster.sandbox.path().join("copy");
    for member in [1, 999] {
        let data = copy.join(member.to_string());
        Keyring::open_or_create(&data, member).unwrap();
        for file in keys.read_dir().unwrap().map(Result::unwrap) {
            if file.file_name() != "member.pem" {
                std::fs::copy(
                    file.path(),
                    Keyring::folder_in(&data).join(file.file_name()),
                )
                .unwrap();
            }
        }
        let connector = Connector::with_keyring(Arc::new(Keyring::open(&data).unwrap().unwrap()));
        for method in ["CreateToken", "Renew"] {
            let refusal = call(
                &connector,
                cluster.address(),
                &format!("/muster.v1.Access/{method}"),
            )
            .await;
            assert_eq!(refusal.unwrap_err().code(), Code::Unauthenticated);
        }
    }
}

#[tokio::test]
async fn token_of_a_user_authorizes_calls_until_it_is_revoked() {
    let cluster = Cluster::secure(BINARY, &[]);
    let client = |role| {
        let token: JoinToken = cluster.token(role, &[]).parse().unwrap();
        let connector = Connector::default().acting_as(&token);
        let addresses = vec![cluster.address.clone()];
        Client::with_connector(addresses, Options::default(), connector).unwrap()
    };
    let refusal = client("worker").who_am_i().await.unwrap_err().to_string();
    assert!(refusal.contains("can only be used to join"), "{refusal}");
    cluster.submit("small.toml", &[]);
    let viewer = client("viewer");
    let mut events = viewer.events("digits", 0, true);
    assert!(events.next().await.unwrap().is_some());
    let _ = cluster.run_ok(&["token", "revoke", "--user", "viewer"]);
    let refusal = events.next().await.unwrap_err().to_string();
    assert!(refusal.contains("was revoked"), "{refusal}");
}

#[test]
fn submitter_reaches_only_their_own_jobs_and_the_audit_log_shows_the_attempts() {
    let cluster = Cluster::secure(BINARY, &[]);
    for (user, role) in [
        ("ada", "submitter"),
        ("bob", "submitter"),
        ("eve", "viewer"),
    ] {
        cluster.log_in(user, role);
    }
    let stdout = |user, arguments: &[&str]| {
        let output = run_as(&cluster, user, arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // The client claims the Unix user of the tests, and the server ignores that.
    stdout("ada", &["submit", "small.toml"]);
    stdout("bob", &["submit", "small.toml", "--set", "name=other"]);
    assert_eq!(cluster.json(&["show", "digits", "--json"])["owner"], "ada");
    let commands: [&[&str]; 10] = [
        &["cancel", "digits"],
        &["scale", "digits", "2"],
        &["cancel", "ada/digits"],
        &["job", "abandon-state", "digits"],
        &["show", "digits"],
        &["logs", "digits"],
        &["logs", "digits", "--events"],
        &["ledger", "digits"],
        &["metrics", "digits"],
        &["stacks", "digits"],
    ];
    for command in commands {
        assert_refused(&run_as(&cluster, "bob", command), "belongs to another user");
    }
    let listed = stdout("bob", &["ps"]);
    assert!(
        listed.contains("other") && !listed.contains("digits"),
        "{listed}"
    );
    assert_eq!(stdout("eve", &["ps", "--json"]).lines().count(), 2);
    assert_refused(
        &run_as(&cluster, "eve", &["cancel", "digits"]),
        "viewer eve is not allowed to call StopJob, which requires the role submitter or admin",
    );
    // Not even an admin's submission continues another user's job.
    assert!(
        cluster
            .run_ok(&["submit", "small.toml"])
            .contains("job digits@")
    );
    stdout("ada", &["cancel", "digits"]);

    let audit = cluster.run_ok(&["audit", "--json"]);
    let records = audit
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let records =
        records.filter(|record| record["role"] == "submitter" && record["action"] != "join");
    let field = |record: &serde_json::Value, name| record[name].as_str().unwrap().to_owned();
    let lines: Vec<String> = records
        .map(|record| {
            ["name", "action", "target", "result"]
                .map(|name| field(&record, name))
                .join(" ")
        })
        .collect();
    let expected = [
        "ada submit digits accepted",
        "bob submit other accepted",
        "bob cancel digits refused",
        "bob scale digits to 2 refused",
        "bob cancel digits@ada refused",
        "ada cancel digits accepted",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn autoscaler_creates_only_single_use_tokens_for_new_workers() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    cluster.log_in("scaler", "autoscaler");
    cluster.start_secure_worker("online", &[]);
    cluster.wait_for_workers(1);
    let create = |options: &str| {
        let line = format!("token create --role {options}");
        run_as(&cluster, "scaler", &Vec::from_iter(line.split(' ')))
    };
    for options in [
        "admin --user scaler",
        "autoscaler",
        "coordinator --name 2",
        "worker",
        "worker --name new --uses 2",
        "worker --name new --ttl 8d",
        "worker --name new --ttl never",
    ] {
        assert_refused(&create(options), "an autoscaler may create only");
    }
    assert_refused(&create("worker --name online"), "is online");
    assert!(create("worker --name new").status.success());
}
