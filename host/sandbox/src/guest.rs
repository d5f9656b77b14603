//! An instance of the module with one open log, and the calls into it.
//!
//! The module is not trusted: everything it returns is checked before use.

mod append;
#[cfg(feature = "test-guests")]
mod call_counts;
mod calls;
mod consumers;
mod fault;
pub(crate) mod group_commit;
mod history;
mod host_sync;
mod maintain;
#[allow(
    unsafe_code,
    reason = "wasmtime cannot know that machine code is its compiler's"
)]
pub(crate) mod module;
mod read;
mod sandbox;
mod steps;
mod ticker;

use std::{num::NonZero, sync::Arc, time::Duration};

use proglog::{Clock, Offset, Options, embed::system::AddressShare};
use proglog_abi::{self as abi, Flags, Span};
use proglog_engine::Mode;
use wasmtime::{Memory, Store, Trap, UpdateDeadline};

pub use self::sandbox::Limits;
#[cfg(test)]
pub(crate) use self::steps::compaction_scans;
use self::{
    calls::{Exports, OpenParams},
    fault::returned,
    group_commit::{GroupCommit, Ticket},
    module::ticker,
};
pub(crate) use self::{fault::Fault, sandbox::Sandbox, steps::Begun};
use crate::wasi::{GUEST_PATH, GuestDir, MemoryShare, OPEN_FILES_MAX, State};

/// Maximum number of sealed segments that a guest keeps open. They take half of the files that it may open.
const OPEN_SEGMENTS_MAX: NonZero<u8> = NonZero::new(64).unwrap();
const _: () = assert!(4 * OPEN_SEGMENTS_MAX.get() as u32 <= OPEN_FILES_MAX);
/// The store and the index of the active segment.
const ACTIVE_FILES: u32 = 2;
/// Assumed minimum speed of a disk, in bytes per second. Used to extend the time limit of calls that read the whole
/// directory.
const SCAN_BYTES_PER_SECOND_MIN: u64 = 10 << 20;

type Result<T, E = Fault> = std::result::Result<T, E>;

pub(crate) struct Guest {
    store: Store<State>,
    _address_space: Option<AddressShare>,
    memory: Memory,
    exports: Exports,
    sandbox: Sandbox,
    /// The time limit of a call, in wasmtime's epochs.
    call_epochs: u64,
    /// The log's options without the clock, which is user code and must not run under the guest's lock.
    options: Options,
    /// The size of the memory right after instantiation.
    initial_bytes: usize,
    /// A buffer from the guest's `alloc`, reused for requests. Empty until first needed.
    request: Span,
    /// Where the guest reads the time, if its log has an age limit.
    times: Option<Span>,
    /// The guest's handle of the open log.
    handle: i32,
    /// The offset after the last record that was acknowledged as buffered, or 0.
    pub(crate) buffered_end: Offset,
    /// The offset after the last record of a synced append, which the log shows only after its sync. 0 after a
    /// truncation.
    pub(crate) appended_end: Offset,
    commit: Arc<GroupCommit>,
    /// The syncs of the consumers' commits.
    consumer_syncs: Arc<GroupCommit>,
    /// The sync for which the latest synced append waits. Readers must not see its records before that.
    hidden_until: Option<Ticket>,
    /// Identifies this guest. Unfinished work holds a clone, so that a replacement guest cannot continue the work.
    identity: Arc<()>,
    /// Differs from that of every other recent guest of the process.
    number: u32,
    /// How many files stayed open after [`Guest::close_idle_files`].
    files_at_rest: u32,
    /// Whether [`Guest::stop_writing`] has made all records durable.
    has_stopped: bool,
    /// Whether the guest has searched the log for its producers since the last truncation.
    pub(crate) knows_producers: bool,
}

impl Guest {
    /// Instantiates the module and opens the log in it. Without `now_ms`, no record expires.
    pub(crate) fn open(
        sandbox: &Sandbox,
        directory: &GuestDir,
        options: &Options,
        memory: MemoryShare,
        now_ms: Option<u64>,
    ) -> Result<Self> {
        let mut guest = Self::instantiate(sandbox, directory, options, memory)?;
        guest.set_retention(now_ms)?;
        let params = guest.open_params(directory.mode())?;
        let opened = guest.long_call(1, |exports| &exports.open, params)?;
        guest.handle = match guest.checked(opened.into())? {
            1.. => opened,
            _ => return Err(returned("no handle for the log that it opened")),
        };
        guest.done(|exports| &exports.defer_syncs, guest.handle)?;
        Ok(guest)
    }

