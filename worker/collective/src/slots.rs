//! Shared memory between two ranks on one host, with single-frame slots for each direction.
//!
//! The sender owns a slot while its *ticket* is 0. It fills the slot and sets the ticket to the
//! frame's one-based sequence number. The receiver then owns the slot, reads it in place, and
//! resets the ticket to 0. There is no lock, so a rank may crash at any point: a frame is either
//! complete or absent.
//!
//! The memory is anonymous and is freed when the last process releases it. Pages that were never
//! written use no memory, so the sender always picks the first free slot.
#![expect(unsafe_code, reason = "accesses memory that another process also maps")]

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
/// The maximum number of slots per direction, whose tickets fill one cache line.
const MAX_SLOTS: usize = 8;
/// A rank's total number of send slots across all local peers. Each peer still gets at least
/// [`MIN_SLOTS`].
const SLOTS_PER_RANK: usize = 32;
const SLOT_BYTES: usize = HEADER_BYTES + PART_BYTES;

/// The number of control words per side, stored before the slots. They hold, in separate cache
/// lines:
/// - the tickets of the outgoing slots;
/// - the wakeup request;
/// - a goodbye frame (disconnect notice), if no slot was free for it.
const SIDE_WORDS: usize = 32;
const WAKEUP_WORD: usize = 16;
const GOODBYE_WORD: usize = SIDE_WORDS - HEADER_BYTES / size_of::<u64>();
const CONTROL_BYTES: usize = 2 * SIDE_WORDS * size_of::<u64>();

/// One rank's mapping of the shared memory.
#[derive(Debug)]
pub(crate) struct Slots {
    map: MmapRaw,
    /// The number of slots per direction.
    num_slots: usize,
    /// 0 for the rank that created the memory, 1 for the other.
    side: usize,
    num_borrowed: AtomicUsize,
}

impl Slots {
    /// Creates memory for a rank with `num_local_peers` local peers. Also returns the file to pass
    /// to one peer.
    pub(crate) fn create(num_local_peers: usize) -> io::Result<(Self, OwnedFd)> {
        let num_slots = (SLOTS_PER_RANK / num_local_peers.max(1)).clamp(MIN_SLOTS, MAX_SLOTS);
        let len = num_bytes(num_slots) as u64;
        // The file size limit applies to memfds too, and exceeding it raises a fatal `SIGXFSZ`.
        if getrlimit(Resource::Fsize)
            .current
            .is_some_and(|limit| limit < len)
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

    /// Maps memory that the other rank created.
    pub(crate) fn open(file: &OwnedFd) -> io::Result<Self> {
        Self::map(file, 1)
    }

    fn map(file: &OwnedFd, side: usize) -> io::Result<Self> {
        // If the file shrank, reading past its new end would kill the process with `SIGBUS`.
        if !fs::fcntl_get_seals(file)?.contains(SealFlags::SHRINK) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let map = MmapRaw::map_raw(file)?;
        let num_slots =
            (MIN_SLOTS..=MAX_SLOTS).find(|num_slots| num_bytes(*num_slots) == map.len());
        Ok(Self {
            num_slots: num_slots.ok_or(io::ErrorKind::InvalidData)?,
            num_borrowed: AtomicUsize::new(0),
            map,
            side,
        })
    }

    /// Splits this side into its only writer and its only reader.
    pub(crate) fn split(self) -> (Writer, Reader) {
        let slots = Arc::new(self);
        let writer = Writer {
            slots: Arc::clone(&slots),
            next: 1,
        };
        (writer, Reader { slots, next: 1 })
    }

    /// Sets whether this side wants to be woken when the other side writes or reads a frame.
    pub(crate) fn request_wakeup(&self, wants_wakeup: bool) {
        self.words(self.side)[WAKEUP_WORD].store(wants_wakeup.into(), SeqCst);
    }

    /// Consumes the other side's wakeup request, and returns whether there was one.
    pub(crate) fn take_wakeup_request(&self) -> bool {
        let request = &self.words(1 - self.side)[WAKEUP_WORD];
        request.load(SeqCst) != 0 && request.swap(0, SeqCst) != 0
    }

    /// Stores a goodbye header for the other side to read after this side has disconnected.
    pub(crate) fn store_goodbye(&self, header: &[u8; HEADER_BYTES]) {
        let words = &self.words(self.side)[GOODBYE_WORD..];
        // Write the first word last: it is never 0, and signals that the others are valid.
        for (word, bytes) in words.iter().zip(header.as_chunks().0).rev() {
            word.store(u64::from_ne_bytes(*bytes), SeqCst);
        }
    }

    /// Takes the goodbye header that the other side stored before it disconnected, if any.
    pub(crate) fn take_goodbye(&self) -> Option<[u8; HEADER_BYTES]> {
        let words = &self.words(1 - self.side)[GOODBYE_WORD..];
        let taken: [u64; SIDE_WORDS - GOODBYE_WORD] =
            std::array::from_fn(|index| words[index].swap(0, SeqCst));
        (taken[0] != 0).then(|| bytemuck::cast(taken))
    }

    fn words(&self, side: usize) -> &[AtomicU64; SIDE_WORDS] {
        // SAFETY: the mapping is page-aligned and longer than the control words, which both
        // processes access only atomically.
        let control = unsafe { &*self.map.as_ptr().cast::<[[AtomicU64; SIDE_WORDS]; 2]>() };
        &control[side]
    }

    /// Returns the first of `sender`'s slots that has this ticket.
    fn find(&self, sender: usize, ticket: u64) -> Option<usize> {
        let tickets = &self.words(sender)[..self.num_slots];
        tickets
            .iter()
            .position(|found| found.load(SeqCst) == ticket)
    }

    fn slot(&self, sender: usize, index: usize) -> *mut [u8; SLOT_BYTES] {
        let offset = CONTROL_BYTES + (sender * self.num_slots + index) * SLOT_BYTES;
        self.map.as_mut_ptr().wrapping_add(offset).cast()
    }
}

fn num_bytes(num_slots: usize) -> usize {
    CONTROL_BYTES + 2 * num_slots * SLOT_BYTES
}

/// The sending side, which fills slots.
#[derive(Debug)]
pub(crate) struct Writer {
    slots: Arc<Slots>,
    next: u64,
}

impl Writer {
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    pub(crate) fn has_space(&self) -> bool {
        self.slots.find(self.slots.side, 0).is_some()
    }

