//! Classifies the failures of statements and logins.

use std::{error::Error as _, io};

use proglog_engine::{Error, ErrorKind};
use tokio_postgres::error::Severity;

/// Why `proglog.check_epoch` refuses to write.
pub(crate) const LOGICAL_COPY: &str = "this database gets proglog's tables by logical replication, which a write could stop, \
    so proglog only reads them; if you have switched to it for good, run DROP SUBSCRIPTION there";

/// Why an attempt has failed.
#[derive(Clone)]
pub(crate) enum Fault {
    /// Nothing was changed, and a later attempt may succeed.
    Transient(String),
    /// Like `Transient`, after a wait for a lock.
    Locked(String),
    /// Nothing was changed, because the role lacks a privilege.
    Denied(String),
    /// Nothing was changed, because the session's defaults for transactions do not suit the statement.
    NeedsBegin,
    /// Nothing was changed, because the database has moved to a new epoch, which this variant holds.
    Epoch(u64),
    /// The statement may have been committed, or may still be.
    Unknown(String),
    /// Nothing was changed, and nothing will work until an operator acts.
    Setup(ErrorKind, String),
    Final(Error),
}

impl Fault {
    /// Classifies an error by its SQLSTATE: see the appendix "PostgreSQL Error Codes" of PostgreSQL's manual.
    pub(crate) fn of(error: &tokio_postgres::Error) -> Self {
        let why = describe(error);
        let is_abort =
            |it: &&tokio_postgres::error::DbError| it.parsed_severity() == Some(Severity::Error);
        let Some(error) = error.as_db_error().filter(is_abort) else {
            return Self::Unknown(why);
        };
        let (code, epoch) = (
            error.code().code(),
            error.hint().and_then(|it| it.parse().ok()),
        );
        let fail = |kind| Self::Final(Error::new(kind, format!("PostgreSQL reports: {why}")));
        match (code, code.get(..2).unwrap_or_default()) {
            ("PL001", _) => Self::Epoch(epoch.map_or(0, i64::cast_unsigned)),
            ("PL002", _) => Self::Setup(ErrorKind::Unsupported, why),
            // A read-only session refuses an INSERT or UPDATE before `check_epoch` runs. On a standby, BEGIN then fails.
            ("PL003" | "25006", _) => Self::NeedsBegin,
            // Servers treat this like a full database: they go on reading.
            ("PL005", _) => Self::Final(Error::new(ErrorKind::Full, LOGICAL_COPY)),
            ("42501", _) => Self::Denied(why),
            ("55P03", _) => Self::Locked(why),
            ("53100", _) => fail(ErrorKind::Full),
            // The host may have become a standby. `Unknown` makes the pool discard the connection.
            ("55000" | "0A000", _) | (_, "08") => Self::Unknown(why),
            // Retry a missing schema, table, function or type, because a restore may still be running.
            ("3F000" | "42P01" | "42883" | "42704", _) => Self::Transient(format!(
                "{why} (if the schema was dropped, or an older one restored, restart this program)"
            )),
            (_, "40" | "53" | "55" | "57") => Self::Transient(why),
            _ => fail(ErrorKind::Io),
        }
    }

    /// Returns whether a login failed in the TLS handshake, or at the host's rules for who may connect how.
    pub(crate) fn may_be_due_to_tls(error: &tokio_postgres::Error) -> bool {
        let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
        error.code().is_some_and(|it| it.code() == "28000")
            || cause.is_some_and(|it| it.kind() == io::ErrorKind::InvalidData)
    }

    pub(crate) fn of_login(error: &tokio_postgres::Error) -> Self {
        let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
        let may_pass = match (error.code(), cause) {
            (Some(code), _) => !matches!(code.code().get(..2), Some("28" | "3D" | "42")),
            // TLS reports a wrong certificate as invalid data.
            (_, Some(cause)) => cause.kind() != io::ErrorKind::InvalidData,
            _ => error.is_closed(),
        };
        match (may_pass, describe(error)) {
            (true, why) => Self::Transient(why),
            (false, why) if cause.is_some() => Self::Setup(
                ErrorKind::Refused,
                format!(
                    "{why}; check sslrootcert, and that the certificate has version 3, a subjectAltName, and a key of RSA, P-256, P-384 or Ed25519"
                ),
            ),
            (false, why) if why.ends_with("password missing") => Self::Setup(
                ErrorKind::Refused,
                "it needs a password; set PGPASSWORD, or add a line to ~/.pgpass and chmod 600 that file".to_owned(),
            ),
            (false, why) => {
                let advice = match error.code().map(|it| it.code()) {
                    Some("3D000") => "create it, or check its name in the URL",
                    Some("28000") => "check the user and sslmode",
                    None if why.contains("TLS") => "turn TLS on there, or change sslmode",
                    _ => "check the URL and the password",
                };
                Self::Setup(ErrorKind::Refused, format!("{why}; {advice}"))
            }
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

/// Formats an error. Omits PostgreSQL's detail field, which may quote records.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
