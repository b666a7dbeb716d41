//! Defines the memory page that the daemon and its guard share. The page holds heartbeats, one command word and the
//! guard's status. In a *release*, the guard withdraws the routes by closing the TUN device that carries them.
//!
//! The page is a memfd that stays mapped until the process exits, so references into it are `'static` and may be given
//! to worker threads. All words are atomics, and either process may die between any two stores.
#![allow(unsafe_code)]

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap};

/// The number of heartbeat slots. Slot 0 belongs to the daemon's control loop. The other slots belong to the forwarding
/// workers, of which a director can have at most 64.
pub const SLOTS: usize = 1 + 64;

/// Identifies the page's layout. Change this value when the layout or the meaning of a word changes, so that a daemon
/// and a guard of different builds do not misread each other.
const MAGIC: u64 = 0x686f_6c64_6661_0005;

/// The size of the frame that the guard sends in LAN mode when it releases. A shorter frame is padded.
pub const FAREWELL_BYTES: usize = 104;

/// A heartbeat in a cache line of its own, so that workers do not slow each other down.
#[repr(C, align(64))]
struct Slot {
    heartbeat_ns: AtomicU64,
}

/// The shared page. Every field is an atomic whose initial value is zero.
#[repr(C)]
pub struct SharedPage {
    magic: AtomicU64,
    /// The daemon's [`Command`] to the guard.
    pub command: AtomicU64,
    /// The guard's current [`GuardState`].
    pub state: AtomicU64,
    /// The [`crate::guard::ReleaseReason`], once the guard has released the routes.
    pub reason: AtomicU64,
    /// After a release, this field holds the index of the slot whose heartbeat stopped. If the guard could not open the
    /// TUN device, the field holds the errno instead.
    pub detail: AtomicU64,
    /// The time at which the guard released the routes, in nanoseconds of the monotonic clock.
    pub released_ns: AtomicU64,
    /// The interface index of the TUN device.
    pub ifindex: AtomicU64,
    /// Nonzero if no other director could take over. The guard then keeps the routes even if a heartbeat stops.
    pub alone: AtomicU64,
    /// The time of the guard's own last heartbeat, in nanoseconds of the monotonic clock.
    pub guard_heartbeat_ns: AtomicU64,
    /// The number of releases by all guards of this daemon.
    pub releases: AtomicU64,
    farewell: [AtomicU64; FAREWELL_BYTES / 8],
    /// Until this monotonic time, the guard keeps the routes even if a heartbeat stops. The daemon extends the time
    /// while it knows of no other serving director.
    pub last_until_ns: AtomicU64,
    slots: [Slot; SLOTS],
}

const _: () = assert!(std::mem::offset_of!(SharedPage, slots) == 192, "change MAGIC");

/// Values of [`SharedPage::command`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u64)]
pub enum Command {
    /// Hold the routes.
    Hold = 0,
    /// Release the routes and exit.
    Release = 1,
}

impl Command {
    fn from_word(word: u64) -> Command {
        match word {
            1 => Command::Release,
            _ => Command::Hold,
        }
    }
}

/// Values of [`SharedPage::state`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u64)]
pub enum GuardState {
    /// The guard does not hold the TUN device yet.
    Starting = 0,
    /// The guard holds the TUN device.
    Holding = 1,
    /// The guard has released the TUN device.
    Released = 2,
}

impl GuardState {
    fn from_word(word: u64) -> GuardState {
        match word {
            1 => GuardState::Holding,
            2 => GuardState::Released,
            _ => GuardState::Starting,
        }
    }
}

impl SharedPage {
    /// Creates a new page. The returned descriptor is meant to be passed to the guard.
    pub fn create() -> io::Result<(&'static SharedPage, OwnedFd)> {
        let fd = memfd_create(c"holdfast-guard", MFdFlags::MFD_CLOEXEC)?;
        nix::unistd::ftruncate(&fd, size_of::<SharedPage>() as i64)?;
        let page = Self::map(&fd)?;
        page.magic.store(MAGIC, Ordering::Release);
        Ok((page, fd))
    }

