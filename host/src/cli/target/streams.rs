//! Resolves the arguments of the verbs that manage streams, such as `list` and `delete`. These verbs go through a server,
//! or directly to PostgreSQL or to a stopped server's directory. NATS allows no direct access.

use std::{path::Path, process::ExitCode};

use clap::Arg;
use proglog_engine::{
    home::CONFIG_FILE,
    remote::{Listing, RemoteStream, StreamList, StreamPage, StreamSettings},
};
use proglog_host::metadata::DirectStreams;

use super::{engine::EngineArgs, postgres::split_url, remote_access};
use crate::cli::{
    cluster::Cluster,
    failure::{Done, Failure},
    text::visible_line,
};

/// A server's streams, for listing.
pub(crate) enum StreamPages<'a> {
    Remote(Box<StreamList>),
    Direct(Box<DirectStreams>, &'a str),
}

/// A reference to a stream, which may not exist yet.
pub(crate) enum NamedStream {
    Remote(Box<RemoteStream>),
    Direct { server: String, name: String },
}

/// The connection to the streams of the server that was last accessed directly.
#[derive(Default)]
pub(crate) struct Session(Option<(String, DirectStreams)>);

impl EngineArgs {
    pub(crate) fn pages<'a>(&self, server: &'a str) -> Result<StreamPages<'a>, Failure> {
        let is_directory = self.is_directory(server);
        if !is_directory && !self.is_postgres(server) {
            return Ok(StreamPages::Remote(self.remote_list(server)?.into()));
        }
        let is_stream = match is_directory {
            true => Path::new(server).join(CONFIG_FILE).exists(),
            false => split_stream(server).is_some(),
        };
        if is_stream {
            return Err(Failure::usage(
                "the argument names a stream; end it before /streams/, and give the start of the names as --prefix",
            ));
        }
        Ok(StreamPages::Direct(
            self.direct_streams(server)?.into(),
            server,
        ))
    }

    pub(crate) fn remote_list(&self, server: &str) -> Result<StreamList, Failure> {
        if self.is_directory(server) || self.is_postgres(server) {
            return Err(Failure::usage(
                "--follow needs a running server; give its URL, such as http://localhost:8080",
            ));
        }
        StreamList::at(server, &remote_access()?).map_err(Failure::of_options)
    }

    /// Runs `work` with a session, and then completes its changes.
    pub(crate) fn in_session<T>(
        &self,
        work: impl FnOnce(&mut Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut session = Session::default();
        let done = work(&mut session);
        let closed = session.close();
        done.and_then(|done| closed.map(|()| done))
    }

    /// Calls `change` on each stream, and stops at the first failure. First validates all URLs.
    pub(crate) fn for_each_stream(
        &self,
        urls: &[String],
        action: &str,
        change: impl Fn(&NamedStream, &mut Session) -> Result<(), Failure>,
    ) -> Done {
        // Do not keep the results: each would hold its own connection.
        urls.iter().try_for_each(|url| self.stream(url).map(drop))?;
        self.in_session(|session| {
            for url in urls {
                let stream = self.stream(url)?;
                let name = visible_line(&stream.name());
                change(&stream, session)
                    .map_err(|it| it.while_trying(&format!("{action} {name}")))?;
            }
            Ok(ExitCode::SUCCESS)
        })
    }

    /// Parses the URL of a stream. Connects to nothing yet.
    pub(crate) fn stream(&self, url: &str) -> Result<NamedStream, Failure> {
        let in_directory = crate::cli::system::split_at_streams(url);
        if let Some((server, name)) = in_directory.filter(|it| self.is_directory(it.0))
            && let Some(name) = DirectStreams::unescape(name)
        {
            let server = server.to_owned();
            return Ok(NamedStream::Direct { server, name });
        } else if !self.is_postgres(url) {
            let stream = RemoteStream::at(url, &remote_access()?).map_err(Failure::of_options)?;
            return Ok(NamedStream::Remote(Box::new(stream)));
        }
        let (server, name) = split_stream(url).ok_or_else(|| {
            Failure::usage(
                "the argument names no stream; give postgres://HOST/DATABASE/SERVER/streams/NAME",
            )
        })?;
        Ok(NamedStream::Direct { server, name })
    }

    /// Returns the database's URL and the name in it, which may be empty. `None` unless `log` is in PostgreSQL.
    pub(crate) fn in_postgres<'a>(
        &self,
        log: &'a str,
    ) -> Result<Option<(String, &'a str)>, Failure> {
        if !self.is_postgres(log) {
            return Ok(None);
        }
        Cluster::Postgres.refuse_password(log)?;
        let (url, name) = self.clusters.resolve(Cluster::Postgres, log)?;
        Ok(Some((url, name.trim_matches('/'))))
    }

    fn is_directory(&self, server: &str) -> bool {
        !self.is_remote(Path::new(server)) && Path::new(server).is_dir()
    }

    fn is_postgres(&self, url: &str) -> bool {
        self.cluster(Path::new(url)) == Some(Cluster::Postgres)
    }

    fn direct_streams(&self, server: &str) -> Result<DirectStreams, Failure> {
        if self.is_directory(server) {
            self.require_log(Path::new(server))?;
        }
        Ok(DirectStreams::open(self.home(Path::new(server))?)?)
    }
}

