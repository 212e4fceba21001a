//! Memory that two ranks of one host share: for each direction, slots that hold one frame each.
//!
//! A slot belongs to the sender while its *ticket* is 0. The sender fills it and sets the ticket to the number of the
//! frame, from 1; then it belongs to the receiver, which reads it in place and sets the ticket to 0 again. There is no
//! lock, so a rank may die anywhere: a frame is there whole, or not at all. The memory has no name, and goes with the
//! last process that has it. Pages that were never written take no room, and the first free slot is the one used.
#![expect(unsafe_code, reason = "memory that another process maps, too")]

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use memmap2::MmapRaw;
use rustix::fs::{self, MemfdFlags, SealFlags};
use rustix::process::{Resource, getrlimit};

use crate::frame::{HEADER_BYTES, PART_BYTES};

const MIN_SLOTS: usize = 2;
/// The tickets of one direction fill a cache line.
const MAX_SLOTS: usize = 8;
/// The slots that a rank sends from, to all its neighbours together, unless that leaves too few for each.
const SLOTS_OF_A_RANK: usize = 32;
const SLOT_BYTES: usize = HEADER_BYTES + PART_BYTES;

/// Each side has so many words before the slots: the tickets of what it sends, in another cache line its wish, and
/// in the last one a goodbye that found no slot.
const SIDE_WORDS: usize = 32;
const WISH_WORD: usize = 16;
const GOODBYE_WORD: usize = SIDE_WORDS - HEADER_BYTES / size_of::<u64>();
const HEAD_BYTES: usize = 2 * SIDE_WORDS * size_of::<u64>();

/// The shared memory, as one of its two ranks has it.
#[derive(Debug)]
pub(crate) struct Slots {
    map: MmapRaw,
    /// Of each direction.
    num_slots: usize,
    /// 0 for the rank that made the memory, 1 for the other.
    side: usize,
    num_lent: AtomicUsize,
}

impl Slots {
    /// New memory for a rank with `num_neighbours` peers on its host, and the file by which one of them opens it.
    pub(crate) fn create(num_neighbours: usize) -> io::Result<(Self, OwnedFd)> {
        let num_slots = (SLOTS_OF_A_RANK / num_neighbours.max(1)).clamp(MIN_SLOTS, MAX_SLOTS);
        let len = num_bytes(num_slots) as u64;
        // The limit holds for this file, too, and beyond it the system sends a signal that kills.
        if getrlimit(Resource::Fsize)
            .current
            .is_some_and(|most| most < len)
        {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = fs::memfd_create(
            "muster-link",
            MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
        )?;
        fs::ftruncate(&file, len)?;
        fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        Ok((Self::map(&file, 0)?, file))
    }

    /// The memory that the other rank has made.
    pub(crate) fn open(file: &OwnedFd) -> io::Result<Self> {
        Self::map(file, 1)
    }

    fn map(file: &OwnedFd, side: usize) -> io::Result<Self> {
        // A file that became shorter would kill whoever reads its end.
        if !fs::fcntl_get_seals(file)?.contains(SealFlags::SHRINK) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let map = MmapRaw::map_raw(file)?;
        let num_slots =
            (MIN_SLOTS..=MAX_SLOTS).find(|num_slots| num_bytes(*num_slots) == map.len());
        Ok(Self {
            num_slots: num_slots.ok_or(io::ErrorKind::InvalidData)?,
            num_lent: AtomicUsize::new(0),
            map,
            side,
        })
    }

    /// The one writer and the one reader of this side.
    pub(crate) fn split(self) -> (Writer, Reader) {
        let slots = Arc::new(self);
        let writer = Writer {
            slots: Arc::clone(&slots),
            next: 1,
        };
        (writer, Reader { slots, next: 1 })
    }

    /// Says whether this side wishes to be woken when the other one has written or read a frame.
    pub(crate) fn wish(&self, to_be_woken: bool) {
        self.words(self.side)[WISH_WORD].store(to_be_woken.into(), SeqCst);
    }

    /// Whether the other side is to be woken now; true once for each of its wishes.
    pub(crate) fn take_wish(&self) -> bool {
        let wish = &self.words(1 - self.side)[WISH_WORD];
        wish.load(SeqCst) != 0 && wish.swap(0, SeqCst) != 0
    }

    /// Leaves a header for the other side to find when this one has gone.
    pub(crate) fn leave_goodbye(&self, header: &[u8; HEADER_BYTES]) {
        let words = &self.words(self.side)[GOODBYE_WORD..];
        // The first word, which is never 0, says that the others are there.
        for (word, bytes) in words.iter().zip(header.as_chunks().0).rev() {
            word.store(u64::from_ne_bytes(*bytes), SeqCst);
        }
    }

    /// What the other side, which has gone, has left; once.
    pub(crate) fn take_goodbye(&self) -> Option<[u8; HEADER_BYTES]> {
        let words = &self.words(1 - self.side)[GOODBYE_WORD..];
        let taken: [u64; SIDE_WORDS - GOODBYE_WORD] =
            std::array::from_fn(|at| words[at].swap(0, SeqCst));
        (taken[0] != 0).then(|| bytemuck::cast(taken))
    }

    fn words(&self, side: usize) -> &[AtomicU64; SIDE_WORDS] {
        // SAFETY: the mapping begins at a page and is longer than the head, which both processes use as atomics alone.
        let head = unsafe { &*self.map.as_ptr().cast::<[[AtomicU64; SIDE_WORDS]; 2]>() };
        &head[side]
    }

    /// The first slot of `sender` that has this ticket.
    fn find(&self, sender: usize, ticket: u64) -> Option<usize> {
        let tickets = &self.words(sender)[..self.num_slots];
        tickets
            .iter()
            .position(|found| found.load(SeqCst) == ticket)
    }

    fn slot(&self, sender: usize, at: usize) -> *mut [u8; SLOT_BYTES] {
        let offset = HEAD_BYTES + (sender * self.num_slots + at) * SLOT_BYTES;
        self.map.as_mut_ptr().wrapping_add(offset).cast()
    }
}

fn num_bytes(num_slots: usize) -> usize {
    HEAD_BYTES + 2 * num_slots * SLOT_BYTES
}

/// Fills slots.
#[derive(Debug)]
pub(crate) struct Writer {
    slots: Arc<Slots>,
    next: u64,
}

impl Writer {
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    pub(crate) fn has_room(&self) -> bool {
        self.slots.find(self.slots.side, 0).is_some()
    }

