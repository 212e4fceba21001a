//! The copies of states and mean gradients in a rank's memory, and their transfer between ranks.
//! They serve as shadow copies, as checkpoint files, and as the state for a joining group.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_cluster::ids::RankId;
use muster_proto::v1;
use muster_trainer::checkpoint::Bytes;
use muster_trainer::group::{Buffer, GroupProgram};

use super::action::{Source, Transfer};
use super::pacing::{Pacing, Urgency};
use super::status::{CopyInfo, CopyKind, CopySet};
use crate::error::{RankError, rank_error};
use crate::process::Links;

/// The most bytes of a copy in one message.
const CHUNK_BYTES: usize = 1 << 20;

/// The last byte of a message that the receiver must acknowledge. That of the others is 0.
const ENDS_WINDOW: u8 = 1;

#[derive(Debug, Default)]
pub(super) struct Copies {
    held: BTreeMap<(CopySet, u32), Held>,
    /// The buffers of dropped copies, with their kind and position. Reusing one for the same
    /// purpose avoids page faults, and lets the program keep it mapped and pinned.
    spare: Vec<((CopyKind, u32), Box<dyn Buffer>)>,
    pacing: Pacing,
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
        (transfers, urgency): (&[Transfer], Urgency),
        rank: usize,
        links: &mut impl Links,
        program: &mut dyn GroupProgram,
        now: impl Fn() -> Duration,
        on_error: impl Fn(muster_collective::Error) -> RankError,
    ) -> Result<(), RankError> {
        let transfers = self
            .share(transfers, rank, links, program)
            .await
            .map_err(&on_error)?;
        let mut outgoing = Vec::new();
        let mut incoming = Vec::new();
        for Transfer { from, to, copy, .. } in transfers {
            if *from == rank {
                outgoing.push(Outgoing {
                    to: RankId(*to as u32),
                    bytes: self.read(copy.set, copy.position)?,
                    num_sent: 0,
                });
            } else {
                incoming.push(Incoming {
                    from: RankId(*from as u32),
                    info: copy.clone(),
                    buffer: self.buffer(copy.set.kind, copy.position, program)?,
                    num_received: 0,
                });
            }
        }
        let start = now();
        let mut num_sent = 0;
        loop {
            outgoing.retain(|copy| copy.num_sent < copy.bytes.len());
            let unfinished = incoming.iter_mut();
            let unfinished = unfinished.filter(|copy| copy.num_received < copy.info.bytes);
            let unfinished: Vec<_> = unfinished.collect();
            if outgoing.is_empty() && unfinished.is_empty() {
                break;
            }
            let window_start = now();
            let window_bytes = self.pacing.window_bytes(urgency, num_sent == 0);
            for copy in &mut outgoing {
                num_sent += copy.send(window_bytes, links).await.map_err(&on_error)?;
            }
            for copy in unfinished {
                copy.receive(links, &on_error).await?;
            }
            for copy in &outgoing {
                links.recv(copy.to).await.map_err(&on_error)?;
            }
            if !outgoing.is_empty() {
                self.pacing
                    .record_window(window_bytes, now() - window_start);
            }
        }
        self.pacing
            .record_transfer(urgency, num_sent, now() - start);
        for copy in incoming {
            self.insert(copy.info, copy.buffer);
        }
        Ok(())
    }
}

/// A copy that is being sent.
struct Outgoing {
    to: RankId,
    bytes: Bytes,
    num_sent: usize,
}

impl Outgoing {
    /// Sends the next window, and returns its length.
    async fn send(
        &mut self,
        window_bytes: u64,
        links: &mut impl Links,
    ) -> Result<u64, muster_collective::Error> {
        let start = self.num_sent;
        let end = self.bytes.len().min(start + window_bytes as usize);
        for chunk in self.bytes[start..end].chunks(CHUNK_BYTES) {
            self.num_sent += chunk.len();
            let marker = if self.num_sent == end { ENDS_WINDOW } else { 0 };
            links.send(self.to, [chunk, &[marker]].concat()).await?;
        }
        Ok((end - start) as u64)
    }
}

/// A copy that is being received.
struct Incoming {
    from: RankId,
    info: CopyInfo,
    buffer: Box<dyn Buffer>,
    num_received: u64,
}

impl Incoming {
    /// Receives and acknowledges the next window.
    async fn receive(
        &mut self,
        links: &mut impl Links,
        on_error: &impl Fn(muster_collective::Error) -> RankError,
    ) -> Result<(), RankError> {
        let mut marker = None;
        while marker != Some(ENDS_WINDOW) {
            let mut chunk = links.recv(self.from).await.map_err(on_error)?;
            marker = chunk.pop();
            let written = self.buffer.write(self.num_received, &chunk);
            written.map_err(|error| rank_error(&error))?;
            self.num_received += chunk.len() as u64;
        }
        links.send(self.from, vec![1]).await.map_err(on_error)
    }
}
