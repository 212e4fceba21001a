//! The protocol between a user's training program and its rank, over a Unix socket. The program
//! sends a hello, which the rank answers with a welcome. The program then sends requests, and each
//! gets one reply. All numbers are little-endian.
//!
//! ```text
//! hello, welcome = length: u32, JSON
//! request        = step: u64, done: u32 (the shard just computed plus 1, or 0), samples: u32,
//!                  digest of the sample indices: 32 bytes, length: u32, metrics as JSON,
//!                  length: u32, the payload of the shard, or else a status as JSON
//! reply          = kind: u32 (1 compute, 2 update, 3 load state, 4 finish, 5 evaluate,
//!                  6 evaluated, 7 combine, 8 command, 9 continue, 10 gathered, 11 refuse),
//!                  shard or validation chunk: u32, step: u64, is rank 0: u32, length: u32, body
//! body           = update, combine: the payload of every shard, each with its length as a u32
//!                  gathered: likewise, the message of each program that takes part
//!                  evaluated: the metrics as JSON
//!                  compute, load state, command: empty, or JSON as defined in `commands`
//! ```
//!
//! In an update, the shard is 1 if a checkpoint is expected right after it, and otherwise 0. This is
//! only a hint: a failure or an early end causes a checkpoint without it. The step holds the norm
//! of the mean gradient as an f64, or 0, and saves the program a search for non-finite values.
//!
//! A payload is opaque to ranks. The program combines the payloads, and reports the resulting
//! metrics in its next request. A [`Status`] that has `left` set gets no reply.
//! One with a `query` is answered at once, by a continue with JSON as its body.
//!
//! Within an update, a request whose `done` is [`ALL_GATHER`] has a message for the other programs
//! as its payload. Its reply is a gathered.
//!
//! While it computes a shard, a program may be asked for messages whose `done` is [`GRADIENT_PART`].
//! Their payload has f32 values, and their step the index of the first. They get no reply.
//!
//! Before it writes to a table, a program sends a message whose `done` is [`TABLE_ROWS`]. For each
//! table, the payload has these u64 values: its number among the tables, the length of a row, the
//! number of rows, and the rows. If the message's step is 1, the reply is a continue. Otherwise
//! there is none, and the program may write the rows after the reply to its next request.
//!
//! In an update, an empty payload stands for the one that this program has last sent for the shard.

mod hello;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use muster_training::spike::{Query, Verdict};
use muster_training::{Metrics, NonFiniteCause, ShardId, ShardMetadata};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::commands::Command;
use crate::failure::FailedBatch;
use crate::skipping::Skipping;
pub(super) use hello::{Hello, Welcome};

const MAX_METRICS_BYTES: u32 = 1 << 20;
/// The program enforces lower limits, with better messages.
const MAX_PAYLOAD_BYTES: u32 = 512 << 20;

/// The newest version of the protocol.
pub(super) const VERSION: u32 = 3;

/// The value of `done` in a request for an all-gather.
const ALL_GATHER: u32 = u32::MAX;

/// The value of `done` in a message with a part of the gradient.
const GRADIENT_PART: u32 = u32::MAX - 1;

/// The value of `done` in an announcement of writes to tables.
const TABLE_ROWS: u32 = u32::MAX - 2;

/// The limits on the metrics that one shard can report.
const MAX_METRICS: usize = 1000;
const MAX_NAME_BYTES: usize = 255;

/// A program's request for its next instruction.
#[derive(Debug, PartialEq)]
pub(super) struct Request {
    pub(super) step: u64,
    /// The shard that the program has just computed.
    pub(super) computed_shard: Option<u32>,
    pub(super) num_samples: u32,
    pub(super) digest: [u8; 32],
    /// The metrics of the update or evaluation that the program has just combined. After a
    /// reduction on a GPU, its time per shard.
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) payload: Vec<u8>,
    /// The message for the other programs, if this is a request for an all-gather.
    pub(super) message: Option<Vec<u8>>,
    pub(super) gradient_part: Option<GradientPart>,
    /// The rows that the program is about to write, if this is such an announcement.
    pub(super) rows: Option<Vec<Rows>>,
    pub(super) status: Status,
}

