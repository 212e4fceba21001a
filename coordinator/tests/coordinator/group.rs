//! In-process tests of the coordinators' Raft group with real sockets and disks. They cover
//! failover without losing acknowledged jobs; adding, removing and replacing members; and refusing
//! members of other groups.

use muster_proto::leader::redirect_address;
use muster_proto::v1;

use crate::common::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_jobs_survive_leader_failure() {
    let mut cluster = Cluster::new(3);
    let first = cluster.leader().await;
    for number in 0..20 {
        cluster.submit(&format!("before-{number}")).await;
    }
    cluster.kill(first).await;
    cluster.submit("after").await;
    assert_eq!(cluster.jobs().await.len(), 21);
    cluster.start(first);
    cluster.wait_for_convergence(&[1, 2, 3]).await;
    let stale = cluster.stale_jobs(first).await;
    assert_eq!(stale.len(), 21, "the restarted member has caught up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_refuses_requests_and_names_the_leader() {
    let cluster = Cluster::new(3);
    // A newly started member may not know the leader yet, and the leader may change.
    let named_leader = async |cluster: &Cluster, other: u64| {
        let mut client = cluster.client(other);
        let read = client.list_jobs(v1::ListJobsRequest::default()).await;
        read.err().and_then(|status| redirect_address(&status))
    };
    cluster
        .wait_until("the followers name the leader", async |cluster| {
            let leader = cluster.leader().await;
            for other in [1, 2, 3].into_iter().filter(|id| *id != leader) {
                if named_leader(cluster, other).await.as_deref() != Some(cluster.address(leader)) {
                    return false;
                }
            }
            true
        })
        .await;
    for id in [1, 2, 3] {
        let stale = cluster.stale_jobs(id).await;
        assert!(stale.is_empty(), "a stale read succeeds");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_check_finds_the_leader_before_and_after_failover() {
    let mut cluster = Cluster::new(3);
    let first = cluster.leader().await;
    cluster
        .wait_until("only the leader passes the health check", async |cluster| {
            cluster.healthy_leaders().await == [cluster.leader().await]
        })
        .await;
    cluster.kill(first).await;
    cluster
        .wait_until(
            "only the new leader passes the health check",
            async |cluster| {
                let healthy = cluster.healthy_leaders().await;
                healthy == [cluster.leader().await] && healthy != [first]
            },
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_retried_at_a_new_leader_is_applied_once() {
    let mut cluster = Cluster::new(3);
    let (first, reply) = cluster.submit("once").await;
    assert_eq!(reply.status(), v1::SubmitStatus::Queued);
    cluster.kill(first).await;
    let (_, retry) = cluster.submit("once").await;
    assert_eq!(
        retry.status(),
        v1::SubmitStatus::Queued,
        "the retry gets the original reply, not `already running`"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() {
    // On a busy machine, the successor may need a second election.
    const ATTEMPTS: usize = 5;
    let mut cluster = Cluster::new(3);
    let mut terms = Vec::new();
    while terms.len() < ATTEMPTS {
        cluster.wait_for_convergence(&[1, 2, 3]).await;
        let first = cluster.leader().await;
        let before = cluster.group(first).await.unwrap().term;
        cluster.stop(first).await;
        let second = cluster.leader().await;
        let after = cluster.group(second).await.unwrap().term;
        if after == before + 1 {
            return;
        }
        terms.push((before, after));
        cluster.start(first);
    }
    panic!("every shutdown was followed by an extra election: {terms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_disk_rejoins_with_a_new_id() {
    let mut cluster = Cluster::new(3);
    cluster.submit("a").await;
    cluster.wait_for_convergence(&[1, 2, 3]).await;
    cluster.wait_for_store_ids().await;
    let leader = cluster.leader().await;
    let lost = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(lost).await;
    cluster.wipe_disk(lost);
    cluster.start(lost);
    let reason = cluster.exit_error(lost).await;
    assert!(
        reason.contains("registered with a different disk"),
        "{reason}"
    );

    let remove = v1::ChangeGroupRequest {
        change: Some(v1::change_group_request::Change::Remove(lost)),
    };
    cluster.change(remove).await.unwrap();
    let reused_id = v1::AddMember {
        id: lost,
        address: "127.0.0.1:1".to_owned(),
    };
    let refused = cluster
        .change(v1::ChangeGroupRequest {
            change: Some(v1::change_group_request::Change::Add(reused_id)),
        })
        .await
        .unwrap_err();
    assert!(refused.message().contains("not used twice"), "{refused:?}");

    let new = cluster.join().await;
    assert_eq!(new, 4);
    let alive: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != lost).collect();
    cluster
        .wait_until("member 4 is a voter", async |cluster| {
            let leader = cluster.leader().await;
            let group = cluster.group(leader).await;
            group.is_some_and(|group| {
                let mut members = group.members.iter();
                members.any(|member| member.id == 4 && member.kind == "voter")
            })
        })
        .await;
    cluster.wait_for_convergence(&alive).await;
    assert_eq!(cluster.stale_jobs(4).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_rejects_linearizable_reads_and_membership_changes() {
    let mut cluster = Cluster::new(3);
    let (leader, _) = cluster.submit("a").await;
    cluster.wait_for_convergence(&[1, 2, 3]).await;
    for id in [1, 2, 3] {
        if id != leader {
            cluster.kill(id).await;
        }
    }
    cluster
        .wait_until("the remaining member has no leader", async |cluster| {
            let group = cluster.group(leader).await;
            group.is_some_and(|group| group.role != "leader" && group.leader == 0)
        })
        .await;
    let mut client = cluster.client(leader);
    let read = client
        .list_jobs(v1::ListJobsRequest::default())
        .await
        .unwrap_err();
    assert!(muster_proto::leader::is_not_leader(&read), "{read:?}");
    assert!(read.message().contains("majority"), "{read:?}");
    let change = v1::ChangeGroupRequest {
        change: Some(v1::change_group_request::Change::Remove(1)),
    };
    let change = cluster.operator(leader).change_group(change).await;
    let change = change.unwrap_err();
    assert!(change.message().contains("majority"), "{change:?}");
    assert_eq!(
        cluster.stale_jobs(leader).await.len(),
        1,
        "a stale read succeeds"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_different_peer_lists_refuse_each_other() {
    let mut cluster = Cluster::unstarted(3);
    cluster.start(1);
    cluster.start(2);
    cluster.set_different_peers(3);
    cluster.start(3);
    let reason = cluster.exit_error(3).await;
    assert!(reason.contains("--peers differ"), "{reason}");
    cluster.leader().await;
}