impl StreamPages<'_> {
    /// Returns up to `limit` streams whose names begin with `prefix` and sort after `after`.
    pub(crate) fn page(
        &self,
        listing: Listing,
        prefix: &str,
        after: &str,
        limit: u64,
    ) -> proglog_host::Result<StreamPage> {
        match self {
            Self::Remote(list) => list.page_of(listing, prefix, after, limit),
            Self::Direct(streams, server) => {
                let (path, parameters) = split_parameters(server);
                streams.page(listing, prefix, after, limit, |name| {
                    format!("{path}/streams/{name}{parameters}")
                })
            }
        }
    }

    pub(crate) fn close(self) -> proglog_host::Result<()> {
        match self {
            Self::Remote(_) => Ok(()),
            Self::Direct(streams, _) => streams.close(),
        }
    }
}

impl Session {
    fn streams(&mut self, engine: &EngineArgs, server: &str) -> Result<&DirectStreams, Failure> {
        let open = match self.0.take_if(|it| it.0 == server) {
            Some(open) => open,
            None => {
                self.close()?;
                (server.to_owned(), engine.direct_streams(server)?)
            }
        };
        Ok(&self.0.insert(open).1)
    }

    fn close(&mut self) -> Result<(), Failure> {
        Ok(self.0.take().map_or(Ok(()), |it| it.1.close())?)
    }
}

impl NamedStream {
    /// Returns the stream's unescaped name.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Remote(stream) => stream.name().into_owned(),
            Self::Direct { name, .. } => name.clone(),
        }
    }

    /// Creates the stream. Returns `false` if it already exists with the same settings.
    pub(crate) fn create(
        &self,
        engine: &EngineArgs,
        session: &mut Session,
        mut settings: StreamSettings,
    ) -> Result<bool, Failure> {
        let created = match self {
            Self::Remote(stream) => stream.create(&settings),
            Self::Direct { server, name } => {
                if let Some(source) = settings
                    .forked_from
                    .as_mut()
                    .filter(|it| it.contains("://"))
                {
                    let beside = split_stream(source).filter(|it| it.0 == *server);
                    let elsewhere = || {
                        Failure::usage(
                            "a fork must be on the server of its source; give the source's name",
                        )
                    };
                    *source = beside.ok_or_else(elsewhere)?.1;
                }
                session.streams(engine, server)?.create(name, settings)
            }
        };
        created.map_err(Failure::of_options)
    }

    /// Runs `remote` on a stream that a server's URL names, and otherwise `direct`.
    pub(crate) fn either<T>(
        &self,
        engine: &EngineArgs,
        session: &mut Session,
        remote: impl FnOnce(&RemoteStream) -> proglog_host::Result<T>,
        direct: impl FnOnce(&DirectStreams, &str) -> proglog_host::Result<T>,
    ) -> Result<T, Failure> {
        Ok(match self {
            Self::Remote(stream) => remote(stream)?,
            Self::Direct { server, name } => direct(session.streams(engine, server)?, name)?,
        })
    }
}

/// Hides all engines except PostgreSQL in an option's help.
pub(crate) fn with_direct_help(option: Arg) -> Arg {
    let help = "With `postgres`, give names in the database at --postgres-url instead of URLs";
    match option.get_long() {
        Some("engine") => option
            .long_help(help)
            .hide_short_help(true)
            .hide_possible_values(true)
            .hide_default_value(true),
        Some(name) if Cluster::of_option(name) == Some(Cluster::Nats) => option.hide(true),
        _ => option,
    }
}

/// Splits a log's URL before its `?`, and drops final slashes. A plain name has no parameters.
fn split_parameters(log: &str) -> (&str, &str) {
    let start = split_url(log).and(log.find('?'));
    let (path, parameters) = log.split_at(start.unwrap_or(log.len()));
    (path.trim_end_matches('/'), parameters)
}

/// Splits `SERVER/streams/NAME` into `SERVER`, with any URL parameters, and the unescaped `NAME`.
fn split_stream(log: &str) -> Option<(String, String)> {
    let (path, parameters) = split_parameters(log);
    let name = split_url(path).map_or(path, |it| it.1);
    let (_, stream) = name.trim_start_matches('/').split_once("/streams/")?;
    let server = path.strip_suffix(stream)?.strip_suffix("/streams/")?;
    Some((
        format!("{server}{parameters}"),
        DirectStreams::unescape(stream)?,
    ))
}
