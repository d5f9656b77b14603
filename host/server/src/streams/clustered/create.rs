//! Creates a stream under a lease on its name, which decides between servers that create it at the same time.

use std::sync::Arc;

use proglog::Offset;
use proglog_engine::{
    joined::lost_race,
    numbers::{Life, LogId},
};
use tokio::sync::Semaphore;

use super::{Clustered, forks::add_fork};
use crate::{
    ErrorKind, Home, Outcome, ServerError,
    limits::blocking,
    lock,
    log::{Bounds, Need},
    metadata::config::Config,
    storage::home::until_won,
    streams::{
        Create, Stream,
        create::{Created, Draft, bounds_if_like},
        policy::{as_race, binding::binding},
        stream::Origin,
    },
};

impl Clustered {
    pub(in crate::streams) async fn create(
        self: &Arc<Self>,
        name: String,
        create: Create,
        threads: &Arc<Semaphore>,
    ) -> Outcome<Created> {
        let (_claim, this) = (
            self.registry.claims.claim(&[&name]).await?,
            Arc::clone(self),
        );
        blocking::run(threads, move || this.create_alone(&name, &create)).await
    }

    /// Like [`Clustered::create`], on this thread. The lease resolves conflicts, so no prior check is needed.
    pub(crate) fn create_alone(&self, name: &str, create: &Create) -> Outcome<Created> {
        let home = self.registry.home_for(name)?;
        let _pins = (
            self.pin(name),
            create.fork.as_ref().map(|it| self.pin(&it.name)),
        );
        let mut may_exist = self.registry.named().contains_key(name);
        until_won(|| {
            let is_confirmed = std::mem::replace(&mut may_exist, true);
            if is_confirmed {
                self.confirm(name, Need::end())?;
                match self.get(name) {
                    Ok(stream) => {
                        // Sync first: this request may be a retry whose first attempt is not durable yet.
                        match stream.log().clustered()?.confirm_durable() {
                            Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                            confirmed => confirmed?,
                        }
                        return bounds_if_like(&stream, create).map(|it| (stream, it, false));
                    }
                    Err(ServerError::Deleted) => return Err(ServerError::NameInUse),
                    Err(ServerError::NoSuchStream) => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(source) = &create.fork {
                self.confirm(&source.name, Need::metadata())?;
            }
            let built = self.build(name, home.clone(), create.clone());
            let (stream, bounds) = built.map_err(|error| match error.log_kind() {
                // The source was erased meanwhile.
                Some(ErrorKind::NotFound) => lost_race().into(),
                // Retry after checking whether the stream exists, in which case the refusal does not apply.
                None if !is_confirmed => lost_race().into(),
                _ => as_race(error),
            })?;
            stream.file.note_size();
            self.cache(Arc::clone(&stream));
            Ok((stream, bounds, true))
        })
    }

    fn build(&self, name: &str, home: Home, create: Create) -> Outcome<(Arc<Stream>, Bounds)> {
        let source = create.source(|it| self.get(it))?;
        let mut draft = Draft::new(&self.settings, name, create, source.as_deref())?;
        let id = draft.config.id;
        draft.config.binding = binding(&home, LogId(id.0));
        let usage = draft.reserve()?;
        let unfinished = Home::of(home.backend.begin(id)?);
        let built = self.first_life(&draft.config).and_then(|life| {
            draft.begin_life(life);
            self.fill(&unfinished, &draft, source.as_deref())?;
            self.store_clock();
            Ok(home.backend.finish(id)?)
        });
        if built.is_err() && unfinished.backend.delete().is_err() {
            lock(&self.leftovers).push(unfinished);
        }
        let bounds = built.map(|()| draft.bounds())?;
        Ok((
            self.new_stream(draft.config, home, Origin::New, usage),
            bounds,
        ))
    }

    /// Returns a new stream's own first life. The caller must hold the lease, so that all earlier streams of the name are removed.
    fn first_life(&self, config: &Config) -> Outcome<Life> {
        let after = config.lives.latest();
        Ok(self.settings.clock.life_from(self.storage(), after)?)
    }

    fn fill(&self, home: &Home, draft: &Draft<'_>, source: Option<&Stream>) -> Outcome<()> {
        if let Some(log) = source.map(Stream::log) {
            add_fork(self.home(), &draft.config)?;
            draft.write_inherited(home)?;
            // Another server may have deleted the source, and erased its records during the copy.
            if log.inspect(|engine, _| Ok(engine.lowest_offset()?))? > Offset(0)
                && log.confirm_now(false)?.is_some_and(|it| it.has_ended)
            {
                return Err(lost_race().into());
            }
        }
        draft.write_own(home)
    }
}
