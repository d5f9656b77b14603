//! Erases the records of a removed stream that has forks. Each fork has its own copy of what it inherited, so only
//! `stream.json` must stay: it keeps the name in use, and links the forks to each other.
//!
//! A single server keeps the records for as long as those of any removed stream. Joined servers erase them at once.

use proglog::Options;

use crate::{
    Engine, Home, Mode, Result,
    metadata::config::Config,
    storage::{
        directory::is_own,
        files::{FILES, LOCAL, OF_SERVER},
        home::{CONFIG_FILE, disk::failed},
    },
};

/// Makes `home`, on the server in `server`, a copy of the erased stream with this configuration.
pub(crate) fn erase_copy(server: &Home, home: &Home, config: &Config) -> Result<()> {
    let mut config = config.clone();
    config.binding = None;
    match Config::read(home)? {
        Some(copy) if copy.is_erased || copy.id != config.id => Ok(()),
        Some(_) if home.backend.path().is_some() => {
            config.write(home).and_then(|()| erase_files(server, home))
        }
        Some(_) => erase_files(server, home).and_then(|()| config.write(home)),
        None => {
            let unfinished = Home::of(home.backend.begin(config.id)?);
            unfinished.open(Mode::Write, Options::new())?.close()?;
            config.write(&unfinished)?;
            home.backend.finish(config.id)
        }
    }
}

/// Erases proglog's files in a stream's home, except its configuration. In a cluster, an empty log stays.
pub(super) fn erase_files(server: &Home, home: &Home) -> Result<()> {
    let Some((disk, path)) = server.locate(home) else {
        let options = Options::new().durability(proglog::Durability::Written);
        let log = home.open(Mode::Write, options)?;
        return empty_log(home, &*log, |file| home.backend.remove(file)).and(log.close());
    };
    home.backend.check_in_charge()?;
    let erase = || {
        for name in disk.names(path)?.iter().filter(|it| *it != CONFIG_FILE) {
            if is_own(disk, path, name) {
                disk.remove(&path.join(name))?;
            }
        }
        disk.sync_directory(path)
    };
    erase().map_err(|error| failed("empty", path, &error))
}

/// Removes the records of a stream in a cluster, and then the metadata about them.
pub(super) fn empty_log(
    home: &Home,
    log: &dyn Engine,
    remove: impl Fn(&str) -> Result<()>,
) -> Result<()> {
    log.truncate_before(log.next_offset()?)?;
    let files = FILES.iter().filter(|it| !it.is(OF_SERVER | LOCAL));
    for file in files.map(|it| it.name) {
        if file != CONFIG_FILE && home.backend.read_start(file, 0)?.is_some() {
            remove(file)?;
        }
    }
    Ok(())
}
