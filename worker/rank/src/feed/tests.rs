//! Tests of the feed server, which replicates a rank's state to followers (standby processes). The
//! follower connects over the loopback interface.

use super::*;
use std::io::Write as _;
use std::net::Ipv4Addr;

use muster_collective::tcp::Token;
use muster_collective::tcp::channel::Reader;
use muster_rank_engine::ReducedVector;
use muster_rank_engine::applied_step::StepContext;
use muster_rank_engine::feed::{FeedRequest, Ticket};
use muster_trainer::{Metrics, ShardId, ShardMetadata};

const IDENTITY: FeedIdentity = FeedIdentity {
    credentials: Credentials {
        token: Token(*b"sixteen letters."),
        is_encrypted: true,
    },
    history: 3,
    process: 4,
    detect_timeout: Duration::from_millis(400),
};

fn applied_step(step: u64) -> Arc<AppliedStep> {
    let shard_metadata = ShardMetadata {
        shard: ShardId(0),
        metrics: Metrics::default().into(),
        digest: [1; 32],
        not_finite: None,
        payload: Vec::new(),
    };
    Arc::new(AppliedStep {
        step,
        vector: ReducedVector::Host(Arc::new(vec![0.5, 1.5])),
        metadata: vec![shard_metadata],
        context: StepContext {
            generation: 2,
            acked: (step, false),
            evaluation: None,
        },
    })
}

fn dial(address: SocketAddr, identity: FeedIdentity, to: u64) -> io::Result<Channel> {
    let hello = Hello {
        history: identity.history,
        from: 9,
        to,
    };
    let stream = TcpStream::connect(address)?;
    let timeout = Duration::from_secs(60);
    Channel::dial(
        stream,
        PROTOCOL,
        identity.credentials,
        hello.encode(),
        timeout,
    )
}

/// Reads the next frame that is not a heartbeat.
fn next_frame(stream: &mut Reader) -> Frame {
    loop {
        let frame = Frame::read(stream, ProcessId(9)).unwrap();
        if frame != Frame::Heartbeat {
            return frame;
        }
    }
}

#[test]
fn follower_receives_requested_data_or_a_refusal() {
    let (server, address) = FeedServer::start(Ipv4Addr::LOCALHOST.into(), IDENTITY, 2).unwrap();
    server.update(|feed| feed.reset_to(6));
    server.update(|feed| feed.push_step(6, &applied_step(6)));
    let Channel {
        mut reader,
        mut writer,
        ..
    } = dial(address, IDENTITY, 4).unwrap();
    // An idle server sends heartbeats.
    assert_eq!(
        Frame::read(&mut reader, ProcessId(9)).unwrap(),
        Frame::Heartbeat
    );
    let too_old = FeedRequest::Steps { from: 5 };
    Frame::Request(too_old).write(&mut writer).unwrap();
    assert_eq!(next_frame(&mut reader), Frame::Refused(too_old));
    Frame::Request(FeedRequest::Steps { from: 6 })
        .write(&mut writer)
        .unwrap();
    for step in [6, 7] {
        let expected = Frame::Step(StepHeader {
            step,
            num_values: 2,
            context: applied_step(step).context.clone(),
            metadata: applied_step(step).metadata.clone(),
        });
        assert_eq!(next_frame(&mut reader), expected);
        let values = wire::read_values(&mut reader, 2, |_| {}).unwrap();
        assert_eq!(values, [0.5, 1.5]);
        assert_eq!(next_frame(&mut reader), Frame::CaughtUp { step: step + 1 });
        if step == 6 {
            server.update(|feed| feed.push_step(7, &applied_step(7)));
        }
    }
    // A request for a part of the state stays pending until the ranks agree to serve it, or until
    // the process group changes.
    let ticket = Ticket {
        process: ProcessId(9),
        attempt: 1,
        part: 1,
        parts: 2,
    };
    Frame::Request(FeedRequest::State(ticket))
        .write(&mut writer)
        .unwrap();
    while server.update(|feed| feed.tickets()) != [ticket] {
        thread::yield_now();
    }
    server.update(Feed::on_new_world);
    while next_frame(&mut reader) != Frame::Refused(FeedRequest::State(ticket)) {}
    // Invalid bytes close the connection.
    writer.write_all(&[7; 400]).unwrap();
    while Frame::read(&mut reader, ProcessId(9)).is_ok() {}
}

#[test]
fn unknown_peers_are_refused_and_counted() {
    let (server, address) = FeedServer::start(Ipv4Addr::LOCALHOST.into(), IDENTITY, 2).unwrap();
    let with = |token, is_encrypted| FeedIdentity {
        credentials: Credentials {
            token,
            is_encrypted,
        },
        ..IDENTITY
    };
    let old_history = FeedIdentity {
        history: 2,
        ..IDENTITY
    };
    for (identity, to) in [
        (with(Token([0; 16]), true), 4),
        (with(IDENTITY.credentials.token, false), 4),
        (old_history, 4),
        (IDENTITY, 5),
    ] {
        assert!(dial(address, identity, to).is_err());
    }
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(&[b'G'; 80]).unwrap();
    while server.num_refused.load(Ordering::SeqCst) < 5 {
        thread::yield_now();
    }
    assert_eq!(server.num_refused.load(Ordering::SeqCst), 5);
}