    /// Instantiates the module, and opens no log.
    pub(crate) fn instantiate(
        sandbox: &Sandbox,
        directory: &GuestDir,
        options: &Options,
        memory: MemoryShare,
    ) -> Result<Self> {
        let (module, call_epochs) = (&sandbox.module, ticker::epochs(sandbox.limits.call_timeout));
        let broken = |e: anyhow::Error| Fault::Broken(format!("{e:#}"));
        let state =
            State::new(directory.clone(), memory).map_err(|e| Fault::Broken(e.to_string()))?;
        let (module, _address_space) = module.choose();
        let mut store = Store::new(module.module().engine(), state);
        store.limiter(|state| &mut state.limits);
        store.epoch_deadline_callback(|mut context| {
            let state = context.data_mut();
            let Some(scans_left) = state.scans_left.checked_sub(1) else {
                return Err(Trap::Interrupt.into());
            };
            state.scans_left = scans_left;
            let more_ms = state.directory.bytes() / (SCAN_BYTES_PER_SECOND_MIN / 1000);
            Ok(UpdateDeadline::Continue(ticker::epochs(
                Duration::from_millis(more_ms),
            )))
        });
        // Instantiation runs code of the module, so it gets the time limit of a call.
        store.set_epoch_deadline(call_epochs);
        let call = ticker().map_err(Fault::Broken)?.call();
        let instance = module.instantiate(&mut store).map_err(broken)?;
        let memory = instance
            .get_memory(&mut store, "memory")
            .ok_or_else(|| Fault::Broken("it exports no memory".to_owned()))?;
        store.data_mut().memory = Some(memory);
        drop(call);
        let exports = Exports::of(&instance, &mut store).map_err(broken)?;
        let mut guest = Self {
            initial_bytes: memory.data_size(&store),
            store,
            _address_space,
            memory,
            exports,
            sandbox: sandbox.clone(),
            call_epochs,
            options: (options.clone().clock(Clock::NONE))
                .open_segments_max(options.open_segments_max.min(OPEN_SEGMENTS_MAX)),
            request: Span::default(),
            times: None,
            handle: 0,
            buffered_end: Offset(0),
            appended_end: Offset(0),
            commit: Arc::default(),
            consumer_syncs: Arc::default(),
            hidden_until: None,
            identity: Arc::default(),
            number: history::next_guest_number(),
            files_at_rest: ACTIVE_FILES,
            has_stopped: false,
            knows_producers: false,
        };
        let version = guest.call(|exports| &exports.abi_version, ())?;
        if version != abi::VERSION {
            return Err(Fault::Broken(format!(
                "its ABI has version {version}, not {}",
                abi::VERSION
            )));
        }
        Ok(guest)
    }

    /// Returns how many file descriptors a read-only guest may need: two for each segment, and one for the directory.
    pub(crate) fn descriptors_max(options: &Options) -> u64 {
        let sealed = options.open_segments_max.min(OPEN_SEGMENTS_MAX).get();
        // Add the active segment, and one that is being opened.
        2 * (u64::from(sealed) + 2) + 1
    }

    fn open_params(&mut self, mode: Mode) -> Result<OpenParams> {
        let (ptr, len) = self.put(GUEST_PATH.as_bytes())?;
        // Clamp: the ABI takes an `i64`. The guest reads 0 as "use the default", but validated limits are never 0.
        let limit = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let options = &self.options;
        let flags = Flags {
            read_only: mode == Mode::Read,
            durability: options.durability,
        };
        Ok((
            ptr,
            len,
            flags.encode()
                | Flags::limits(options)
                | (Flags::COMPRESS * i32::from(options.compress))
                | (Flags::QUEUE * i32::from(options.retention.remove_consumed)),
            limit(options.segment_bytes_max),
            limit(options.index_bytes_max),
            limit(options.record_bytes_max),
            options.initial_offset.0.cast_signed(),
        ))
    }

    /// Returns the size of the guest's memory right after instantiation.
    pub(crate) fn initial_bytes(&self) -> u64 {
        self.initial_bytes as u64
    }

    /// Returns whether [`Guest::close_idle_files`] may close any.
    #[inline]
    pub(crate) fn has_idle_files(&self) -> bool {
        self.store.data().open_files > self.files_at_rest
    }

    /// Closes the files of all segments but the active one.
    pub(crate) fn close_idle_files(&mut self) -> Result<()> {
        let result = self.long_call(1, |exports| &exports.close_idle_files, self.handle)?;
        self.files_at_rest = self.store.data().open_files;
        self.nothing(result)
    }

    /// Closes the log, but keeps it open for reading.
    pub(crate) fn stop_writing(&mut self) -> Result<()> {
        // After a crash, the log searches its last records for producers.
        let scans = 1 + self.compression_scans();
        let result = self.long_call(scans, |exports| &exports.stop_writing, self.handle)?;
        self.nothing(result)?;
        self.has_stopped = true;
        Ok(())
    }

    #[cfg(all(test, target_os = "linux", target_env = "gnu"))]
    pub(crate) fn sync_counter(&self) -> Arc<std::sync::atomic::AtomicU64> {
        Arc::clone(&self.store.data().files.guest_syncs)
    }

    #[cfg(test)]
    pub(crate) fn overwrite_memory(&mut self, byte: u8) {
        self.memory.data_mut(&mut self.store).fill(byte);
    }
}