    /// Maps a page that another process created.
    pub fn open(fd: &OwnedFd) -> io::Result<&'static SharedPage> {
        let size = nix::sys::stat::fstat(fd)?.st_size;
        if size != size_of::<SharedPage>() as i64 {
            return Err(io::Error::other(
                "the shared page has a different size than this build expects",
            ));
        }
        let page = Self::map(fd)?;
        if page.magic.load(Ordering::Acquire) != MAGIC {
            return Err(io::Error::other(
                "the shared page has a different layout than this build expects",
            ));
        }
        Ok(page)
    }

    fn map(fd: &OwnedFd) -> io::Result<&'static SharedPage> {
        let length = NonZeroUsize::new(size_of::<SharedPage>()).unwrap_or(NonZeroUsize::MIN);
        // SAFETY: the kernel chooses the address of this new mapping, so the mapping overlaps no existing memory.
        let start = unsafe {
            mmap(
                None,
                length,
                ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
                MapFlags::MAP_SHARED,
                fd,
                0,
            )
        }?;
        // SAFETY: the mapping is page-aligned, which satisfies the 64-byte alignment of `SharedPage`. The mapping has
        // the size of `SharedPage`, and both callers ensure that the file has that size too. The mapping is readable,
        // writable and never unmapped, so the `'static` lifetime is valid. Every field is an atomic for which all bit
        // patterns are valid, so stores by the other process cannot cause a data race.
        Ok(unsafe { start.cast::<SharedPage>().as_ref() })
    }

    /// Returns the heartbeat in slot `index`. An index beyond the end selects the last slot.
    pub fn heartbeat(&self, index: usize) -> &AtomicU64 {
        &self.slots[index.min(SLOTS - 1)].heartbeat_ns
    }

    /// Stores the frame that the guard sends in LAN mode when it releases. If the daemon dies during the call, the frame
    /// fails authentication, and the other directors take over when the heartbeats are missing.
    pub fn set_farewell(&self, frame: &[u8]) {
        let mut bytes = frame.iter().copied();
        for word in &self.farewell {
            let next = std::array::from_fn(|_| bytes.next().unwrap_or(0));
            word.store(u64::from_ne_bytes(next), Ordering::Release);
        }
    }

    /// The frame that was last stored, if any.
    pub fn farewell(&self) -> Option<[u8; FAREWELL_BYTES]> {
        let mut frame = [0; FAREWELL_BYTES];
        for (bytes, word) in frame.as_chunks_mut::<8>().0.iter_mut().zip(&self.farewell) {
            *bytes = word.load(Ordering::Acquire).to_ne_bytes();
        }
        (frame != [0; FAREWELL_BYTES]).then_some(frame)
    }

    /// The daemon's current command to the guard.
    pub fn current_command(&self) -> Command {
        Command::from_word(self.command.load(Ordering::Acquire))
    }

    /// The guard's state.
    pub fn guard_state(&self) -> GuardState {
        GuardState::from_word(self.state.load(Ordering::Acquire))
    }

    /// Resets the page for a new guard process. Call this only while no guard process is running.
    pub fn reset_guard(&self) {
        for word in
            [&self.reason, &self.detail, &self.released_ns, &self.ifindex, &self.guard_heartbeat_ns]
        {
            word.store(0, Ordering::Relaxed);
        }
        self.command.store(Command::Hold as u64, Ordering::Relaxed);
        self.state.store(GuardState::Starting as u64, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_visible_through_both_mappings() {
        let (daemon_page, fd) = SharedPage::create().unwrap();
        let guard_page = SharedPage::open(&fd).unwrap();
        daemon_page.heartbeat(3).store(77, Ordering::Relaxed);
        guard_page.state.store(GuardState::Holding as u64, Ordering::Release);
        assert_eq!(guard_page.heartbeat(3).load(Ordering::Relaxed), 77);
        assert_eq!(daemon_page.guard_state(), GuardState::Holding);
        daemon_page.reset_guard();
        assert_eq!(guard_page.guard_state(), GuardState::Starting);
    }

    #[test]
    fn a_page_of_another_build_is_refused() {
        let (page, fd) = SharedPage::create().unwrap();
        page.magic.store(1, Ordering::Relaxed);
        assert!(SharedPage::open(&fd).is_err());
        let short = memfd_create(c"short", MFdFlags::MFD_CLOEXEC).unwrap();
        assert!(SharedPage::open(&short).is_err());
    }
}
