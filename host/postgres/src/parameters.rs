//! Collects the parameters of a connection as libpq does: from a URL or `key=value` pairs, a service file, and the
//! environment. Error messages never quote a value, because it may be a password.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    str::FromStr,
};

use percent_encoding::percent_decode_str;
use proglog::storage::FsBackend;
use proglog_engine::{Error, ErrorKind, Result};

/// The parameters that have a variable.
const VARIABLES: &[(&str, &str)] = &[
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("dbname", "PGDATABASE"),
    ("gssencmode", "PGGSSENCMODE"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("min_protocol_version", "PGMINPROTOCOLVERSION"),
    ("options", "PGOPTIONS"),
    ("passfile", "PGPASSFILE"),
    ("password", "PGPASSWORD"),
    ("port", "PGPORT"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("requiressl", "PGREQUIRESSL"),
    ("service", "PGSERVICE"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslcert", "PGSSLCERT"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslkey", "PGSSLKEY"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslsni", "PGSSLSNI"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("user", "PGUSER"),
];
/// The other parameters, apart from those in [`IGNORED`].
const OTHERS: &[&str] = &[
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "replication",
    "tcp_user_timeout",
];
/// These only tune, or belong to a way of logging in that we lack, which then fails by itself.
const IGNORED: &[&str] = &[
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "max_protocol_version",
    "oauth_client_id",
    "oauth_client_secret",
    "oauth_issuer",
    "oauth_scope",
    "scram_client_key",
    "scram_server_key",
    "sslcompression",
    "sslkeylogfile",
    "sslpassword",
];
/// The values of `target_session_attrs` that are accepted.
pub(crate) const SESSION_TARGETS: &[&str] = &[
    "any",
    "primary",
    "read-write",
    "read-only",
    "prefer-standby",
];

pub(crate) struct Parameters {
    values: BTreeMap<String, Vec<u8>>,
    /// The working directory at the start. Files are read again for each connection.
    directory: PathBuf,
}

impl Parameters {
    pub(crate) fn of(text: &str) -> Result<Self> {
        let mut this = Self {
            values: BTreeMap::new(),
            directory: FsBackend::anchored(Path::new(".")),
        };
        match (text.strip_prefix("postgres://")).or(text.strip_prefix("postgresql://")) {
            Some(rest) => this.read_url(rest)?,
            None if text
                .chars()
                .all(|it| it.is_alphanumeric() || "_-".contains(it)) =>
            {
                this.set("dbname", text.into())?
            }
            None => this.read_pairs(text)?,
        }
        this.read_environment()?;
        Ok(this)
    }

    /// Fills in the missing parameters.
    fn read_environment(&mut self) -> Result<()> {
        let variable = env::var("PGSERVICE").ok().filter(|it| !it.is_empty());
        if let Some(service) = self.text("service").or(variable) {
            self.read_service(&service)?;
        }
        for (name, variable) in VARIABLES {
            let is_missing = !self.values.contains_key(*name);
            if let Some(value) = env::var_os(variable).filter(|it| is_missing && !it.is_empty()) {
                self.set(name, value.into_encoded_bytes())?;
            }
        }
        Ok(())
    }

    /// An empty value counts as missing.
    pub(crate) fn bytes(&self, name: &str) -> Option<&[u8]> {
        Some(&**self.values.get(name)?).filter(|it| !it.is_empty())
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes(name)?).into_owned())
    }

    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        let value = self.text(name)?;
        proglog_engine::secret::of_pem(&value).or_else(|| Some(self.directory.join(value)))
    }

    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parsed = self.text(name).map(|it| it.trim().parse()).transpose();
        parsed.map_err(|_| invalid(&format!("{name} must be a whole number")))
    }

    /// Returns the meaning of a parameter's value, or `None` if it is missing. Fails for a value that is not listed.
    pub(crate) fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let meaning = |value: String| {
            let found = choices.iter().find(|it| it.0.eq_ignore_ascii_case(&value));
            found.map(|it| it.1).ok_or_else(|| {
                let values = Vec::from_iter(choices.iter().map(|it| it.0)).join(", ");
                self.refusal(name, &format!("give one of these: {values}"))
            })
        };
        // Refuse an empty value too: it would hide a variable that demands more security.
        let value = self
            .values
            .get(name)
            .map(|it| String::from_utf8_lossy(it).into_owned());
        value.map(meaning).transpose()
    }

    /// Returns the error for a parameter that cannot be obeyed.
    pub(crate) fn refusal(&self, name: &str, advice: &str) -> Error {
        let variable = VARIABLES.iter().find(|it| it.0 == name);
        let is_source = |it: &&(&str, &str)| {
            env::var_os(it.1).is_some_and(|it| Some(it.as_encoded_bytes()) == self.bytes(name))
        };
        let name = variable.filter(is_source).map_or(name, |it| it.1);
        let message = format!("cannot connect to PostgreSQL with this {name}; {advice}");
        Error::new(ErrorKind::InvalidArgument, message)
    }

    fn set(&mut self, name: &str, value: Vec<u8>) -> Result<()> {
        if !is_known(name) {
            return Err(
                match name.bytes().all(|it| it.is_ascii_lowercase() || it == b'_') {
                    true => invalid(&format!("the parameter `{name}` is unknown, so remove it")),
                    false => {
                        invalid("it must begin with postgres://, and have only libpq's parameters")
                    }
                },
            );
        }
        self.values.insert(name.to_owned(), value);
        Ok(())
    }

    fn set_default(&mut self, name: &str, value: Vec<u8>) -> Result<()> {
        match self.values.contains_key(name) {
            true => Ok(()),
            false => self.set(name, value),
        }
    }

    fn read_url(&mut self, url: &str) -> Result<()> {
        const ESCAPE: &str = "in a password, write / as %2F, ? as %3F and @ as %40";
        let authority = url.split('/').next().unwrap_or(url);
        // A password may have `?`, and a parameter `@`. Only a parameter's name tells them apart.
        let mut marks = authority.match_indices('?').map(|it| it.0);
        let end =
            marks.find(|&at| authority[..at].contains('@') && has_parameter(&authority[at..]));
        let authority = &authority[..end.unwrap_or(authority.len())];
        let (login, rest) =
            (authority.rfind('@')).map_or(("", url), |at| (&url[..at], &url[at + 1..]));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        if database.contains('@') || login.split_once('?').is_some_and(|it| has_parameter(it.1)) {
            return Err(invalid(ESCAPE));
        } else if database.contains(['/', '&', '=']) {
            return Err(invalid(
                "only ? and parameters may follow the database's name",
            ));
        }
        let hosts = hosts.split(',').map(split_port);
        let (hosts, ports): (Vec<_>, Vec<_>) = hosts.collect::<Result<_>>()?;
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", database),
        ] {
            if !value.trim_matches(',').is_empty() {
                self.set(name, percent_decode_str(value).collect())?;
            }
        }
        for parameter in parameters.split('&').filter(|it| !it.is_empty()) {
            match parameter.split_once('=') {
                Some(("ssl", "true")) => self.set("sslmode", "require".into())?,
                Some((name, value)) => self.set(
                    &percent_decode_str(name).decode_utf8_lossy(),
                    percent_decode_str(value).collect(),
                )?,
                None => return Err(invalid("a parameter has no value")),
            }
        }
        Ok(())
    }

    fn read_pairs(&mut self, mut text: &str) -> Result<()> {
        loop {
            let (name, rest) =
                (text.split_once('=')).ok_or_else(|| invalid("it must begin with postgres://"))?;
            let quoted = rest.trim_start().strip_prefix('\'');
            let (mut characters, mut value) =
                (quoted.unwrap_or(rest.trim_start()).chars(), String::new());
            loop {
                match (characters.next(), quoted) {
                    (Some('\\'), _) => value.extend(characters.next()),
                    (Some('\''), Some(_)) | (None, None) => break,
                    (Some(space), None) if space.is_whitespace() => break,
                    (Some(character), _) => value.push(character),
                    (None, Some(_)) => return Err(invalid("a quotation mark is missing")),
                }
            }
            self.set(name.trim(), value.into())?;
            text = characters.as_str().trim_start();
            if text.is_empty() {
                return Ok(());
            }
        }
    }

    fn read_service(&mut self, service: &str) -> Result<()> {
        let own = (env::var_os("PGSERVICEFILE").map(PathBuf::from))
            .or_else(|| user_file(".pg_service.conf", ".pg_service.conf"));
        let system = env::var_os("PGSYSCONFDIR").unwrap_or("/etc/postgresql-common".into());
        let heading = format!("[{service}]");
        for file in own
            .into_iter()
            .chain([Path::new(&system).join("pg_service.conf")])
        {
            let content = fs::read_to_string(file).unwrap_or_default();
            let mut lines = content.lines().map(str::trim);
            if !lines.any(|it| it.starts_with(&heading)) {
                continue;
            }
            let section = lines.take_while(|it| !it.starts_with('['));
            for line in section.filter(|it| !it.is_empty() && !it.starts_with('#')) {
                let pair = line.split_once('=');
                let (name, value) = pair.ok_or_else(|| invalid("a line of its service lacks ="))?;
                self.set_default(name, value.into())?;
            }
            return Ok(());
        }
        let message = format!("no service file of PostgreSQL has {heading}; check PGSERVICEFILE");
        Err(Error::new(ErrorKind::InvalidArgument, message))
    }
}

