//! Counts the links and transfers of 1,024 ranks on machines with eight each.

use muster_cluster::job::GroupSpec;
use muster_collective::DirectPeers;

use super::*;
use crate::groups::grid::Grid;
use crate::groups::status::{CopyInfo, CopyKind, Status};

const NUM_RANKS: usize = 1024;
const RANKS_PER_MACHINE: usize = 8;

fn spec(size: u32) -> GroupSpec {
    GroupSpec {
        size,
        has_shadows: true,
        is_elastic: false,
        has_strict_order: false,
    }
}

fn state(group_size: u32) -> CopySet {
    CopySet {
        step: 0,
        group_size,
        kind: CopyKind::State,
    }
}

/// Returns the transfers of each round until all `receivers` have the copy of their position.
/// `holders` has the rank that starts with each position.
fn rounds(holders: &[usize], receivers: std::ops::Range<usize>) -> Vec<Vec<Transfer>> {
    let size = holders.len() as u32;
    let set = state(size);
    let mut statuses = vec![Status::default(); NUM_RANKS];
    for (rank, status) in statuses.iter_mut().enumerate() {
        status.contact.host = (rank / RANKS_PER_MACHINE).to_string();
    }
    for (holder, position) in holders.iter().zip(0..) {
        statuses[*holder].copies.push(CopyInfo {
            set,
            position,
            bytes: 1,
            trace: String::new(),
        });
    }
    let need = |rank: usize| Need {
        rank,
        set,
        position: rank as u32 % size,
    };
    let needs: Vec<Need> = receivers.map(need).collect();
    let mut rounds = Vec::new();
    loop {
        let survey = Survey::new(&statuses, spec(size));
        let transfers = plan(&survey, &needs);
        if transfers.is_empty() {
            assert!((needs.iter()).all(|need| survey.has_copy(need.rank, set, need.position)));
            return rounds;
        }
        assert!((transfers.iter()).all(|it| survey.grid.links(it.from, it.to)));
        for transfer in &transfers {
            statuses[transfer.to].copies.push(transfer.copy.clone());
        }
        rounds.push(transfers);
    }
}

#[test]
fn rank_is_linked_with_its_group_and_its_column() {
    let DirectPeers::Only(peers) = Grid::new(spec(8), NUM_RANKS).peers(100) else {
        panic!("all pairs are linked");
    };
    assert_eq!(peers.len(), 7 + 127);
}

#[test]
fn holders_of_the_state_double_in_each_round() {
    let rounds = rounds(&[0, 1, 2, 3, 4, 5, 6, 7], 0..NUM_RANKS);
    let sizes: Vec<usize> = rounds.iter().map(Vec::len).collect();
    assert_eq!(sizes, [8, 16, 32, 64, 128, 256, 512]);
    for transfers in rounds {
        let senders: BTreeSet<usize> = transfers.iter().map(|it| it.from).collect();
        assert_eq!(senders.len(), transfers.len());
    }
}

#[test]
fn groups_on_one_machine_share_a_copy_at_once() {
    let [transfers] = &rounds(&[0, 1], 0..RANKS_PER_MACHINE)[..] else {
        panic!("there are several rounds");
    };
    assert!(transfers.iter().all(|transfer| transfer.is_local));
}

#[test]
fn copy_outside_the_row_and_the_column_passes_through_the_corner() {
    let routes = |transfers: &Vec<Transfer>| transfers.iter().map(|it| (it.from, it.to)).collect();
    let rounds: Vec<Vec<_>> = rounds(&[101, 201], 0..2).iter().map(routes).collect();
    assert_eq!(rounds, [vec![(101, 1), (201, 1)], vec![(1, 0)]]);
}
