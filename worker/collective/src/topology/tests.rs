//! Tests that the ranks' separate views of a topology agree, and that the number of links stays
//! small.

use muster_cluster::{Generation, History};
use proptest::prelude::*;

use super::*;
use crate::testing::topologies;

fn max_links(hosts: &[usize]) -> usize {
    let all = topologies(hosts, RADIX);
    all.iter().map(|one| one.peers().len()).max().unwrap_or(0)
}

proptest! {
    #[test]
    fn every_root_has_a_spanning_tree_that_all_ranks_agree_on(
        hosts in prop::collection::vec(0usize..5, 1..40), radix in prop::sample::select(&[2, 4, 8][..]),
    ) {
        let all = topologies(&hosts, radix);
        let ranks = || all[0].membership().ranks();
        for root in ranks() {
            let route = |rank: RankId| all[Membership::index(rank)].route(root);
            prop_assert_eq!((route(root).parent, &route(root).branch), (None, &(0..hosts.len())));
            let mut num_edges = 0;
            for rank in ranks() {
                let mut branch = vec![rank];
                for child in &route(rank).children {
                    prop_assert_eq!(route(child.rank).parent, Some(rank));
                    prop_assert_eq!(&route(child.rank).branch, &child.branch);
                    branch.extend(all[0].ranks(&child.branch));
                    num_edges += 1;
                }
                let mut expected = all[0].ranks(&route(rank).branch).to_vec();
                branch.sort_unstable();
                expected.sort_unstable();
                prop_assert_eq!(branch, expected);
            }
            prop_assert_eq!(num_edges, hosts.len() - 1);
        }
        let owners: BTreeSet<RankId> = (0..hosts.len()).map(|slot| all[0].owner(slot)).collect();
        prop_assert_eq!(owners.len(), hosts.len());
        prop_assert_eq!(all[0].owner(0), RankId(0));
    }
}

#[test]
fn links_per_rank_grow_with_the_logarithm_of_the_world_size() {
    let links = [1, 4, 8, 9, 17, 64, 65, 256].map(|size| max_links(&vec![0; size]));
    assert_eq!(links, [0, 3, 7, 5, 7, 14, 12, 17]);
}

#[test]
fn only_one_rank_per_host_sends_a_piece_to_another_host() {
    // Ranks are interleaved over four hosts, as they may be after recoveries.
    let hosts: Vec<usize> = (0..16).map(|rank| rank % 4).collect();
    let all = topologies(&hosts, RADIX);
    for root in all[0].membership().ranks() {
        let leaves_host = |(topology, host): &(&std::sync::Arc<Topology>, &usize)| {
            let parent = topology.route(root).parent;
            parent.is_some_and(|parent| hosts[Membership::index(parent)] != **host)
        };
        assert_eq!(all.iter().zip(&hosts).filter(leaves_host).count(), 3);
    }
    assert_eq!(max_links(&hosts), 6);
}

#[test]
fn invalid_options_are_rejected() {
    let membership = Membership {
        history: History(0),
        generation: Generation(0),
        rank: RankId(1),
        size: 2,
    };
    let only = |rank| TopologyOptions::new(membership, DirectPeers::Only([RankId(rank)].into()));
    let cases = [
        (only(0), 3, "3 addresses"),
        (only(1), 2, "rank 1 is not a peer"),
        (only(2), 2, "rank 2 is not a peer"),
        (
            TopologyOptions {
                radix: 3,
                ..only(0)
            },
            2,
            "radix",
        ),
        (
            Membership {
                size: 1,
                ..membership
            }
            .into(),
            1,
            "out of range",
        ),
    ];
    for (options, num_hosts, expected) in cases {
        let error = Topology::new(options, &vec![(); num_hosts]).expect_err("invalid");
        assert!(error.to_string().contains(expected), "{error}");
    }
}