fn is_known(name: &str) -> bool {
    VARIABLES.iter().any(|it| it.0 == name) || OTHERS.contains(&name) || IGNORED.contains(&name)
}

fn has_parameter(query: &str) -> bool {
    let mut pairs = query.split(['?', '&']).filter_map(|it| it.split_once('='));
    pairs.any(|it| is_known(it.0))
}

/// Returns the path of one of libpq's files in the user's home.
pub(crate) fn user_file(on_unix: &str, on_windows: &str) -> Option<PathBuf> {
    match cfg!(windows) {
        true => Some(
            Path::new(&env::var_os("APPDATA")?)
                .join("postgresql")
                .join(on_windows),
        ),
        false => Some(env::home_dir()?.join(on_unix)),
    }
}

/// Splits `HOST:PORT` or `[ADDRESS]:PORT`. The port may be empty.
pub(crate) fn split_port(text: &str) -> Result<(&str, &str)> {
    match text.strip_prefix('[').and_then(|it| it.split_once(']')) {
        Some((address, port)) => Ok((address, port.trim_prefix(':'))),
        None if text.matches(':').count() > 1 => {
            Err(invalid("a login must end with @, and IPv6 needs brackets"))
        }
        None => Ok(text.split_once(':').unwrap_or((text, ""))),
    }
}

pub(crate) fn invalid(why: &str) -> Error {
    let message =
        format!("the URL of PostgreSQL is invalid: {why}; give postgres://USER@HOST:PORT/DATABASE");
    Error::new(ErrorKind::InvalidArgument, message)
}
