//! Writes the metadata files of a log. Each write is conditional, so a delayed write cannot replace a newer file.

use proglog_engine::{Result, catalog::Keys, home::CONFIG_FILE};

use crate::{home::PostgresHome, lookup::Head, value::milliseconds};

pub(crate) enum Condition {
    /// The name still belongs to the log that is being built, and none of its records can have been lost. This is the
    /// log's id XOR the epoch of its creation.
    Lease(u64),
    /// The files still have this [`version`].
    Version(u64),
}

/// Returns the version of a log's files. It includes the epoch, so that a version from an earlier epoch never matches.
pub(crate) fn version(head: &Head) -> u64 {
    head.files_version ^ head.epoch ^ head.id
}

/// Replaces or removes a file. Returns whether the condition was met.
pub(crate) fn write(
    home: &PostgresHome,
    file: &str,
    content: Option<&[u8]>,
    condition: Condition,
) -> Result<bool> {
    const SQL: &str = "
        SELECT proglog.is_heard($14) FROM proglog.write_file($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";
    const REPLACE_CONFIG: &str = "
        SELECT proglog.is_heard($14), (SELECT log FROM proglog.streams WHERE log = id AND expires <> $13) AS outdated
        FROM proglog.write_file($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13) id";
    const SET_EXPIRES: &str = "
        UPDATE proglog.streams SET expires = $2
        WHERE log = $1 AND $3 = (SELECT content FROM proglog.files WHERE log = $1 AND name = 'stream.json')";
    let (place, database) = (&home.place, &home.database);
    let (id, version) = match condition {
        Condition::Lease(id) => (Some(id), None),
        Condition::Version(version) => (None, Some(version)),
    };
    let keys = content
        .filter(|_| file == CONFIG_FILE && place.is_stream())
        .map(Keys::of);
    let keys = keys.as_ref();
    let replacing = keys.filter(|_| version.is_some());
    let written = database.pool.commit(
        replacing.map_or(SQL, |_| REPLACE_CONFIG),
        &[
            &&*place.server,
            &&*place.name,
            &id,
            &version,
            &file,
            &content,
            &keys.map(|it| it.name.as_bytes()),
            &keys.map(|it| it.owner.as_deref().unwrap_or_default().as_bytes()),
            &keys.map(|it| it.is_fork),
            &keys.and_then(|it| it.check_in).map(milliseconds),
            &keys.map(|it| it.life.0),
            &keys.map(|it| it.expires),
            &database.notices.slot(),
        ],
    );
    home.announce_commit(&written);
    let written = written?.pop();
    // `write_file` sets `expires` only for a new stream, and changing that would need a new schema version.
    if let (Some(keys), Some(row)) = (replacing, &written)
        && let Some(log) = row.get::<Option<u64>>("outdated")?
    {
        // Ignore errors: the file is stored, and its next change tries again.
        let _ = database.query(SET_EXPIRES, &[&log, &keys.expires, &content]);
    }
    Ok(written.is_some())
}
