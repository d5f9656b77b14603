//! A process changes its working directory after it has opened logs by relative paths. This is a program of its own,
//! because all tests of a program share that directory.

use std::{env, fs, path::Path};

use proglog::{Log, Offset, Options};
use proglog_engine::{Engine, Mode};
use proglog_server::{DirectoryCopy, EngineKind, Home, open};

#[test]
fn logs_stay_in_the_directories_that_they_opened() -> Result<(), Box<dyn std::error::Error>> {
    let (first, second) = (tempfile::tempdir()?, tempfile::tempdir()?);
    env::set_current_dir(&first)?;
    let options = Options::new().segment_bytes_max(100);
    let library = Log::open("library", options.clone())?;
    let mut logs: Vec<(_, Box<dyn Engine>)> = vec![(
        Box::new(library.clone()) as Box<dyn Engine>,
        Box::new(Log::open_read_only("library", Options::new())?),
    )];
    let mut homes = Vec::new();
    for (kind, name) in [(EngineKind::Native, "native"), (EngineKind::Wasm, "wasm")] {
        let open = |mode| open(kind, Path::new(name), mode, options.clone());
        logs.push((open(Mode::Write)?, open(Mode::Read)?));
        homes.push(Home::directory(kind, name));
    }
    let mut copy = DirectoryCopy::begin(Path::new("native"), Path::new("copy"))?;

    env::set_current_dir(&second)?;
    for (writer, reader) in logs {
        for _ in 0..5 {
            writer.append_batch(&[(&[7; 60]).into()])?;
        }
        writer.redact(Offset(2))?;
        writer.truncate_after(Offset(3))?;
        writer.truncate_before(Offset(1))?;
        assert!(writer.verify()?.is_sound());
        reader.refresh()?;
        assert_eq!(reader.scan(Offset(1)).flatten().count(), 2);
        writer.close()?;
    }
    for home in homes {
        assert_eq!(
            home.open(Mode::Write, Options::new())?.next_offset()?,
            Offset(4)
        );
    }
    copy.copy_log()?;
    copy.finish()?;
    let copy = Log::open(first.path().join("copy"), Options::new())?;
    assert_eq!(copy.next_offset(), Offset(4));
    assert_eq!(fs::read_dir(&second)?.count(), 0);
    Ok(())
}