    /// Hands a frame over; an error where it fits no free slot.
    pub(crate) fn write(&mut self, header: &[u8; HEADER_BYTES], payload: &[u8]) -> io::Result<()> {
        let side = self.slots.side;
        let at = self
            .slots
            .find(side, 0)
            .filter(|_| payload.len() <= PART_BYTES);
        let at = at.ok_or(io::ErrorKind::StorageFull)?;
        // SAFETY: the slot lies in the mapping. Its ticket is 0, so nobody reads it, and this is its only writer.
        let slot = unsafe { &mut *self.slots.slot(side, at) };
        slot[..HEADER_BYTES].copy_from_slice(header);
        slot[HEADER_BYTES..][..payload.len()].copy_from_slice(payload);
        self.slots.words(side)[at].store(self.next, SeqCst);
        self.next += 1;
        Ok(())
    }
}

/// Takes slots in the order in which they were filled.
#[derive(Debug)]
pub(crate) struct Reader {
    slots: Arc<Slots>,
    next: u64,
}

impl Reader {
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    pub(crate) fn read(&mut self) -> Option<Lent> {
        let at = self.slots.find(1 - self.slots.side, self.next)?;
        self.next += 1;
        self.slots.num_lent.fetch_add(1, Relaxed);
        Some(Lent {
            slots: Arc::clone(&self.slots),
            at,
        })
    }
}

/// A filled slot, which goes back to its sender when this is dropped.
#[derive(Debug)]
pub(crate) struct Lent {
    slots: Arc<Slots>,
    at: usize,
}

impl Lent {
    /// Whether it may be kept for any time. Half of the slots may not: the frame that its holder waits for needs one.
    pub(crate) fn may_be_kept(&self) -> bool {
        self.slots.num_lent.load(Relaxed) <= self.slots.num_slots / 2
    }

    pub(crate) fn header(&self) -> [u8; HEADER_BYTES] {
        *self
            .bytes()
            .first_chunk()
            .expect("a slot is longer than a header")
    }

    /// All the room behind the header, which begins at a cache line.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes()[HEADER_BYTES..]
    }

    fn bytes(&self) -> &[u8; SLOT_BYTES] {
        // SAFETY: the slot lies in the mapping, which `slots` keeps. Its sender, a rank that has shown the job's token,
        // does not write it until the drop has cleared its ticket.
        unsafe { &*self.slots.slot(1 - self.slots.side, self.at) }
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.slots.words(1 - self.slots.side)[self.at].store(0, SeqCst);
        self.slots.num_lent.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_order_and_their_bytes_whichever_slots_are_kept() {
        for (num_neighbours, num_slots) in [(1, 8), (7, 4), (100, 2)] {
            let (made, file) = Slots::create(num_neighbours).expect("memory");
            let (mut writer, _) = made.split();
            let (_, mut reader) = Slots::open(&file).expect("the same memory").split();
            let (mut written, mut kept) = (0, Vec::new());
            for number in 0..100 {
                while writer.has_room() {
                    writer
                        .write(&[written; HEADER_BYTES], &vec![written; PART_BYTES])
                        .expect("room");
                    written += 1;
                }
                let slot = reader.read().expect("kept slots leave room for others");
                assert_eq!(slot.header(), [number; HEADER_BYTES]);
                if number % 3 == 1 && slot.may_be_kept() {
                    kept.push((number, slot));
                }
            }
            assert_eq!(kept.len(), num_slots / 2);
            drop((writer, reader, file));
            for (number, slot) in kept {
                assert!(slot.payload() == vec![number; PART_BYTES]);
            }
        }
    }

    #[test]
    fn a_file_that_may_shrink_or_has_another_length_is_refused() {
        for (len, seals) in [
            (num_bytes(2), SealFlags::GROW),
            (num_bytes(2) - 1, SealFlags::SHRINK),
        ] {
            let file = fs::memfd_create("test", MemfdFlags::ALLOW_SEALING).expect("a file");
            fs::ftruncate(&file, len as u64).expect("a length");
            fs::fcntl_add_seals(&file, seals).expect("seals");
            let refused = Slots::open(&file).expect_err("it is no memory of a link");
            assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
        }
    }
}
