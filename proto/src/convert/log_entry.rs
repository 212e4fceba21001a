//! The encoding of the entries of the replicated log.

use muster_cluster::command::StampedCommand;
use prost::Message as _;

use super::{BadMessage, command_from_proto, command_to_proto};
use crate::v1;
use crate::v1::log_entry::Entry as Wire;

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEntry {
    /// A change to the replicated state.
    Command(StampedCommand),
    /// Several changes, which are applied in order. Each succeeds or is refused by itself.
    Commands(Vec<StampedCommand>),
    /// The leader's observations of jobs, which become job events.
    Records(v1::Records),
    /// A member of the coordinators' Raft group that identified itself to the leader.
    MemberAnnounced(v1::Member),
}

impl LogEntry {
    /// Encodes the entry.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let entry = match self {
            LogEntry::Command(stamped) => Wire::Command(command_to_proto(&stamped)),
            LogEntry::Commands(commands) => Wire::Commands(v1::CommandBatch {
                commands: commands.iter().map(command_to_proto).collect(),
            }),
            LogEntry::Records(records) => Wire::Records(records),
            LogEntry::MemberAnnounced(member) => Wire::MemberAnnounced(v1::MemberAnnounced {
                member: Some(member),
            }),
        };
        v1::LogEntry { entry: Some(entry) }.encode_to_vec()
    }

    /// Encodes as many of the first commands as fit in `max_bytes`, and at least one, as one entry.
    /// Returns their number and the entry.
    #[must_use]
    pub fn encode_commands(commands: &[StampedCommand], max_bytes: usize) -> (usize, Vec<u8>) {
        let mut batch = Vec::new();
        let mut num_bytes = 0;
        for command in commands.iter().map(command_to_proto) {
            num_bytes += command.encoded_len();
            if num_bytes > max_bytes && !batch.is_empty() {
                break;
            }
            batch.push(command);
        }
        let num_commands = batch.len();
        let entry = match <[_; 1]>::try_from(batch) {
            Ok([command]) => Wire::Command(command),
            Err(commands) => Wire::Commands(v1::CommandBatch { commands }),
        };
        (
            num_commands,
            v1::LogEntry { entry: Some(entry) }.encode_to_vec(),
        )
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// Returns an error if the bytes cannot be decoded, or a field is missing or invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadMessage> {
        let message = v1::LogEntry::decode(bytes)
            .map_err(|error| BadMessage::Undecodable(error.to_string()))?;
        Ok(match message.entry.ok_or(BadMessage::Missing("entry"))? {
            Wire::Command(command) => LogEntry::Command(command_from_proto(command)?),
            Wire::Commands(batch) => {
                let commands = batch.commands.into_iter().map(command_from_proto);
                LogEntry::Commands(commands.collect::<Result<_, _>>()?)
            }
            Wire::Records(records) => LogEntry::Records(records),
            Wire::MemberAnnounced(announced) => {
                LogEntry::MemberAnnounced(announced.member.ok_or(BadMessage::Missing("member"))?)
            }
        })
    }
}
