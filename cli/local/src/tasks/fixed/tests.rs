//! Tests of the rendezvous, with tasks on the loopback interface.

use std::process::ExitCode;

use muster_client::{Client, Connector, Options};
use muster_security::SharedSecret;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::*;
use crate::tasks::WorkerSettings;

fn trust() -> Trust {
    Trust::Token(SharedSecret::from_random([7; 32]))
}

fn task(number: u32, ports: &[u16]) -> Task {
    Task {
        number,
        num_tasks: 3,
        local_index: 0,
        step: "7.0".to_owned(),
        hosts: vec!["127.0.0.1".to_owned()],
        ports: ports.to_vec(),
    }
}

/// Returns ports that were free a moment ago.
async fn ports() -> Vec<u16> {
    let listeners = [
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
    ];
    listeners
        .map(|listener| listener.local_addr().unwrap().port())
        .to_vec()
}

async fn open_first(ports: &[u16]) -> Rendezvous {
    let state = Path::new("/dev/null");
    open(&task(0, ports), trust(), state, Duration::ZERO)
        .await
        .unwrap()
}

/// Joins the run, and returns its final state.
async fn final_state(task: Task) -> RunState {
    let (admission, _) = connect(&task, &trust(), &[]).await.unwrap();
    let mut connection = admission.connection;
    connection.send(&"worker").await.unwrap();
    loop {
        let state: RunState = connection.receive().await.unwrap();
        if state.code.is_some() {
            return state;
        }
    }
}

#[tokio::test]
async fn rendezvous_succeeds_if_the_first_port_is_taken() {
    let ports = ports().await;
    let other_server = TcpListener::bind(("0.0.0.0", ports[0])).await.unwrap();
    let other_task = tokio::spawn(async move {
        // Accept connections and close them immediately.
        while other_server.accept().await.is_ok() {}
    });
    let settings = WorkerSettings {
        join: vec!["10.0.0.1:4600".to_owned()],
        slots: 2,
        threads: 4,
        ..WorkerSettings::default()
    };
    let others = [1, 2].map(|number| tokio::spawn(final_state(task(number, &ports))));
    let rendezvous = open_first(&ports).await;
    assert!(rendezvous.host().await.unwrap().is_loopback());
    let join = settings.join.clone();
    let plaintext = Connector::default();
    let client = Client::with_connector(join, Options::default(), plaintext).unwrap();
    rendezvous.send_worker_settings(settings.clone(), &client);
    rendezvous.finish(&Ok(ExitCode::from(130))).await;
    assert!(rendezvous.state.is_closed());
    for other in others {
        let state = other.await.unwrap();
        assert_eq!(state.code, Some(130));
        assert_eq!(state.settings.as_ref(), Some(&settings));
    }
    other_task.abort();
}

#[tokio::test]
async fn unknown_callers_neither_join_nor_delay_the_tasks() {
    let ports = ports().await;
    let rendezvous = open_first(&ports).await;
    let mut unknown_callers = Vec::new();
    for bytes in [&b""[..], b"{", b"\"7.0\"\n", &[0xff; 5000]].repeat(75) {
        let mut stream = TcpStream::connect(("127.0.0.1", ports[0])).await.unwrap();
        let _ = stream.write_all(bytes).await;
        unknown_callers.push(stream);
    }
    let refused = connect(&task(1, &ports), &Trust::Anyone, &[]).await;
    let error = refused.err().unwrap().text;
    assert!(error.contains("but not on this node"), "{error}");
    assert!(rendezvous.gpus.borrow().is_empty());
    let others = [1, 2].map(|number| tokio::spawn(final_state(task(number, &ports))));
    rendezvous.finish(&Ok(ExitCode::SUCCESS)).await;
    for other in others {
        assert_eq!(other.await.unwrap().code, Some(0));
    }
}

#[tokio::test]
async fn early_failure_stops_all_tasks() {
    let ports = ports().await;
    let rendezvous = open_first(&ports).await;
    let others = [1, 2].map(|number| tokio::spawn(final_state(task(number, &ports))));
    rendezvous
        .finish(&Err(Failure::bad_input("a misspelt key")))
        .await;
    for other in others {
        let state = other.await.unwrap();
        assert_eq!((state.code, state.settings), (Some(2), None));
    }
}

#[tokio::test]
async fn task_rejoins_only_the_first_task_that_admitted_it() {
    let ports = ports().await;
    let _rendezvous = open_first(&ports).await;
    let task = task(1, &ports);
    let (admission, address) = connect(&task, &trust(), &[]).await.unwrap();
    let mut place = admission.place;
    let same = redial(&task, &trust(), address, place.clone()).await;
    assert!(matches!(same, Redial::Admitted(_)));
    place.first.id.push('0');
    let other = redial(&task, &trust(), address, place).await;
    assert!(matches!(other, Redial::Refused(_)));
}
