//! A coordinator serves the network without logins only with `--insecure`.

use muster_tests::{Cluster, Network};

use super::{BINARY, assert_refused};

#[test]
fn open_cluster_needs_insecure_on_a_network_address() {
    let test = "open_cluster_needs_insecure_on_a_network_address";
    let Some(_namespaces) = Network::enter(test) else {
        return;
    };
    let mut cluster = Cluster::without_processes(BINARY);
    cluster.start_coordinator();
    let _ = cluster.run_ok(&["submit", "--name=job", "--hold", "--", "true"]);
    let data = cluster.data();
    let refusal = |cluster: &Cluster, arguments: &[&str]| {
        let mut command = cluster.sandbox.muster();
        command.env("MUSTER_INSECURE", "0").args(arguments);
        command.output().unwrap()
    };
    let coordinator = ["coordinator", "--data", data.to_str().unwrap()];
    for (option, advice) in [
        ("--listen=0.0.0.0:0", "MUSTER_INSECURE=1"),
        ("--dashboard=0.0.0.0:0", "--secure to require a login"),
    ] {
        let output = refusal(&cluster, &[&coordinator[..], &[option]].concat());
        assert_refused(&output, advice);
    }
    let worker = ["worker", "--join", &cluster.address, "--metrics=0.0.0.0:0"];
    assert_refused(&refusal(&cluster, &worker), "--insecure");
    let peers = format!(
        "--peers=1=127.0.0.1:4601,2={},3=127.0.0.1:4603",
        cluster.address
    );
    let replacement = [
        "coordinator",
        "--data=other",
        "--listen=0.0.0.0:4601",
        "--id=1",
        &peers,
    ];
    assert_refused(&refusal(&cluster, &replacement), "is open");

    cluster.kill_coordinator();
    cluster.address = cluster.address.replace("127.0.0.1", "0.0.0.0");
    cluster.start_coordinator_with(&["--insecure"]);
    assert!(cluster.run_ok(&["ps"]).contains("job"));
}
