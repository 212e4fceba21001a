//! The state transfer that brings joining ranks up to date when a new process group connects. See
//! [`super`] for the message format.

use std::ops::Range;

use muster_cluster::ids::RankId;
use muster_cluster::state::CatchUp;
use muster_collective::Error;
use muster_proto::v1;
use muster_trainer::SharedValues;

use crate::applied_step::AppliedStep;
use crate::control::Received;
use crate::error::{RankError, fatal};
use crate::machine::Cause;
use crate::process::task::{OutgoingTransfer, TransferRequest};
use crate::process::{LifecyclePoint, Links, Process, part_range};
use crate::wire::{PartHeader, StepHeader, decode_records, encode_records};

/// One rank's side of the state transfer, after all ranks are connected.
pub(super) struct Exchange<'a, P> {
    pub(super) process: &'a P,
    pub(super) generation: u64,
    pub(super) last_step: Option<&'a AppliedStep>,
    pub(super) records: &'a [v1::StepRecord],
    pub(super) num_elements: usize,
    pub(super) num_state_values: usize,
    pub(super) passes_on_pieces: bool,
}

impl<P: Process> Exchange<'_, P> {
    /// Sends the data that other ranks are missing, then receives what this rank is missing.
    pub(super) async fn run(
        &self,
        links: &mut P::Links,
        outgoing: &[(RankId, OutgoingTransfer)],
        recovery: Option<&CatchUp>,
        request: TransferRequest,
    ) -> Result<Option<Received>, RankError> {
        for (to, transfer) in outgoing {
            self.process.reach(LifecyclePoint::Send).await;
            match transfer {
                OutgoingTransfer::Reduced(last_step) => {
                    self.send_reduced_gradient(links, *to, last_step).await?;
                }
                OutgoingTransfer::OnRequest { index, count } => {
                    self.serve_request(links, *to, *index, *count).await?;
                }
            }
        }
        let Some(recovery) = recovery else {
            return Ok(None);
        };
        self.process.reach(LifecyclePoint::Receive).await;
        match recovery {
            CatchUp::Reduced { from } => {
                let last_step = self.receive_reduced_gradient(links, *from).await?;
                let records = Vec::new();
                Ok(Some(Received::Reduced { last_step, records }))
            }
            CatchUp::State { from } => self.request_missing(links, from, request).await.map(Some),
        }
    }

    fn close_on_error(&self, error: &Error) -> RankError {
        let close = |control: &mut crate::Control<P::Links>| {
            control.on_collective_error(self.generation, error)
        };
        self.process.update(close)
    }

    fn close_with_reason(&self, reason: String) -> RankError {
        let cause = Cause {
            reason,
            ..Cause::default()
        };
        self.process
            .update(|control| control.machine().close(self.generation, cause));
        RankError::Closed
    }

    async fn send(
        &self,
        links: &mut P::Links,
        to: RankId,
        bytes: Vec<u8>,
    ) -> Result<(), RankError> {
        let sent = links.send(to, bytes).await;
        sent.map_err(|error| self.close_on_error(&error))
    }

    async fn recv(&self, links: &mut P::Links, from: RankId) -> Result<Vec<u8>, RankError> {
        let bytes = links.recv(from).await;
        bytes.map_err(|error| self.close_on_error(&error))
    }

    async fn send_vector(
        &self,
        links: &mut P::Links,
        to: RankId,
        values: &[f32],
    ) -> Result<(), RankError> {
        let sent = links.send_vector(to, values).await;
        sent.map_err(|error| self.close_on_error(&error))
    }

    async fn recv_vector(
        &self,
        links: &mut P::Links,
        from: RankId,
        len: usize,
    ) -> Result<Vec<f32>, RankError> {
        let values = links.recv_vector(from, len).await;
        values.map_err(|error| self.close_on_error(&error))
    }

    async fn send_reduced_gradient(
        &self,
        links: &mut P::Links,
        to: RankId,
        last_step: &AppliedStep,
    ) -> Result<(), RankError> {
        self.send(links, to, StepHeader::from_step(last_step).encode())
            .await?;
        let vector = last_step
            .vector
            .view()
            .host()
            .map_err(|error| fatal(&error))?;
        self.send_vector(links, to, &vector).await
    }

    async fn receive_reduced_gradient(
        &self,
        links: &mut P::Links,
        from: RankId,
    ) -> Result<AppliedStep, RankError> {
        let header = self.recv(links, from).await?;
        let vector = self.recv_vector(links, from, self.num_elements).await?;
        let step = StepHeader::decode(&header).map(|header| header.with_vector(vector));
        step.ok_or_else(|| {
            self.close_with_reason(format!("rank {from} sent an invalid step header"))
        })
    }

    async fn serve_request(
        &self,
        links: &mut P::Links,
        to: RankId,
        index: usize,
        count: usize,
    ) -> Result<(), RankError> {
        let records = || encode_records(self.records);
        loop {
            match TransferRequest::decode(&self.recv(links, to).await?) {
                Some(TransferRequest::Nothing) if index == 0 => {
                    return self.send(links, to, records()).await;
                }
                Some(TransferRequest::Nothing) => return Ok(()),
                Some(TransferRequest::Reduced) => match self.last_step {
                    None => self.send(links, to, vec![0]).await?,
                    Some(last_step) => {
                        self.send(links, to, vec![1]).await?;
                        self.send_reduced_gradient(links, to, last_step).await?;
                        return self.send(links, to, records()).await;
                    }
                },
                Some(TransferRequest::State) => {
                    let range = part_range(self.num_state_values, index, count);
                    return self.send_state_part(links, to, range).await;
                }
                None => {
                    return Err(self
                        .close_with_reason(format!("rank {to} sent an invalid transfer request")));
                }
            }
        }
    }

    /// Sends a range of the state in the pieces that the main task, which owns the state, provides.
    async fn send_state_part(
        &self,
        links: &mut P::Links,
        to: RankId,
        range: Range<usize>,
    ) -> Result<(), RankError> {
        let mut num_left = range.len();
        let mut records = self.records.to_vec();
        self.process
            .update(|control| control.request_state_part(self.generation, range));
        loop {
            let piece = self
                .process
                .wait(|control| control.poll_state_piece(self.generation));
            let (progress, slices) = piece.await.ok_or(RankError::Closed)?;
            let values = concatenate(slices);
            let header = PartHeader {
                attempt: 0,
                progress,
                num_values: values.len() as u64,
                acked: (0, false),
                records: std::mem::take(&mut records),
            };
            let message = [&hash(&values)[..], &header.encode()].concat();
            self.send(links, to, message).await?;
            self.send_vector(links, to, &values).await?;
            num_left -= values.len();
            if num_left == 0 {
                return Ok(());
            }
        }
    }

    async fn request_missing(
        &self,
        links: &mut P::Links,
        from: &[RankId],
        mut request: TransferRequest,
    ) -> Result<Received, RankError> {
        let Some(first) = from.first() else {
            return Err(
                self.close_with_reason("no rank is assigned to send the missing data".to_owned())
            );
        };
        if request == TransferRequest::Reduced {
            self.send(links, *first, vec![request as u8]).await?;
            if self.recv(links, *first).await? == [1] {
                let last_step = self.receive_reduced_gradient(links, *first).await?;
                let records = self.receive_records(links, *first).await?;
                for sender in &from[1..] {
                    self.send(links, *sender, vec![TransferRequest::Nothing as u8])
                        .await?;
                }
                return Ok(Received::Reduced { last_step, records });
            }
            request = TransferRequest::State;
        }
        for sender in from {
            self.send(links, *sender, vec![request as u8]).await?;
        }
        if request == TransferRequest::Nothing {
            let records = self.receive_records(links, *first).await?;
            return Ok(Received::Records(records));
        }
        self.receive_state(links, from).await
    }

    async fn receive_records(
        &self,
        links: &mut P::Links,
        from: RankId,
    ) -> Result<Vec<v1::StepRecord>, RankError> {
        let bytes = self.recv(links, from).await?;
        decode_records(&bytes)
            .ok_or_else(|| self.close_with_reason(format!("rank {from} sent invalid records")))
    }

    async fn receive_state(
        &self,
        links: &mut P::Links,
        from: &[RankId],
    ) -> Result<Received, RankError> {
        let mut state_progress = None;
        let mut records = Vec::new();
        let mut parts = (!self.passes_on_pieces).then(Vec::new);
        for (index, sender) in from.iter().enumerate() {
            let mut missing = part_range(self.num_state_values, index, from.len());
            loop {
                let (header, values) = self.receive_piece(links, *sender, missing.len()).await?;
                // All senders must be at the same step and must have read the same samples.
                if *state_progress.get_or_insert(header.progress) != header.progress {
                    return Err(self.close_on_bad_state(*sender));
                }
                // The senders' lists differ only in records that were acknowledged in the meantime.
                if header.records.len() > records.len() {
                    records = header.records;
                }
                let offset = missing.start;
                missing.start += values.len();
                match &mut parts {
                    Some(parts) => parts.push(values),
                    None => self.pass_on(offset, values).await?,
                }
                if missing.is_empty() {
                    break;
                }
            }
        }
        let progress = state_progress.ok_or_else(|| {
            self.close_with_reason("no rank is assigned to send the state".to_owned())
        })?;
        Ok(Received::State {
            progress,
            parts,
            records,
        })
    }

    /// Receives the next piece of a sender's part, of which `num_missing` values are left.
    async fn receive_piece(
        &self,
        links: &mut P::Links,
        sender: RankId,
        num_missing: usize,
    ) -> Result<(PartHeader, Vec<f32>), RankError> {
        let message = self.recv(links, sender).await?;
        let bad_state = || self.close_on_bad_state(sender);
        let (expected_hash, header) = message.split_first_chunk().ok_or_else(bad_state)?;
        let header = PartHeader::decode(header)
            .filter(|header| header.num_values <= num_missing as u64)
            .ok_or_else(bad_state)?;
        let len = header.num_values as usize;
        let values = self.recv_vector(links, sender, len).await?;
        if hash(&values) != *expected_hash {
            return Err(bad_state());
        }
        Ok((header, values))
    }

    /// Gives a piece of the state to the main task, which loads it while the next one arrives.
    async fn pass_on(&self, offset: usize, values: Vec<f32>) -> Result<(), RankError> {
        let mut piece = Some((offset, values));
        let is_passed = self
            .process
            .wait(|control| control.poll_pass_on(self.generation, &mut piece));
        is_passed.await.ok_or(RankError::Closed)
    }

    fn close_on_bad_state(&self, sender: RankId) -> RankError {
        self.close_with_reason(format!(
            "the state sent by rank {sender} is corrupt or inconsistent"
        ))
    }
}

impl TransferRequest {
    fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0] => Some(TransferRequest::Nothing),
            [1] => Some(TransferRequest::Reduced),
            [2] => Some(TransferRequest::State),
            _ => None,
        }
    }
}

/// Concatenates the slices of a state part, freeing each slice after copying it. A single slice is
/// returned without a copy.
fn concatenate(slices: Vec<SharedValues>) -> SharedValues {
    if let [only] = &slices[..] {
        return only.clone();
    }
    let mut values = Vec::with_capacity(slices.iter().map(|slice| slice.len()).sum());
    for slice in slices {
        values.extend_from_slice(&slice);
    }
    SharedValues::new(values)
}

/// Returns the BLAKE3 hash of the values' in-memory bytes. All supported targets are little-endian.
fn hash(values: &[f32]) -> [u8; 32] {
    blake3::hash(bytemuck::cast_slice(values)).into()
}
