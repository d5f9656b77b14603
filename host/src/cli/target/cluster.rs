//! Finds a log that is kept on NATS or in PostgreSQL.

use clap::Args;
use proglog::Options;
use proglog_engine::{ErrorKind, Mode};
use proglog_server::{
    Home,
    metadata::{is_stream, stream_home},
};

use super::{
    nats::{self, NatsArgs},
    postgres::{self, PostgresArgs},
};
use crate::cli::{cluster::Cluster, failure::Failure, variables::typed};

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ClusterArgs {
    #[command(flatten)]
    pub(super) nats: NatsArgs,
    #[command(flatten)]
    pub(crate) postgres: PostgresArgs,
}

impl Cluster {
    pub(crate) fn heading(self) -> &'static str {
        match self {
            Self::Nats => nats::HEADING,
            Self::Postgres => postgres::HEADING,
        }
    }

    pub(crate) fn of_url(log: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.split_url(log).is_some())
    }

    /// Splits the URL of a log into the cluster's URL and the log's name.
    fn split_url(self, log: &str) -> Option<(String, &str)> {
        match self {
            Self::Nats => nats::split_url(log).map(|(url, name)| (url.to_owned(), name)),
            Self::Postgres => postgres::split_url(log),
        }
    }

    /// Fails if a log's URL has a password, because the URL appears in messages.
    pub(super) fn refuse_password(self, log: &str) -> Result<(), Failure> {
        let (has_password, other) = match self {
            Self::Nats => (
                nats::split_url(log).is_some_and(|it| it.0.contains('@')),
                "",
            ),
            Self::Postgres => (postgres::has_password(log), "set PGPASSWORD, or "),
        };
        if !has_password {
            return Ok(());
        }
        let (name, variable) = (self.name(), self.name().to_uppercase());
        Err(Failure::usage(format!(
            "a log's URL must not contain a password; {other}put the URL in PROGLOG_{variable}_URL, and give the log's name \
             with --engine {name}"
        )))
    }
}

impl ClusterArgs {
    fn url(&self, cluster: Cluster) -> Result<&str, Failure> {
        let (url, advice) = match cluster {
            Cluster::Nats => (
                &self.nats.nats_url,
                "--engine nats needs the URLs of the nodes; give --nats-url nats://HOST:PORT",
            ),
            Cluster::Postgres => (
                &self.postgres.postgres_url,
                "--engine postgres needs the URL of a database; give --postgres-url postgres://USER@HOST/DATABASE",
            ),
        };
        url.as_deref().ok_or_else(|| Failure::usage(advice))
    }

    /// Returns the cluster for a log's URL. For a plain name, returns the cluster whose URL is configured. A
    /// command-line option overrides an environment variable.
    pub(crate) fn cluster_of(&self, log: &str) -> Option<Cluster> {
        let is_typed = |it: &Cluster| typed(&format!("{}-url", it.name())).is_some();
        let has_option = Cluster::ALL.iter().any(is_typed);
        let mut given = Cluster::ALL
            .into_iter()
            .filter(|it| self.url(*it).is_ok() && is_typed(it) == has_option);
        Cluster::of_url(log).or(given
            .next()
            .filter(|_| given.next().is_none() && !log.contains("://")))
    }

    /// Returns the cluster's URL and the log's name, from a log's URL or name.
    pub(super) fn resolve<'a>(
        &self,
        cluster: Cluster,
        log: &'a str,
    ) -> Result<(String, &'a str), Failure> {
        (cluster.split_url(log)).map_or_else(|| Ok((self.url(cluster)?.to_owned(), log)), Ok)
    }

    fn connect(&self, cluster: Cluster, url: &str, name: &str) -> Result<Home, Failure> {
        match cluster {
            Cluster::Nats => self.nats.home(url, name),
            Cluster::Postgres => self.postgres.home(url, name),
        }
    }

    pub(crate) fn home(&self, cluster: Cluster, log: &str) -> Result<Home, Failure> {
        let (url, name) = self.resolve(cluster, log)?;
        let home = self.connect(cluster, &url, name)?;
        // On NATS, a log of exactly this name comes first, as in a directory.
        if cluster == Cluster::Nats
            && let Some((server, stream)) = name.trim_end_matches('/').rsplit_once("/streams/")
            && let Some((_, encoded)) = stream_home(&home, stream).to_string().rsplit_once('/')
            && encoded != stream
            && !exists(&home)?
            && let Ok(served) = self.connect(cluster, &url, &format!("{server}/streams/{encoded}"))
            && exists(&served)?
        {
            return Ok(served);
        }
        Ok(home)
    }

    /// Like [`ClusterArgs::home`], but reaches a stream through its server, which on NATS keeps the stream's metadata.
    pub(crate) fn home_with_metadata(&self, cluster: Cluster, log: &str) -> Result<Home, Failure> {
        if let Some((server, stream)) = self.server_of(cluster, log)?
            && let home = stream_home(&server, stream)
            && is_stream(&home)?
        {
            return Ok(home);
        }
        self.home(cluster, log)
    }

    /// If `log` is named `SERVER/streams/NAME`, returns the home of `SERVER`, and `NAME`.
    pub(crate) fn server_of<'a>(
        &self,
        cluster: Cluster,
        log: &'a str,
    ) -> Result<Option<(Home, &'a str)>, Failure> {
        let (url, name) = self.resolve(cluster, log)?;
        let parts = match cluster {
            Cluster::Nats => name.trim_end_matches('/').rsplit_once("/streams/"),
            Cluster::Postgres => name.trim_matches('/').split_once("/streams/"),
        };
        match parts {
            Some((server, stream)) if !server.trim_matches(['.', '/']).is_empty() => {
                Ok(Some((self.connect(cluster, &url, server)?, stream)))
            }
            _ => Ok(None),
        }
    }

    /// Like [`ClusterArgs::home`], but fails if the log is part of an unfinished copy. `for_metadata` selects the
    /// home of a stream's metadata, which on NATS differs from the home of its log.
    pub(super) fn finished_home(
        &self,
        cluster: Cluster,
        log: &str,
        for_metadata: bool,
    ) -> Result<Home, Failure> {
        cluster.refuse_password(log)?;
        if let Some((server, stream)) = self.server_of(cluster, log)? {
            server.check_finished()?;
            if for_metadata {
                return Ok(stream_home(&server, stream));
            }
        }
        let home = self.home(cluster, log)?;
        home.check_finished()?;
        Ok(home)
    }
}

/// Returns whether a cluster has this log.
pub(super) fn exists(home: &Home) -> proglog_engine::Result<bool> {
    match home.open(Mode::Read, Options::new()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    }
}
