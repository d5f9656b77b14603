//! Tests the manifest of a log's files in a browser. An incomplete or damaged manifest is never accepted.

use proglog_wasm::opfs::{Extent, Found, Manifest, Place, find};

fn manifest(generation: u64, names: u32) -> Manifest {
    let mut manifest = Manifest {
        generation,
        data: Some(7),
        ..Manifest::default()
    };
    for n in 0..names {
        let place = Place {
            bytes: u64::from(n) % 8193,
            extents: vec![extent(n * 3, 1), extent(n * 3 + 2, 1)],
        };
        manifest.files.push((format!("{}.store", n * 1000), place));
    }
    manifest
}

fn extent(start: u32, blocks: u32) -> Extent {
    Extent { start, blocks }
}

#[test]
fn it_comes_back_as_it_was() {
    for names in [0, 1, 2, 300, 5000] {
        let manifest = manifest(7, names);
        let mut bytes = manifest.encode();
        assert_eq!(bytes.len() % 4096, 0);
        assert_eq!(Manifest::decode(&bytes).unwrap(), manifest);
        // Trailing bytes from an earlier, longer manifest are ignored.
        bytes.extend(b"what is left of another");
        assert_eq!(Manifest::decode(&bytes).unwrap(), manifest);
    }
}

#[test]
fn an_empty_extent_is_left_out() {
    let sound = manifest(7, 2);
    let mut padded = sound.clone();
    padded.files[0].1.extents.push(extent(4, 0));
    assert_eq!(Manifest::decode(&padded.encode()), Some(sound));
}

#[test]
fn a_flipped_bit_is_found_and_another_copy_taken() {
    let (older, newer) = (manifest(6, 4), manifest(7, 5));
    let whole = newer.encode();
    let end = whole.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    for bit in 0..end * 8 {
        let mut flipped = whole.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(Manifest::decode(&flipped), None, "bit {bit}");
        let found = find(&[older.encode(), flipped.clone(), whole.clone()], true).unwrap();
        assert_eq!(
            found,
            Found::Manifest {
                copy: 2,
                manifest: newer.clone()
            }
        );
        let found = find(&[older.encode(), flipped, Vec::new()], true).unwrap();
        assert_eq!(
            found,
            Found::Manifest {
                copy: 0,
                manifest: older.clone()
            }
        );
    }
}

#[test]
fn a_torn_write_is_found_at_every_length() {
    let (older, newer) = (manifest(6, 400).encode(), manifest(7, 400).encode());
    let end = newer.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    for written in 0..end {
        let torn = [&newer[..written], &older[written..]].concat();
        let decoded = Manifest::decode(&torn);
        // The two manifests differ only in the generation's last byte and the checksum.
        assert!(decoded.is_none_or(|torn| torn.generation == 6), "{written}");
        assert_eq!(Manifest::decode(&newer[..written]), None, "{written}");
    }
}

#[test]
fn crafted_bytes_are_refused_and_ask_for_no_memory() {
    let craft = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = b"proglog\x02".to_vec();
        bytes.extend(1_u64.to_be_bytes());
        bytes.extend(7_u32.to_be_bytes());
        change(&mut bytes);
        bytes.extend(xxhash_rust::xxh3::xxh3_64(&bytes).to_be_bytes());
        Manifest::decode(&bytes)
    };
    let count = |bytes: &mut Vec<u8>, count: u64| bytes.extend(count.to_be_bytes());
    assert!(craft(&|bytes| (0..2).for_each(|_| count(bytes, 0))).is_some());
    for huge in [1, u64::MAX, 1 << 40] {
        assert_eq!(craft(&|bytes| count(bytes, huge)), None);
        assert_eq!(
            craft(&|bytes| [0, huge].into_iter().for_each(|n| count(bytes, n))),
            None
        );
    }

    let place = |bytes: u64, extents: &[(u32, u32)]| Place {
        bytes,
        extents: extents
            .iter()
            .map(|&(start, blocks)| extent(start, blocks))
            .collect(),
    };
    let is_whole = |numbered: &[(&str, u32)], files: &[(&str, Place)]| {
        let manifest = Manifest {
            generation: 1,
            data: Some(7),
            numbered: numbered
                .iter()
                .map(|&(name, number)| (name.to_owned(), number))
                .collect(),
            files: files
                .iter()
                .map(|(name, place)| ((*name).to_owned(), place.clone()))
                .collect(),
        };
        Manifest::decode(&manifest.encode()).is_some_and(|decoded| decoded == manifest)
    };
    let (a, b) = (
        ("a", place(8192, &[(0, 1), (9, 1)])),
        ("b", place(1, &[(1, 2)])),
    );
    assert!(is_whole(&[("c", 1), ("d", 2)], &[b.clone(), a.clone()]));
    // Invalid extents: overlapping another file, too small for the file, or past the highest block number.
    assert!(!is_whole(&[], &[a.clone(), a.clone()]));
    assert!(!is_whole(&[], &[a.clone(), ("b", place(1, &[(8, 2)]))]));
    assert!(!is_whole(&[], &[("a", place(8193, &[(0, 1), (9, 1)]))]));
    assert!(!is_whole(
        &[],
        &[("a", place(1, &[(u32::MAX, 2), (u32::MAX, 2)]))]
    ));
    assert_eq!(Manifest::decode(&[]), None);
    assert_eq!(Manifest::decode(&[0; 4096]), None);
}

#[test]
fn what_was_lost_is_not_taken_for_what_never_was() {
    let whole = manifest(1, 0).encode();
    let torn = whole[..12].to_vec();
    let nothing = Vec::new;
    for (copies, has_files, is_nothing) in [
        ([nothing(), nothing(), nothing()], false, true),
        ([torn.clone(), nothing(), nothing()], false, true),
        ([nothing(), nothing(), nothing()], true, false),
        ([torn.clone(), nothing(), nothing()], true, false),
        ([torn.clone(), torn.clone(), nothing()], false, false),
    ] {
        let found = find(&copies, has_files);
        assert_eq!(
            matches!(found, Ok(Found::Nothing)),
            is_nothing,
            "{copies:?}"
        );
        if !is_nothing {
            assert!(found.unwrap_err().to_string().contains("restore an export"));
        }
    }
    let found = find(&[nothing(), torn, whole], true).unwrap();
    assert_eq!(
        found,
        Found::Manifest {
            copy: 2,
            manifest: Manifest {
                generation: 1,
                data: Some(7),
                ..Manifest::default()
            }
        }
    );
}
