//! Tests the reads and writes that the sandbox serves from a memory map. The other tests make too few of them in a row.

use std::{fs, io::ErrorKind};

use proglog_sandbox::sandboxed::{Durability, Error, Log, Offset, Options};
use proglog_tests::seeds;

use crate::{
    disk::{Failure, Fault, Operation, PAGE_BYTES},
    machine::{FileSystem, Machine},
};

fn assert_mapped(machine: &Machine, permissions: &str) {
    let store = machine.directory().join("0.store").display().to_string();
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    assert!((maps.lines()).any(|it| it.contains(permissions) && it.ends_with(&store)));
}

pub(crate) fn read(kind: FileSystem, _: bool) -> Result<(), String> {
    const BAD: u8 = 100;
    let mut machine = Machine::new(kind)?;
    machine.begin();
    let log = Log::open(machine.directory(), Options::new()).unwrap();
    let values = Vec::from_iter((0..=u8::MAX).map(|n| vec![n; 2 * PAGE_BYTES]));
    log.append_batch(&values).unwrap();
    log.close().unwrap();
    machine.unmount();
    let pages = machine.disk.pages();
    let (&number, _) = pages.iter().find(|it| **it.1 == [BAD; PAGE_BYTES]).unwrap();
    machine.start_with(pages);
    machine.disk.damage(number);

    let log = Log::open_read_only(machine.directory(), Options::new()).unwrap();
    for _ in 0..100 {
        log.read(Offset(200)).unwrap();
    }
    assert_mapped(&machine, "r--s");
    for n in [BAD].into_iter().chain(0..=u8::MAX) {
        match log.read(Offset(n.into())) {
            Ok(record) => assert!(n != BAD && record.value() == values[usize::from(n)]),
            Err(e) => assert!(n == BAD && matches!(e, Error::Corrupt { .. }), "{n}: {e}"),
        }
    }
    Ok(())
}

pub(crate) fn write(kind: FileSystem, _: bool) -> Result<(), String> {
    let (mut machine, mut rng) = (Machine::new(kind)?, seeds::rng());
    let value = |offset: Offset| offset.0.to_le_bytes().repeat(90);
    for failure in [Failure::Full, Failure::Once, Failure::UntilHealed] {
        machine.begin();
        let options = Options::new().durability(Durability::Written);
        let log = Log::open(machine.directory(), options).unwrap();
        let append = || log.append(&value(log.next_offset())).map(drop);
        (0..1000).try_for_each(|_| append()).unwrap();
        log.sync().unwrap();
        (0..1000).try_for_each(|_| append()).unwrap();
        assert_mapped(&machine, "rw-s");

        let (operation, after) = (Operation::WriteFiles, 0);
        machine.fail(Fault {
            operation,
            after,
            failure,
        });
        let kept = if failure == Failure::Full {
            let error = (0..100_000).try_for_each(|_| append()).unwrap_err();
            let is_full = matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull);
            assert!(is_full, "{error}");
            machine.heal();
            let acknowledged = log.next_offset();
            drop(log);
            acknowledged
        } else {
            let failed = (0..3000)
                .try_for_each(|_| append())
                .and_then(|()| log.sync());
            assert!(failed.is_err(), "{failure:?} was not reported");
            let durable = log.durable_offset();
            drop(log);
            machine.heal();
            machine.cut_power(&mut rng);
            durable
        };
        let log = Log::open(machine.directory(), Options::new()).unwrap();
        assert!(kept >= Offset(1000), "{failure:?}");
        for offset in (0..kept.0).map(Offset) {
            assert_eq!(
                log.read(offset).unwrap().value(),
                value(offset),
                "{failure:?}"
            );
        }
    }
    Ok(())
}
