//! Creates and upgrades the schema.

use std::{thread, time::Duration};

use proglog_engine::{ErrorKind, Result};

use crate::{
    PostgresOptions,
    connection::{BEGIN, Connection},
    fault::{Fault, LOGICAL_COPY},
    options::DEFAULT_SCHEMA,
    pool::{Lane, Pool},
    value::Column,
};

/// The scripts that change the tables for each schema version. Never change what a released one does.
const UPGRADES: &[&str] = &[
    concat!(
        include_str!("schema/clock.sql"),
        include_str!("schema/tables.sql")
    ),
    include_str!("schema/tables-2.sql"),
    include_str!("schema/tables-3.sql"),
];
/// Each upgrade replaces these. Changing one needs a new version.
const FUNCTIONS: &[&str] = &[
    include_str!("schema/checks.sql"),
    include_str!("schema/notices.sql"),
    include_str!("schema/changes.sql"),
    include_str!("schema/presence.sql"),
    include_str!("schema/lives.sql"),
    include_str!("schema/totals.sql"),
    include_str!("schema/functions.sql"),
    include_str!("schema/catalog.sql"),
    include_str!("schema/removals.sql"),
    include_str!("schema/files.sql"),
    include_str!("schema/erasure.sql"),
];
/// Selects the schema's tables and indexes. This needs no privilege.
const RELATIONS: &str =
    "FROM pg_class WHERE relnamespace = to_regnamespace(rtrim('proglog.', '.'))";

/// Checks the database, brings its schema up to date, and finds the first epoch.
pub(crate) fn prepare(pool: &Pool) -> Result<()> {
    let prepare = |connection: &mut Connection, _| {
        check(connection)?;
        let (installed, options) = (version(connection)?, &pool.options);
        let is_copy = is_logical_copy(connection)?;
        if installed < UPGRADES.len() || was_renamed(connection)? {
            if is_copy {
                return Err(unsupported(&format!(
                    "its schema needs an upgrade, but {LOGICAL_COPY}"
                )));
            }
            let is_older = (1..UPGRADES.len()).contains(&installed);
            connection.execute(BEGIN)?;
            let upgraded = upgrade(connection, options);
            connection.execute(if upgraded.is_ok() {
                "COMMIT"
            } else {
                "ROLLBACK"
            })?;
            upgraded.map_err(|fault| explained(fault, is_older))?;
        } else if is_copy {
            tracing::warn!("{LOGICAL_COPY}");
        }
        let rows = connection.call(None, "SELECT proglog.check_epoch(NULL, $1)", &[&!is_copy])?;
        Ok(rows.first().map_or(Ok(0), |it| it.get("check_epoch"))?)
    };
    pool.set_epoch(pool.retry(|| pool.attempt(Lane::Write, prepare))?);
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
            "its schema has an unlogged table, which a crash would empty; use ALTER TABLE with SET LOGGED",
        ));
    }
    // Where `fsync` is off and accepted, the storage is not PostgreSQL's own.
    let tears = "current_setting('full_page_writes') = 'off' AND current_setting('fsync') = 'on'";
    if value(connection, tears)? {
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

/// The functions name their schema, so they must be replaced if it has a new name.
fn was_renamed(connection: &mut Connection) -> Result<bool, Fault> {
    const SQL: &str = "
        EXISTS (SELECT FROM pg_proc WHERE pronamespace = to_regnamespace(rtrim('proglog.', '.'))
            AND proname = 'find' AND strpos(prosrc, ' proglog.heads') = 0)";
    value(connection, SQL)
}

fn is_logical_copy(connection: &mut Connection) -> Result<bool, Fault> {
    let sql = format!(
        "EXISTS (SELECT {RELATIONS} AND relname = 'logs' AND oid IN (SELECT srrelid FROM pg_subscription_rel))"
    );
    value(connection, &sql)
}

fn explained(fault: Fault, is_older: bool) -> Fault {
    match fault {
        Fault::Locked(why) => {
            // Let the statements of running servers pass, which have queued up behind the upgrade.
            thread::sleep(Duration::from_secs(3));
            Fault::Locked(format!(
                "its schema cannot be upgraded while it is in use: {why}"
            ))
        }
        Fault::Final(error) if is_older && error.kind() == ErrorKind::Full => {
            let why = format!(
                "its schema needs space for an upgrade: {error}; delete or move streams with the older proglog"
            );
            Fault::Setup(ErrorKind::Full, why)
        }
        fault => fault,
    }
}

fn upgrade(connection: &mut Connection, options: &PostgresOptions) -> Result<(), Fault> {
    // Serialize concurrent upgrades. The lock ends with the transaction, so it works behind a pooler. Wait for a table
    // just long enough for autovacuum to give way.
    connection.execute(
        "SET LOCAL idle_in_transaction_session_timeout = '10s'; SELECT pg_advisory_xact_lock(hashtext('proglog'), 0); \
         SET LOCAL lock_timeout = '1500ms'",
    )?;
    let installed = version(connection)?;
    if installed == 0 {
        create(connection, options)?;
    } else if installed == UPGRADES.len() && !was_renamed(connection)? {
        return Ok(());
    } else {
        // Whatever the upgrade creates must belong to the tables' owner.
        connection.execute("SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class WHERE oid = 'proglog.logs'::regclass")?;
    }
    for (script, version) in UPGRADES.iter().zip(1_u64..).skip(installed) {
        connection.execute(script)?;
        connection.query("INSERT INTO proglog.schema VALUES ($1)", &[&version])?;
    }
    FUNCTIONS.iter().try_for_each(|it| connection.execute(it))
}

fn create(connection: &mut Connection, options: &PostgresOptions) -> Result<(), Fault> {
    const IN_USE: &str = "
        EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND classid <> 'pg_default_acl'::regclass
            AND refobjid = to_regnamespace(rtrim('proglog.', '.')))";
    let schema = &options.schema;
    if !options.may_create {
        let why = format!("it has no logs in the schema {schema}; check --postgres-schema");
        return Err(Fault::Setup(ErrorKind::NotFound, why));
    } else if value(
        connection,
        "current_setting('default_transaction_read_only') = 'on'",
    )? {
        return Err(unsupported(&format!(
            "it is read-only, and has no streams in the schema {schema}"
        )));
    } else if schema != DEFAULT_SCHEMA && value(connection, IN_USE)? {
        return Err(unsupported(&format!(
            "the schema {schema} has other objects; name a new or empty one"
        )));
    }
    // Check first: CREATE SCHEMA IF NOT EXISTS needs a privilege that the owner of an existing schema may lack.
    match value(
        connection,
        "to_regnamespace(rtrim('proglog.', '.')) IS NULL",
    )? {
        true => connection.execute(&format!("CREATE SCHEMA \"{schema}\"")),
        false => Ok(()),
    }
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
