//! `proglog append`

mod appender;
mod args;
mod following;
mod pipe;
mod producer_history;

use proglog::Durability;

use self::appender::{Appender, not_acknowledged};
pub(super) use self::args::Append;
use crate::cli::{
    failure::{Done, Failure},
    input::Input,
    offsets::Appended,
    target::{Target, directory::Rollback},
};

impl Append {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        if self.follow || self.resume {
            return following::run(self, target);
        }
        if self.producer_id.is_some() && self.files.len() > 1 {
            return Err(Failure::usage(
                "--producer-id numbers the lines of one input; give one file, or use --resume",
            ));
        }
        let input = Input::open(&self.files, self.decompress, target.path())?;
        let rollback = Rollback::before(target.path());
        let (to, is_json) = target.open_to_write(self.storage.options())?;
        target.refuse_closed(&*to.log)?;
        input.prompt("type one record per line; Ctrl-D ends the input");
        let stopped = input.listen_for_stop()?;
        let mut appender = Appender::new(self, target, &*to.log, is_json, &input, &stopped);
        let done = appender.append_all(&input);
        appender.progress.clear();
        appender.note_skipped();
        let (mut appended, mut has_lost) = (appender.appended, appender.has_lost);
        drop(appender);
        let may_lose =
            target.capabilities().has_server && to.log.durability() != Durability::Synced;
        let closed = to.log.close();
        let is_whole = done.is_ok() && closed.is_ok();
        if !is_whole || may_lose {
            has_lost |= Self::subtract_lost(target, &mut appended);
        }
        if done.is_err() {
            rollback.restore();
        }
        let printed = self.print_summary(appended, is_whole);
        let exit = done?;
        closed.map_err(not_acknowledged)?;
        if has_lost {
            let message = "the log no longer has all acknowledged records: its server has lost them, or it was \
                           truncated; check it with `proglog tail`";
            return Err(Failure::new("io", message));
        }
        printed.map(|()| exit)
    }

    /// Corrects the summary, so that it counts only records that reached the log. With
    /// `--durability buffered`, acknowledged records may not have been written. Returns whether any are missing.
    fn subtract_lost(target: &dyn Target, appended: &mut Appended) -> bool {
        let log = target.open_to_read().ok();
        // If the log cannot be read, leave the summary unchanged. The error message asks the user to check the log.
        log.and_then(|log| log.next_offset().ok())
            .is_some_and(|next| appended.cut(next))
    }
}
