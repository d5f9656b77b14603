//! Checks that a repair reads each undamaged sealed store about once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use proglog::{Log, Offset, Options, Result, storage::MemoryBackend};

use super::hooked::Hooked;

#[test]
fn what_is_sound_is_looked_at_once() -> Result<()> {
    let options = || Options::new().segment_bytes_max(200_000);
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    for _ in 0..1000 {
        log.append(&[7; 1000])?;
    }
    let bases: Vec<Offset> = log.segments().iter().map(|segment| segment.base).collect();
    log.close()?;
    let sealed: Vec<String> = bases.iter().map(|base| format!("{base}.store")).collect();
    let [first, damaged, _, _, ..] = &sealed[..] else {
        panic!("{bases:?}");
    };
    for is_damaged in [false, true] {
        if is_damaged {
            let mut bytes = files.get(damaged).unwrap();
            bytes[5000] ^= 1;
            files.insert(damaged, bytes);
        }
        let read_bytes: Arc<Mutex<BTreeMap<String, u64>>> = Arc::default();
        let counted = Arc::clone(&read_bytes);
        let counting = Hooked::new(files.clone(), move |operation, file, bytes| {
            if operation == "read" {
                *counted.lock().unwrap().entry(file.to_owned()).or_default() += bytes as u64;
            }
        });
        let repair = Log::repair_on(counting, options())?;
        assert_eq!(repair.rewritten.len(), usize::from(is_damaged));
        let read_bytes = read_bytes.lock().unwrap();
        let sound = sealed[..sealed.len() - 1]
            .iter()
            .filter(|&name| !is_damaged || name != damaged);
        for name in sound {
            let bytes = files.get(name).unwrap().len() as u64;
            let read = read_bytes[name];
            assert!(
                (bytes..bytes * 3 / 2).contains(&read),
                "{read} of {bytes} bytes of {name}, {is_damaged}"
            );
        }
        assert!(read_bytes.contains_key(first));
    }
    Ok(())
}