/// Rows of one table.
#[derive(Debug, PartialEq)]
pub(super) struct Rows {
    pub(super) table: usize,
    pub(super) row_len: usize,
    pub(super) numbers: Vec<u64>,
}

/// Consecutive values of the gradient that a program is computing.
#[derive(Debug, PartialEq)]
pub(super) struct GradientPart {
    pub(super) start: usize,
    pub(super) values: Vec<f32>,
}

/// The state of a program between shards.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// Whether the program requests that training end at this step.
    pub(super) stop: bool,
    /// Whether the program intends to stop later, for example after the evaluation that it
    /// requests.
    pub(super) stop_pending: bool,
    /// A checksum of the Python objects in the state.
    pub(super) checksum: u32,
    /// Whether the program ran out of data before reaching the `total_steps` in its hello.
    pub(super) exhausted: bool,
    /// Whether the program requests an evaluation at this step.
    pub(super) evaluate: bool,
    /// Set if the program has left its training loop. It will exit, unless it resumes the loop.
    pub(super) left: Option<LoopExit>,
    /// The micro-batch that it was computing then.
    pub(super) failed_batch: Option<FailedBatch>,
    pub(super) learning_rate: Option<f64>,
    /// The factor by which the weights of the shards changed the mean gradient.
    pub(super) gradient_scale: Option<f64>,
    /// The non-finite gradient that caused the update to be skipped.
    pub(super) skipped: Option<Skipped>,
    /// Set if the program is about to update, and waits for the verdict on its step.
    pub(super) query: Option<Query>,
    /// That verdict, with the samples of any spike.
    pub(super) verdict: Verdict,
    /// Set if the program only reports its progress in a stream, and waits for no reply.
    pub(super) skipping: Option<Skipping>,
    /// The norm of a mean gradient that the programs reduced among themselves, if it is finite.
    pub(super) gradient_norm: Option<f64>,
    /// The digest of that gradient.
    pub(super) gradient_digest: String,
    /// The norm, if it is finite, and the checksum of any gradients that were in the payloads.
    pub(super) sparse_gradient: Option<(Option<f64>, u64)>,
    /// Set if the update has paused to gather parameters: the number of the pause, from 1.
    pub(super) pause: Option<u32>,
    /// The reason why an operation of the program's process group failed.
    pub(super) error: Option<String>,
    /// Whether an abort has failed to end an NCCL call. The program has copied its state to the
    /// host, and must be restarted.
    pub(super) is_stuck: bool,
    /// Whether the program has taken the requested snapshot.
    pub(super) has_snapshot: bool,
    /// The ranges of the state that each segment of a sharded optimizer covers.
    pub(super) segments: Vec<Vec<(usize, usize)>>,
}

/// The point at which a program left its training loop. The program cannot distinguish a `break`
/// from an exception; the rank tells them apart by the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LoopExit {
    /// The state in shared memory is still that of the previous step.
    BeforeUpdate,
    /// The update is incomplete, or the state differs from that of other ranks.
    Invalid,
    /// The program has saved the state that it had when it left.
    AfterUpdate,
}

/// A non-finite gradient. `shard` is `None` if only the sum is affected.
#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct Skipped {
    shard: Option<u32>,
    description: String,
    rows: Vec<u64>,
    num_others: usize,
}

impl From<Skipped> for NonFiniteCause {
    fn from(skipped: Skipped) -> Self {
        let Skipped {
            shard,
            description,
            rows,
            num_others,
        } = skipped;
        match shard.map(ShardId) {
            Some(shard) => Self::Contribution {
                shard,
                description,
                rows,
                num_others,
            },
            None => Self::Sum { description },
        }
    }
}

/// Large payloads that the running program has sent in this step, and need not get back.
pub(super) type OwnPayloads = BTreeMap<ShardId, Vec<u8>>;

