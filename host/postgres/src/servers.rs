//! Lists and erases the servers of a database. A log without streams counts as a server.

use proglog_engine::{Error, ErrorKind, Result};

use crate::PostgresDatabase;

impl PostgresDatabase {
    /// Returns the names of the servers and logs in this database, sorted by their bytes, each with its number of streams.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the database does not answer.
    pub fn servers(&self) -> Result<Vec<(String, u64)>> {
        // Skip from name to name in the index, so that the time does not depend on the number of streams.
        const SQL: &str = "
            WITH RECURSIVE names (name) AS (
                SELECT min(server) FROM proglog.logs
                UNION ALL
                SELECT (SELECT min(server) FROM proglog.logs WHERE server > names.name) FROM names WHERE name IS NOT NULL
            )
            SELECT name, (SELECT coalesce(sum(streams), 0)::bigint FROM proglog.shares(name, '')) AS streams
            FROM names WHERE name IS NOT NULL";
        let rows = self.read(SQL, &[])?;
        (rows
            .iter()
            .map(|it| Ok((it.get("name")?, it.get("streams")?))))
        .collect()
    }

    /// Erases the log at `/` and all streams of the server `name`, for good. Stop its servers first. After an
    /// interruption, call this again.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if there is no such server; [`ErrorKind::Unavailable`] if the database does not answer.
    pub fn erase_server(&self, name: &str) -> Result<()> {
        const EXISTS: &str = "SELECT FROM proglog.logs WHERE server = $1 LIMIT 1";
        if self.query(EXISTS, &[&name])?.is_empty() {
            let message = format!(
                "{self} has no server named {name:?}; `proglog list` with the database's URL shows the names"
            );
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        while !self
            .query("SELECT WHERE NOT proglog.erase_server($1)", &[&name])?
            .is_empty()
        {}
        Ok(())
    }
}
