//! Parses the URL of a database. Error messages never quote the URL, because it may contain a password.

use std::{env, fs, path::Path, time::Duration};

use percent_encoding::percent_decode_str;
use proglog_engine::{Error, ErrorKind, Result, failed};
use tokio_postgres::{Config, config::TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{connection::describe, tls::Tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Address {
    /// The connection settings for each host in the URL.
    pub(crate) hosts: Vec<Config>,
    pub(crate) tls: MakeRustlsConnect,
    /// How long one host may take to accept a login.
    pub(crate) connect_timeout: Duration,
    /// The URL without user, password and parameters.
    pub(crate) label: String,
}

impl Address {
    pub(crate) fn parse(url: &str) -> Result<Self> {
        let rest = (url
            .strip_prefix("postgres://")
            .or(url.strip_prefix("postgresql://")))
        .ok_or_else(|| invalid("it must begin with postgres://"))?;
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        if login.contains(['/', '?']) {
            return Err(invalid(
                "in a password or a parameter, write / as %2F, ? as %3F and @ as %40",
            ));
        }
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (mut hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        if database.contains(['/', '&', '=']) {
            return Err(invalid(
                "only ? and parameters may follow the database's name",
            ));
        }
        let (mut tls, mut port, mut others) = (Tls::of_environment(), "5432", Vec::new());
        for parameter in parameters.split('&').filter(|it| !it.is_empty()) {
            match parameter.split_once('=') {
                Some(("sslmode", mode)) => tls.mode = Some(decoded(mode)),
                Some(("sslrootcert", file)) => tls.authorities = Some(decoded(file)),
                Some(("sslcert", file)) => tls.certificate = Some(decoded(file)),
                Some(("sslkey", file)) => tls.key = Some(decoded(file)),
                Some(("host", given)) => {
                    port = split_port(hosts).map_or(port, |it| it.1);
                    hosts = given;
                }
                Some(("port", given)) => port = given,
                Some(_) => others.push(parameter),
                None => return Err(invalid("a parameter has no value")),
            }
        }
        let common = format!("postgres:///{database}?{}", others.join("&")).parse::<Config>();
        let mut common = common.map_err(|error| invalid(&describe(&error)))?;
        set_login(&mut common, login);
        let (mode, tls) = tls.connector()?;
        common
            .ssl_mode(mode)
            .target_session_attrs(TargetSessionAttrs::ReadWrite);
        if common.get_application_name().is_none() {
            common.application_name("proglog");
        }
        Ok(Self {
            label: format!("postgres://{hosts}/{database}"),
            hosts: hosts
                .split(',')
                .map(|host| with_host(&common, host, port))
                .collect::<Result<_>>()?,
            connect_timeout: *common.get_connect_timeout().unwrap_or(&CONNECT_TIMEOUT),
            tls,
        })
    }
}

fn set_login(config: &mut Config, login: &str) {
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    if !user.is_empty() {
        config.user(decoded(user));
    } else if let (None, Ok(user)) = (config.get_user(), env::var("PGUSER")) {
        config.user(user);
    }
    if !password.is_empty() {
        config.password(Vec::from_iter(percent_decode_str(password)));
    } else if let (None, Some(password)) = (config.get_password(), env::var_os("PGPASSWORD")) {
        config.password(password.as_encoded_bytes());
    }
}

fn split_port(host: &str) -> Option<(&str, &str)> {
    host.rsplit_once(':').filter(|_| !host.ends_with(']'))
}

fn with_host(common: &Config, host: &str, default_port: &str) -> Result<Config> {
    let (host, port) = split_port(host).unwrap_or((host, default_port));
    let port = port
        .parse()
        .map_err(|_| invalid("a port is not a number up to 65535"))?;
    if host.is_empty() {
        return Err(invalid("a host is missing"));
    } else if host.contains(':') && !host.starts_with('[') {
        return Err(invalid("a login must end with @, and IPv6 needs brackets"));
    }
    let mut config = common.clone();
    config
        .host(decoded(host.trim_matches(['[', ']'])))
        .port(port);
    Ok(config)
}

/// Returns the first line of a file.
pub(crate) fn read_password(file: &Path) -> Result<Vec<u8>> {
    let content = fs::read(file).map_err(|error| failed("read", file, &error))?;
    Ok(content
        .into_iter()
        .take_while(|it| !b"\r\n".contains(it))
        .collect())
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn invalid(why: &str) -> Error {
    let message =
        format!("the URL of PostgreSQL is invalid: {why}; give postgres://USER@HOST:PORT/DATABASE");
    Error::new(ErrorKind::InvalidArgument, message)
}