    /// Publishes a frame. Returns an error if no slot is free or the frame does not fit.
    pub(crate) fn write(&mut self, header: &[u8; HEADER_BYTES], payload: &[u8]) -> io::Result<()> {
        let side = self.slots.side;
        let index = self
            .slots
            .find(side, 0)
            .filter(|_| payload.len() <= PART_BYTES);
        let index = index.ok_or(io::ErrorKind::StorageFull)?;
        // SAFETY: the slot is within the mapping. Its ticket is 0, so it has no reader, and this is
        // its only writer.
        let slot = unsafe { &mut *self.slots.slot(side, index) };
        slot[..HEADER_BYTES].copy_from_slice(header);
        slot[HEADER_BYTES..][..payload.len()].copy_from_slice(payload);
        self.slots.words(side)[index].store(self.next, SeqCst);
        self.next += 1;
        Ok(())
    }
}

/// The receiving side, which reads slots in the order they were filled.
#[derive(Debug)]
pub(crate) struct Reader {
    slots: Arc<Slots>,
    next: u64,
}

impl Reader {
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    pub(crate) fn read(&mut self) -> Option<SlotGuard> {
        let index = self.slots.find(1 - self.slots.side, self.next)?;
        self.next += 1;
        self.slots.num_borrowed.fetch_add(1, Relaxed);
        Some(SlotGuard {
            slots: Arc::clone(&self.slots),
            index,
        })
    }
}

/// A filled slot, which is returned to its sender on drop.
#[derive(Debug)]
pub(crate) struct SlotGuard {
    slots: Arc<Slots>,
    index: usize,
}

impl SlotGuard {
    /// Returns whether the receiver may keep this slot indefinitely. It may keep at most half of
    /// the slots, so that the sender always has room for the next frame.
    pub(crate) fn can_retain(&self) -> bool {
        self.slots.num_borrowed.load(Relaxed) <= self.slots.num_slots / 2
    }

    pub(crate) fn header(&self) -> [u8; HEADER_BYTES] {
        *self
            .bytes()
            .first_chunk()
            .expect("a slot is longer than a header")
    }

    /// Returns all the space after the header, which is aligned to a cache line.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes()[HEADER_BYTES..]
    }

    fn bytes(&self) -> &[u8; SLOT_BYTES] {
        // SAFETY: the slot is within the mapping, which `slots` keeps alive. The sender, a rank
        // authenticated by the job's token, does not write to it until `drop` clears its ticket.
        unsafe { &*self.slots.slot(1 - self.slots.side, self.index) }
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.slots.words(1 - self.slots.side)[self.index].store(0, SeqCst);
        self.slots.num_borrowed.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_order_and_content_while_slots_are_retained() {
        for (num_local_peers, num_slots) in [(1, 8), (7, 4), (100, 2)] {
            let (slots, file) = Slots::create(num_local_peers).expect("memory");
            let (mut writer, _) = slots.split();
            let (_, mut reader) = Slots::open(&file).expect("the same memory").split();
            let mut written = 0;
            let mut retained = Vec::new();
            for number in 0..100 {
                while writer.has_space() {
                    writer
                        .write(&[written; HEADER_BYTES], &vec![written; PART_BYTES])
                        .expect("the queue has space");
                    written += 1;
                }
                let slot = reader
                    .read()
                    .expect("retained slots leave space for other frames");
                assert_eq!(slot.header(), [number; HEADER_BYTES]);
                if number % 3 == 1 && slot.can_retain() {
                    retained.push((number, slot));
                }
            }
            assert_eq!(retained.len(), num_slots / 2);
            drop((writer, reader, file));
            for (number, slot) in retained {
                assert!(slot.payload() == vec![number; PART_BYTES]);
            }
        }
    }

    #[test]
    fn shrinkable_or_wrongly_sized_file_is_rejected() {
        for (len, seals) in [
            (num_bytes(2), SealFlags::GROW),
            (num_bytes(2) - 1, SealFlags::SHRINK),
        ] {
            let file = fs::memfd_create("test", MemfdFlags::ALLOW_SEALING).expect("a file");
            fs::ftruncate(&file, len as u64).expect("a length");
            fs::fcntl_add_seals(&file, seals).expect("seals");
            let error = Slots::open(&file).expect_err("the file is not valid link memory");
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