/// The program's next instruction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reply<'a> {
    Compute(u32),
    /// Update the parameters. Holds the metadata of all shards.
    Update {
        metadata: &'a [ShardMetadata],
        own_payloads: &'a OwnPayloads,
        precedes_checkpoint: bool,
        gradient_norm: f64,
    },
    /// Load the state of this step from shared memory.
    LoadState(u64),
    /// Leave the training loop and continue after the last step.
    Finish,
    /// Compute the metrics of one chunk of the validation set.
    Evaluate(u32),
    /// Compute an evaluation's metrics from the metadata of all chunks.
    Combine(&'a [ShardMetadata]),
    /// Store the metrics of an evaluation as part of the program's state.
    Evaluated(&'a BTreeMap<String, f64>),
    Command(&'a Command),
    /// Continue a paused update.
    Continue,
    /// Continue an update with the result of its all-gather.
    Gathered(&'a [Vec<u8>]),
    /// Undo the changes to files, and exit. The job's checkpoint does not fit this program.
    Refuse,
}

fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_sized(stream: &mut impl Read, limit: u32) -> io::Result<Vec<u8>> {
    read_bytes(u32::from_le_bytes(read_array(stream)?), stream, limit)
}

fn read_bytes(length: u32, stream: &mut impl Read, limit: u32) -> io::Result<Vec<u8>> {
    if length > limit {
        let message = format!("message of {length} bytes exceeds the limit of {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl Request {
    /// Returns the metadata of the shard or chunk that the program has just computed.
    pub(super) fn into_metadata(self, shard: ShardId) -> ShardMetadata {
        ShardMetadata {
            shard,
            metrics: Metrics {
                num_samples: u64::from(self.num_samples),
                sums: self.metrics,
            }
            .into(),
            digest: self.digest,
            not_finite: None,
            payload: self.payload,
        }
    }

    pub(super) fn read(stream: &mut impl Read) -> io::Result<Self> {
        // Read the header in one call, because the program is waiting for the reply.
        let mut header = &read_array::<52>(stream)?[..];
        let header = &mut header;
        let mut request = Self {
            step: u64::from_le_bytes(read_array(header)?),
            computed_shard: u32::from_le_bytes(read_array(header)?).checked_sub(1),
            num_samples: u32::from_le_bytes(read_array(header)?),
            digest: read_array(header)?,
            metrics: match read_bytes(
                u32::from_le_bytes(read_array(header)?),
                stream,
                MAX_METRICS_BYTES,
            )? {
                json if json.is_empty() => BTreeMap::new(),
                json => parse_sums(&json)?,
            },
            payload: Vec::new(),
            message: None,
            gradient_part: None,
            rows: None,
            status: Status::default(),
        };
        match read_sized(stream, MAX_PAYLOAD_BYTES)? {
            message if request.computed_shard == Some(ALL_GATHER - 1) => {
                request.message = Some(message);
            }
            bytes if request.computed_shard == Some(GRADIENT_PART - 1) => {
                request.gradient_part = Some(GradientPart {
                    start: usize::try_from(request.step).unwrap_or(usize::MAX),
                    values: bytemuck::pod_collect_to_vec(&bytes),
                });
            }
            bytes if request.computed_shard == Some(TABLE_ROWS - 1) => {
                request.rows = Some(parse_rows(&bytemuck::pod_collect_to_vec(&bytes))?);
            }
            payload if request.computed_shard.is_some() => request.payload = payload,
            json => request.status = parse_json(&json)?,
        }
        Ok(request)
    }
}

fn parse_rows(mut words: &[u64]) -> io::Result<Vec<Rows>> {
    let truncated = || io::Error::new(io::ErrorKind::InvalidData, "truncated list of rows");
    let mut tables = Vec::new();
    while !words.is_empty() {
        let (&[table, row_len, count], rest) = words.split_first_chunk().ok_or_else(truncated)?;
        let (numbers, rest) = rest
            .split_at_checked(count as usize)
            .ok_or_else(truncated)?;
        tables.push(Rows {
            table: table as usize,
            row_len: row_len as usize,
            numbers: numbers.to_vec(),
        });
        words = rest;
    }
    Ok(tables)
}

/// Parses a complete JSON message. Truncated JSON is invalid data, not a closed connection.
fn parse_json<T: DeserializeOwned>(json: &[u8]) -> io::Result<T> {
    serde_json::from_slice(json)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}

fn format_means(means: &BTreeMap<String, f64>) -> io::Result<Vec<u8>> {
    if means.is_empty() {
        return Ok(Vec::new());
    }
    let means = means.iter().map(|(name, mean)| (name, format!("{mean:?}")));
    let means: BTreeMap<_, _> = means.collect();
    Ok(serde_json::to_vec(&means)?)
}

/// Parses metrics by name. Numbers are sent as strings because JSON has no NaN.
fn parse_sums(json: &[u8]) -> io::Result<BTreeMap<String, f64>> {
    let strings: BTreeMap<String, String> = parse_json(json)?;
    let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
    if strings.len() > MAX_METRICS {
        let count = strings.len();
        return Err(invalid(format!(
            "{count} metrics exceed the limit of {MAX_METRICS}"
        )));
    }
    let sum = |(name, text): (String, String)| match text.parse() {
        Ok(sum) if name.len() <= MAX_NAME_BYTES => Ok((name, sum)),
        Ok(_) => Err(invalid(format!(
            "a metric name is longer than {MAX_NAME_BYTES} bytes"
        ))),
        Err(_) => Err(invalid(format!(
            "the metric {name} is {text:?}, which is not a number"
        ))),
    };
    strings.into_iter().map(sum).collect()
}

impl Reply<'_> {
    /// Whether the program changes its state in response.
    pub(super) fn changes_state(self) -> bool {
        matches!(
            self,
            Reply::Update { .. } | Reply::Evaluated(_) | Reply::Continue | Reply::Gathered(_)
        )
    }

    /// Sends the reply. `body` is used if the reply has none of its own.
    pub(super) fn write(
        self,
        is_rank_zero: bool,
        mut body: Vec<u8>,
        stream: &mut impl Write,
    ) -> io::Result<()> {
        let (kind, shard, step) = match self {
            Reply::Compute(shard) => (1u32, shard, 0u64),
            Reply::Update {
                precedes_checkpoint,
                gradient_norm,
                ..
            } => (2, u32::from(precedes_checkpoint), gradient_norm.to_bits()),
            Reply::LoadState(step) => (3, 0, step),
            Reply::Finish => (4, 0, 0),
            Reply::Evaluate(chunk) => (5, chunk, 0),
            Reply::Evaluated(_) => (6, 0, 0),
            Reply::Combine(_) => (7, 0, 0),
            Reply::Command(_) => (8, 0, 0),
            Reply::Continue => (9, 0, 0),
            Reply::Gathered(_) => (10, 0, 0),
            Reply::Refuse => (11, 0, 0),
        };
        let mut bytes = kind.to_le_bytes().to_vec();
        bytes.extend(shard.to_le_bytes());
        bytes.extend(step.to_le_bytes());
        bytes.extend(u32::from(is_rank_zero).to_le_bytes());
        match self {
            Reply::Update {
                metadata,
                own_payloads,
                ..
            } => {
                for entry in metadata {
                    let is_own = own_payloads.get(&entry.shard) == Some(&entry.payload);
                    append_sized(if is_own { &[] } else { &entry.payload }, &mut body)?;
                }
            }
            Reply::Combine(metadata) => {
                for entry in metadata {
                    append_sized(&entry.payload, &mut body)?;
                }
            }
            Reply::Gathered(messages) => {
                for message in messages {
                    append_sized(message, &mut body)?;
                }
            }
            Reply::Evaluated(means) => body = format_means(means)?,
            Reply::Command(command) => body = serde_json::to_vec(command)?,
            _ => {}
        }
        append_sized(&body, &mut bytes)?;
        stream.write_all(&bytes)
    }
}

fn append_sized(value: &[u8], bytes: &mut Vec<u8>) -> io::Result<()> {
    let length = u32::try_from(value.len())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    bytes.extend(length.to_le_bytes());
    bytes.extend(value);
    Ok(())
}

#[cfg(test)]
mod tests;
