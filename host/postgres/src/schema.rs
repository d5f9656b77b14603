//! Creates and upgrades the schema `proglog`.

use proglog_engine::{ErrorKind, Result};

use crate::{
    connection::{Connection, Fault},
    pool::Pool,
    value::Column,
};

/// The migration scripts, grouped by schema version. Never change a released script.
const UPGRADES: &[&[&str]] = &[&[
    include_str!("schema/clock.sql"),
    include_str!("schema/tables.sql"),
    include_str!("schema/functions.sql"),
    include_str!("schema/catalog.sql"),
    include_str!("schema/removals.sql"),
    include_str!("schema/files.sql"),
]];
const RELATIONS: &str =
    "FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'proglog'";

/// Checks the database, brings its schema up to date, and finds the first epoch.
pub(crate) fn prepare(pool: &Pool) -> Result<()> {
    let prepare = |connection: &mut Connection, _| {
        check(connection)?;
        if version(connection)? < UPGRADES.len() {
            connection.execute("BEGIN ISOLATION LEVEL READ COMMITTED")?;
            let upgraded = upgrade(connection);
            connection.execute(if upgraded.is_ok() {
                "COMMIT"
            } else {
                "ROLLBACK"
            })?;
            upgraded?;
        }
        value(connection, "proglog.check_epoch(NULL)")
    };
    pool.set_epoch(pool.retry(|| pool.attempt(prepare))?);
    Ok(())
}

/// Runs the startup checks: PostgreSQL's version, unlogged tables and `full_page_writes`.
fn check(connection: &mut Connection) -> Result<(), Fault> {
    if value(
        connection,
        "current_setting('server_version_num')::int < 150000",
    )? {
        return Err(unsupported(
            "its version is too old; upgrade to PostgreSQL 15 or later",
        ));
    }
    if value(
        connection,
        &format!("EXISTS (SELECT {RELATIONS} AND relpersistence = 'u')"),
    )? {
        return Err(unsupported(
            "the schema proglog has an unlogged table, which a crash would empty; use ALTER TABLE with SET LOGGED",
        ));
    }
    if value(connection, "current_setting('full_page_writes') = 'off'")? {
        tracing::warn!(
            "PostgreSQL has full_page_writes = off; turn it on unless its storage never tears a page"
        );
    }
    Ok(())
}

fn version(connection: &mut Connection) -> Result<usize, Fault> {
    if value(
        connection,
        &format!("NOT EXISTS (SELECT {RELATIONS} AND relname = 'schema')"),
    )? {
        return Ok(0);
    }
    let version: Option<u64> = value(connection, "SELECT max(version) FROM proglog.schema")?;
    let version =
        version.ok_or_else(|| Fault::Transient("a restore has not finished".to_owned()))?;
    let known = usize::try_from(version)
        .ok()
        .filter(|it| *it <= UPGRADES.len());
    known
        .ok_or_else(|| unsupported("a newer proglog has upgraded its schema; upgrade this program"))
}

fn upgrade(connection: &mut Connection) -> Result<(), Fault> {
    // Serialize concurrent upgrades. The lock ends with the transaction, so it works behind a pooler.
    connection.execute(
        "SET LOCAL idle_in_transaction_session_timeout = '10s'; SELECT pg_advisory_xact_lock(hashtext('proglog'), 0)",
    )?;
    // Check first: CREATE SCHEMA IF NOT EXISTS needs a privilege that the owner of an existing schema may lack.
    if value(
        connection,
        "NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'proglog')",
    )? {
        connection.execute("CREATE SCHEMA proglog")?;
    }
    for (scripts, version) in UPGRADES.iter().zip(1_u64..).skip(version(connection)?) {
        scripts.iter().try_for_each(|it| connection.execute(it))?;
        connection.query("INSERT INTO proglog.schema VALUES ($1)", &[&version])?;
    }
    Ok(())
}

fn value<T: Column + Default>(connection: &mut Connection, expression: &str) -> Result<T, Fault> {
    let rows = connection.query(&format!("SELECT ({expression}) AS value"), &[])?;
    Ok(rows
        .first()
        .map_or(Ok(T::default()), |it| it.get("value"))?)
}

fn unsupported(why: &str) -> Fault {
    Fault::Setup(ErrorKind::Unsupported, why.to_owned())
}
