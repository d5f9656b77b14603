//! Resolves the stream arguments of `list`, `create` and `delete`. These verbs go through a server, or access
//! PostgreSQL directly. Directories and NATS allow no direct access, because a server may own them exclusively.

use std::path::Path;

use clap::Arg;
use proglog_engine::remote::{RemoteStream, StreamList, StreamPage, StreamSettings};
use proglog_host::metadata::DirectStreams;

use super::{engine::EngineArgs, postgres::split_url, remote_access};
use crate::cli::{cluster::Cluster, failure::Failure};

/// Fetches a page of streams, given a name prefix, the name to start after, and a limit.
type Pages<'a> = Box<dyn Fn(&str, &str, u64) -> proglog_host::Result<StreamPage> + 'a>;

/// A reference to a stream, which may not exist yet.
pub(crate) enum NamedStream {
    Remote(Box<RemoteStream>),
    Direct { server: String, name: String },
}

impl EngineArgs {
    pub(crate) fn pages<'a>(&self, server: &'a str) -> Result<Pages<'a>, Failure> {
        if !self.is_direct(server) {
            let list = StreamList::at(server, &remote_access()?).map_err(Failure::of_options)?;
            return Ok(Box::new(move |prefix, after, limit| {
                list.page(prefix, after, limit)
            }));
        } else if split_stream(server).is_some() {
            return Err(Failure::usage(
                "the argument names a stream; end it before /streams/, and give the start of the names as --prefix",
            ));
        }
        let (streams, (path, parameters)) =
            (self.direct_streams(server)?, split_parameters(server));
        let url_of = move |name: &str| format!("{path}/streams/{name}{parameters}");
        Ok(Box::new(move |prefix, after, limit| {
            streams.page(prefix, after, limit, url_of)
        }))
    }

    /// Parses the URL of a stream. Connects to nothing yet.
    pub(crate) fn stream(&self, url: &str) -> Result<NamedStream, Failure> {
        if !self.is_direct(url) {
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

    fn is_direct(&self, url: &str) -> bool {
        self.cluster(Path::new(url)) == Some(Cluster::Postgres)
    }

    fn direct_streams(&self, server: &str) -> Result<DirectStreams, Failure> {
        Ok(DirectStreams::open(self.home(Path::new(server))?)?)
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
                engine.direct_streams(server)?.create(name, settings)
            }
        };
        created.map_err(Failure::of_options)
    }

    pub(crate) fn delete(&self, engine: &EngineArgs) -> Result<(), Failure> {
        match self {
            Self::Remote(stream) => Ok(stream.delete()?),
            Self::Direct { server, name } => Ok(engine.direct_streams(server)?.delete(name)?),
        }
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
