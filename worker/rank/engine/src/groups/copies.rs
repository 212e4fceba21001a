//! The copies of states and mean gradients in a rank's memory, and their transfer between ranks.
//! They serve as shadow copies, as checkpoint files, and as the state for a joining group.

use std::collections::BTreeMap;

use muster_cluster::ids::RankId;
use muster_proto::v1;
use muster_trainer::checkpoint::Bytes;
use muster_trainer::group::{Buffer, GroupProgram};

use super::action::Transfer;
use super::status::{CopyInfo, CopyKind, CopySet};
use crate::error::{RankError, rank_error};
use crate::process::Links;

/// The size of a message.
const CHUNK_BYTES: u64 = 1 << 20;

/// The number of messages per acknowledgement. It bounds the queue of a slow receiver.
const WINDOW: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Copies {
    held: BTreeMap<(CopySet, u32), (CopyInfo, Box<dyn Buffer>)>,
    /// The buffers of the copies that were dropped last. Reusing them avoids page faults.
    spare: Vec<(CopyKind, Box<dyn Buffer>)>,
}

impl Copies {
    pub(super) fn list(&self) -> Vec<CopyInfo> {
        self.held.values().map(|(info, _)| info.clone()).collect()
    }

    /// Returns the states that the copies can restore.
    pub(super) fn restorable(&self) -> Vec<v1::ShadowCopy> {
        let describe = |&(set, position): &(CopySet, u32)| {
            let kind = CopyKind::State;
            let has_state = self.held.contains_key(&(CopySet { kind, ..set }, position));
            has_state.then_some(v1::ShadowCopy {
                step: set.step + u64::from(set.kind == CopyKind::Mean),
                position,
                group_size: set.group_size,
            })
        };
        self.held.keys().filter_map(describe).collect()
    }

    pub(super) fn path(&self, set: CopySet, position: u32) -> Option<String> {
        let (_, buffer) = self.held.get(&(set, position))?;
        Some(buffer.path())
    }

    /// Returns a copy that this rank has listed in the current round.
    pub(super) fn read(&self, set: CopySet, position: u32) -> Result<Bytes, RankError> {
        let (info, buffer) = &self.held[&(set, position)];
        buffer.read(info.bytes).map_err(|error| rank_error(&error))
    }

    pub(super) fn insert(&mut self, info: CopyInfo, buffer: Box<dyn Buffer>) {
        self.held.insert((info.set, info.position), (info, buffer));
    }

    /// Drops the copies of the steps before `step`.
    pub(super) fn drop_before(&mut self, step: u64) {
        let held = std::mem::take(&mut self.held).into_iter();
        let (old, current): (BTreeMap<_, _>, _) = held.partition(|((set, _), _)| set.step < step);
        self.held = current;
        self.spare = old
            .into_values()
            .map(|(info, buffer)| (info.set.kind, buffer))
            .collect();
    }

    /// Returns a buffer for a new copy.
    pub(super) fn buffer(
        &mut self,
        kind: CopyKind,
        program: &mut dyn GroupProgram,
    ) -> Result<Box<dyn Buffer>, RankError> {
        let mut spare = self.spare.iter();
        match spare.position(|(other, buffer)| *other == kind && !buffer.is_borrowed()) {
            Some(index) => Ok(self.spare.swap_remove(index).1),
            None => program.new_buffer().map_err(|error| rank_error(&error)),
        }
    }

    /// Carries out the part of `rank` in `transfers`. All transfers advance together, and a rank
    /// sends before it receives, so that a cycle of them cannot deadlock.
    pub(super) async fn exchange(
        &mut self,
        transfers: &[Transfer],
        rank: usize,
        links: &mut impl Links,
        program: &mut dyn GroupProgram,
        on_error: impl Fn(muster_collective::Error) -> RankError,
    ) -> Result<(), RankError> {
        let mut outgoing = Vec::new();
        let mut incoming = Vec::new();
        for Transfer { from, to, copy } in transfers {
            if *from == rank {
                outgoing.push((
                    RankId(*to as u32),
                    copy,
                    self.read(copy.set, copy.position)?,
                ));
            } else if *to == rank {
                incoming.push((
                    RankId(*from as u32),
                    copy,
                    self.buffer(copy.set.kind, program)?,
                ));
            }
        }
        let num_chunks = |copy: &CopyInfo| copy.bytes.div_ceil(CHUNK_BYTES);
        let longest = transfers
            .iter()
            .map(|transfer| num_chunks(&transfer.copy))
            .max();
        for first in (0..longest.unwrap_or_default()).step_by(WINDOW as usize) {
            let offsets = |copy: &CopyInfo| {
                (first..num_chunks(copy).min(first + WINDOW)).map(|chunk| chunk * CHUNK_BYTES)
            };
            for (to, copy, bytes) in &outgoing {
                for offset in offsets(copy) {
                    let chunk =
                        &bytes[offset as usize..copy.bytes.min(offset + CHUNK_BYTES) as usize];
                    links.send(*to, chunk.to_vec()).await.map_err(&on_error)?;
                }
            }
            for (from, copy, buffer) in &mut incoming {
                for offset in offsets(copy) {
                    let chunk = links.recv(*from).await.map_err(&on_error)?;
                    buffer
                        .write(offset, &chunk)
                        .map_err(|error| rank_error(&error))?;
                }
                links.send(*from, vec![1]).await.map_err(&on_error)?;
            }
            for (to, ..) in &outgoing {
                links.recv(*to).await.map_err(&on_error)?;
            }
        }
        for (_, copy, buffer) in incoming {
            self.insert(copy.clone(), buffer);
        }
        Ok(())
    }
}
