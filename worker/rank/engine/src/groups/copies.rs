//! The copies of states and mean gradients in a rank's memory, and their transfer between ranks.
//! They serve as shadow copies, as checkpoint files, and as the state for a joining group.

use std::collections::BTreeMap;

use muster_cluster::ids::RankId;
use muster_proto::v1;
use muster_trainer::checkpoint::Bytes;
use muster_trainer::group::{Buffer, GroupProgram};

use super::action::{Source, Transfer};
use super::status::{CopyInfo, CopyKind, CopySet};
use crate::error::{RankError, rank_error};
use crate::process::Links;

/// The size of a message.
const CHUNK_BYTES: u64 = 1 << 20;

/// The number of messages per acknowledgement. It bounds the queue of a slow receiver.
const WINDOW: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Copies {
    held: BTreeMap<(CopySet, u32), Held>,
    /// The buffers of dropped copies, with their kind and position. Reusing one for the same
    /// purpose avoids page faults, and lets the program keep it mapped and pinned.
    spare: Vec<((CopyKind, u32), Box<dyn Buffer>)>,
}

#[derive(Debug)]
struct Held {
    info: CopyInfo,
    buffer: Box<dyn Buffer>,
    /// Whether this rank has created the buffer, and may therefore reuse it.
    is_own: bool,
}

impl Copies {
    pub(super) fn list(&self) -> Vec<CopyInfo> {
        self.held.values().map(|held| held.info.clone()).collect()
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
        Some(self.held.get(&(set, position))?.buffer.path())
    }

    /// Returns a copy that this rank has listed in the current round.
    pub(super) fn read(&self, set: CopySet, position: u32) -> Result<Bytes, RankError> {
        let Held { info, buffer, .. } = &self.held[&(set, position)];
        buffer.read(info.bytes).map_err(|error| rank_error(&error))
    }

    pub(super) fn insert(&mut self, info: CopyInfo, buffer: Box<dyn Buffer>) {
        self.held.insert(
            (info.set, info.position),
            Held {
                info,
                buffer,
                is_own: true,
            },
        );
    }

    /// Drops the copies of the steps before `step`.
    pub(super) fn drop_before(&mut self, step: u64) {
        self.drop_if(|set| set.step < step);
    }

    /// Drops the incomplete sets that follow `source`. The group that computes them again may round
    /// differently, so its copies must not be mixed with these.
    pub(super) fn drop_after(&mut self, source: Source) {
        let last_kind = if source.has_mean {
            CopyKind::Mean
        } else {
            CopyKind::State
        };
        self.drop_if(|set| (set.step, set.kind) > (source.state.step, last_kind));
    }

    fn drop_if(&mut self, is_dropped: impl Fn(CopySet) -> bool) {
        let positions: Vec<u32> = self.held.keys().map(|(_, position)| *position).collect();
        self.spare
            .retain(|((_, position), _)| positions.contains(position));
        for ((set, position), held) in std::mem::take(&mut self.held) {
            if !is_dropped(set) {
                self.held.insert((set, position), held);
            } else if held.is_own {
                self.spare.push(((set.kind, position), held.buffer));
            }
        }
    }

    /// Returns a buffer for a new copy.
    pub(super) fn buffer(
        &mut self,
        kind: CopyKind,
        position: u32,
        program: &mut dyn GroupProgram,
    ) -> Result<Box<dyn Buffer>, RankError> {
        let mut spare = self.spare.iter();
        match spare
            .position(|(purpose, buffer)| *purpose == (kind, position) && !buffer.is_borrowed())
        {
            Some(index) => Ok(self.spare.swap_remove(index).1),
            None => program.new_buffer().map_err(|error| rank_error(&error)),
        }
    }

    /// Lets the receivers of local transfers open the senders' buffers. Returns the transfers of
    /// `rank` that remain.
    async fn share<'a>(
        &mut self,
        transfers: &'a [Transfer],
        rank: usize,
        links: &mut impl Links,
        program: &mut dyn GroupProgram,
    ) -> Result<Vec<&'a Transfer>, muster_collective::Error> {
        let own = transfers
            .iter()
            .filter(|it| it.from == rank || it.to == rank);
        let (local, mut remaining): (Vec<&Transfer>, Vec<_>) = own.partition(|it| it.is_local);
        let (outgoing, incoming): (Vec<&Transfer>, Vec<_>) =
            local.into_iter().partition(|it| it.from == rank);
        for Transfer { to, copy, .. } in &outgoing {
            let handle = self.held[&(copy.set, copy.position)].buffer.handle();
            links.send(RankId(*to as u32), handle.into_bytes()).await?;
        }
        for transfer in incoming {
            let sender = RankId(transfer.from as u32);
            let handle = links.recv(sender).await?;
            let opened = program.open_buffer(&String::from_utf8_lossy(&handle));
            links.send(sender, vec![u8::from(opened.is_some())]).await?;
            let Some(buffer) = opened else {
                remaining.push(transfer);
                continue;
            };
            let info = transfer.copy.clone();
            self.held.insert(
                (info.set, info.position),
                Held {
                    info,
                    buffer,
                    is_own: false,
                },
            );
        }
        for transfer in outgoing {
            let is_opened = links.recv(RankId(transfer.to as u32)).await? == [1];
            if !is_opened {
                remaining.push(transfer);
            }
        }
        Ok(remaining)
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
        let transfers = self
            .share(transfers, rank, links, program)
            .await
            .map_err(&on_error)?;
        let mut outgoing = Vec::new();
        let mut incoming = Vec::new();
        for Transfer { from, to, copy, .. } in transfers.iter().copied() {
            if *from == rank {
                outgoing.push((
                    RankId(*to as u32),
                    copy,
                    self.read(copy.set, copy.position)?,
                ));
            } else {
                incoming.push((
                    RankId(*from as u32),
                    copy,
                    self.buffer(copy.set.kind, copy.position, program)?,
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
            let unfinished = incoming
                .iter_mut()
                .filter(|(_, copy, _)| first < num_chunks(copy));
            for (from, copy, buffer) in unfinished {
                for offset in offsets(copy) {
                    let chunk = links.recv(*from).await.map_err(&on_error)?;
                    buffer
                        .write(offset, &chunk)
                        .map_err(|error| rank_error(&error))?;
                }
                links.send(*from, vec![1]).await.map_err(&on_error)?;
            }
            for (to, ..) in outgoing
                .iter()
                .filter(|(_, copy, _)| first < num_chunks(copy))
            {
                links.recv(*to).await.map_err(&on_error)?;
            }
        }
        for (_, copy, buffer) in incoming {
            self.insert(copy.clone(), buffer);
        }
        Ok(())
    }
}
