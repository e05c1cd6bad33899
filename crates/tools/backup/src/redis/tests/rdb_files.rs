//! RDB files: those that the servers write, old encodings that they confirm, damage, and our own.

use consort_data::{Item, rdb};

use super::*;

fn write(selected: &Selected) -> (Vec<u8>, Vec<String>) {
    let (database, mut file) = (database_of(&selected.dataset), Vec::new());
    let libraries = selected.dataset.libraries.values();
    let entries = database.table.entries_from(0).map(|(_, entry)| Item::from_entry(&entry));
    let written = super::super::write(&mut file, 1_700_000_000_000, libraries, entries).unwrap();
    assert_eq!((written.bytes, written.keys), (file.len() as u64, database.table.len() as u64));
    (file, written.warnings)
}

#[test]
fn saved_files_are_read_and_written_back() {
    for program in programs() {
        let folder = folder_with(&[]);
        let mut server = Server::start(&program, &folder, "--maxmemory-policy allkeys-lru").unwrap();
        fill(&mut server);
        server.run("SAVE");
        let selected = read(&folder, "").unwrap();
        assert_eq!(assert_same(&selected, &mut server), FILLED);
        assert_eq!(selected.dataset.libraries, [("lib".into(), LIBRARY.into())].into());
        assert_eq!(selected.warnings, [""; 0]);

        server.run("CONFIG SET rdbcompression no maxmemory-policy allkeys-lfu\nSAVE");
        assert_same(&read(&folder.join("dump.rdb"), "").unwrap(), &mut server);

        let (file, warnings) = write(&selected);
        let copy = folder_with(&[("dump.rdb", &file)]);
        let mut server = Server::start(&program, &copy, "").expect("the server loads our file");
        assert_eq!((assert_same(&selected, &mut server), warnings.len()), (FILLED, 0));
        assert_eq!(server.request(&words("FCALL f 0")), Value::Integer(7));
        let again = read(&copy, "").unwrap();
        assert_eq!((keys_of(&again), again.time_ms), (keys_of(&selected), Some(1_700_000_000_000)));
    }
}

#[test]
fn stream_that_only_some_versions_load_gets_a_warning() {
    for (length, count) in [(16_377, 0), (16_378, 1), (16_379, 0)] {
        let file = append_only::commands(&format!("XADD s 1-1 f {}", "x".repeat(length)));
        assert_eq!(write(&read_bytes(&file, None).unwrap()).1.len(), count);
    }
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&(0x4000 | bytes.len() as u16).to_be_bytes()[..], bytes].concat()
}

/// Takes encoded entries.
fn ziplist(entries: &[&[u8]]) -> Vec<u8> {
    let (mut body, mut previous, mut last) = (Vec::new(), 0u32, 0);
    for entry in entries {
        last = body.len();
        match previous {
            0..254 => body.push(previous as u8),
            _ => body.extend([&[0xfe][..], &previous.to_le_bytes()].concat()),
        }
        body.extend_from_slice(entry);
        previous = (body.len() - last) as u32;
    }
    let [bytes, tail] = [11 + body.len(), 10 + last].map(|number| (number as u32).to_le_bytes());
    string(&[&bytes[..], &tail, &(entries.len() as u16).to_le_bytes(), &body, &[0xff]].concat())
}

/// Takes short encoded entries.
fn listpack(entries: &[&[u8]]) -> Vec<u8> {
    let body: Vec<u8> = entries.iter().flat_map(|entry| [entry, &[entry.len() as u8][..]].concat()).collect();
    let bytes = (7 + body.len() as u32).to_le_bytes();
    string(&[&bytes[..], &(entries.len() as u16).to_le_bytes(), &body, &[0xff]].concat())
}

fn file(version: u16, body: &[u8]) -> Vec<u8> {
    let mut file = [format!("REDIS{version:04}").as_bytes(), body, &[0xff]].concat();
    if version >= 5 {
        file.extend(rdb::checksum(&file).to_le_bytes());
    }
    file
}

/// Eleven keys, and three that a server drops.
fn old_encodings() -> Vec<u8> {
    let long = [b'x'; 300];
    let zipmap = [b"\x02\x01f\x02\x03ab...\x01g\xfe\x2c\x01\0\0\0", &long[..], b"\xff"].concat();
    let numbers: [&[u8]; 6] =
        [b"\xf1", b"\xfe\x80", b"\xc0\0\x80", b"\xf0\0\0\x80", b"\xd0\0\0\0\x80", b"\xe0\0\0\0\0\0\0\0\x80"];
    let id = [0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 1];
    let node =
        listpack(&[b"\x01", b"\0", b"\x01", b"\x81f", b"\0", b"\x02", b"\0", b"\0", b"\x81v", b"\x04"]);
    let group =
        [&b"\x01\x01g\x05\x01\x01"[..], &id, &[1; 8], b"\x03\x01\x01c", &[1; 8], b"\x01", &id].concat();
    [
        &b"\xfe\x00\x09\x06zipmap"[..],
        &string(&zipmap),
        b"\x0a\x07ziplist",
        &ziplist(&[&[&string(&long)[..], b"\x01a"][..], &numbers].concat()),
        b"\x0c\x04zset",
        &ziplist(&[b"\x01a", b"\x041.25", b"\x01b", b"\xf8"]),
        b"\x0d\x04hash",
        &ziplist(&[b"\x01f", b"\xf2"]),
        b"\x0e\x09quicklist\x02",
        &ziplist(&[b"\x01a", b"\x01b"]),
        &ziplist(&[b"\x01c"]),
        b"\x01\x04list\x02\x01a\xc0\x07",
        b"\x03\x06scores\x03\x01a\x130.10000000000000001\x01b\xfe\x01c\xff",
        b"\x0b\x06intset\x0c\x02\0\0\0\x02\0\0\0\xff\xff\x05\0",
        b"\x12\x05plain\x01\x01\x03abc",
        b"\x0f\x06stream\x01",
        &string(&id),
        &node,
        b"\x01\x05\x01",
        &group,
        b"\xfd\xff\xff\xff\x7f\x00\x07seconds\x01v",
        b"\xfd\x01\0\0\0\x00\x07expired\x01v",
        b"\xfc\xf0\xff\xff\xff\xff\xff\xff\xff\x00\x08negative\x01v",
        b"\x02\x05empty\x00",
    ]
    .concat()
}

#[test]
fn old_versions_and_encodings_are_read_as_the_servers_read_them() {
    for version in 1..=14 {
        assert_eq!(keys_of(&read_bytes(&file(version, &old_encodings()), None).unwrap()).len(), 11);
    }
    for program in programs() {
        for version in [1, 4, 5, 9] {
            let folder = folder_with(&[("dump.rdb", &file(version, &old_encodings()))]);
            let mut server = Server::start(&program, &folder, "").expect("the server loads the file");
            assert_eq!(assert_same(&read(&folder, "").unwrap(), &mut server), 11);
        }
    }
}

pub(super) fn field_expiries(path: &Path, key: &str) -> Vec<(String, u64)> {
    let mut loader = Loader::new(now_ms(), None);
    loader.load("file", Bytes::from(std::fs::read(path).unwrap()), true).unwrap();
    loader.load_base().unwrap();
    let entry = loader.contents.databases[&0].table.get(key.as_bytes()).expect(key);
    let expiries = consort_data::Item::from_entry(&entry).dumped().take_field_expiries();
    let mut fields: Vec<_> =
        expiries.iter().map(|(at_ms, field)| (field.escape_ascii().to_string(), *at_ms)).collect();
    fields.sort();
    fields
}

#[test]
fn field_expiry_of_release_candidates_is_read() {
    let at = [&[0xf4][..], &LATER_MS.to_le_bytes()].concat();
    let packed = listpack(&[b"\x81x", b"\x03", b"\x01", b"\x81a", b"\x01", &at, b"\x81b", b"\x02", b"\0"]);
    let plain =
        [&b"\x03\x81"[..], &LATER_MS.to_be_bytes(), b"\x01a\x011\x00\x01b\x012\x01\x01x\x013"].concat();
    let bytes = file(12, &[&b"\x17\x06packed"[..], &packed, b"\x16\x05plain", &plain].concat());
    let folder = folder_with(&[("dump.rdb", &bytes)]);
    let selected = read(&folder, "--drop-field-expiry").unwrap();
    for key in ["packed", "plain"] {
        assert_eq!(field_expiries(&folder.join("dump.rdb"), key), [("a".into(), LATER_MS), ("x".into(), 1)]);
        assert_eq!(keys_of(&selected)[key], "hash -1 a=1 b=2", "the expired field is gone");
    }
    // Only Redis 7.4 and later load the file.
    for mut server in programs().iter().filter_map(|program| Server::start(program, &folder, "")) {
        assert_same(&selected, &mut server);
    }
}

#[test]
fn contents_that_consort_cannot_hold_need_an_option() {
    for program in programs() {
        let folder = folder_with(&[]);
        let mut server = Server::start(&program, &folder, "").unwrap();
        server.run("SET zero 0\nSELECT 3\nSET three 3\nSELECT 0\nSAVE");
        let both = read(&folder, "").unwrap();
        let items: Vec<_> = both.dataset.items().flatten().collect();
        let mut keys: Vec<_> = items.iter().map(|item| consort_data::database::split(&item.key)).collect();
        keys.sort();
        assert_eq!(keys, [(0, &b"zero"[..]), (3, b"three")]);
        let selected = read(&folder, "--database 3").unwrap();
        assert_eq!(keys_of(&selected), [("three".into(), "string -1 3".into())].into());
        assert_eq!(selected.warnings, ["left out: the key 'zero' in database 0"]);
        server.run("FLUSHALL");

        if server.has("hpexpireat") {
            for (key, value) in [("small", "v".into()), ("large", "v".repeat(100))] {
                server.run(&format!(
                    "HSET {key} a {value} b 2 c 3
                     HPEXPIREAT {key} {LATER_MS} FIELDS 1 a
                     HPEXPIREAT {key} {} FIELDS 1 c
                     SAVE",
                    LATER_MS + 5
                ));
                let expected = [("a".into(), LATER_MS), ("c".into(), LATER_MS + 5)];
                assert_eq!(field_expiries(&folder.join("dump.rdb"), key), expected);
            }
            let [kept, dropped] = ["", "--drop-field-expiry"].map(|options| read(&folder, options).unwrap());
            assert_eq!([&kept, &dropped].map(|selected| assert_same(selected, &mut server)), [2, 2]);
            let query = ["HPEXPIRETIME", "large", "FIELDS", "2", "a", "b"].map(Bytes::from);
            let expiries = |selected: &Selected| database_of(&selected.dataset).run(&query, 0).unwrap();
            assert_eq!((expiries(&kept), kept.warnings.len()), (server.request(&query), 0));
            assert_eq!(expiries(&dropped), Value::Array(vec![Value::Integer(-1); 2]));
            assert!(dropped.warnings[0].contains("with field expiry (and 1 more)"), "{:?}", dropped.warnings);
            server.run("FLUSHALL");
        }
        for (command, arguments) in [("vadd", "VALUES 1 1 x"), ("arset", "5 x")] {
            if server.has(command) {
                server.run(&format!("FLUSHALL\nSET k v\n{command} other {arguments}\nSAVE"));
                let error = read(&folder, "").unwrap_err();
                assert!(
                    error.contains("the key 'other', which holds") && error.contains("--skip-"),
                    "{error}"
                );
                assert_eq!(read(&folder, "--skip-unsupported").unwrap().dataset.len(), 1);
            }
        }
    }
}

#[test]
fn module_data_and_unloadable_libraries_need_an_option() {
    let module = b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x02\x05\x01x\x00";
    let library = string(b"#!js name=other\n");
    let body = [&b"\xf7"[..], module, b"\x07\x03doc", module, b"\xf5", &library, b"\x00\x01k\x01v"].concat();
    let folder = folder_with(&[("dump.rdb", &file(10, &body))]);
    let error = read(&folder, "").unwrap_err();
    for expected in
        ["'doc', which holds a value of the module type 'ReJSON-RL'", "data of the module", "library 'other'"]
    {
        assert!(error.contains(expected), "{error}");
    }
    let Selected { dataset, warnings, .. } = read(&folder, "--skip-unsupported").unwrap();
    assert_eq!((dataset.len(), dataset.libraries.len(), warnings.len()), (1, 0, 3));

    let select = |prefix: &[u8]| {
        let mut loader = Loader::new(now_ms(), None);
        loader.load("file", Bytes::from(file(10, &[b"\x07\x03doc", &module[..]].concat())), true).unwrap();
        loader.select("file", Choices::default(), &[prefix]).is_ok()
    };
    assert!(select(b"k") && !select(b"d"), "only the selected keys matter");
}

/// Delivers one byte at a time.
struct Trickle(Bytes);

impl rdb::Source for Trickle {
    async fn chunk(&mut self) -> std::io::Result<Bytes> {
        Ok(self.0.split_to(self.0.len().min(1)))
    }
}

#[test]
fn damage_is_reported_with_file_and_offset() {
    let whole = file(9, &old_encodings());
    let mut loader = Loader::new(now_ms(), None);
    loader.load("file", Trickle(whole.clone().into()), true).unwrap();
    assert_eq!(keys_of(&loader.select("file", Choices::default(), &[]).unwrap()).len(), 11);
    for at in 1..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        for error in [read_bytes(&damaged, None).unwrap_err(), read_bytes(&whole[..at], None).unwrap_err()] {
            assert!(error.starts_with("cannot read file at offset "), "{at}: {error}");
        }
    }
    for (body, expected) in [
        (&b"\x00\x01k\x01v\x00\x01k\x01w"[..], "offset 17: the key 'k' has a second value"),
        (b"\x02\x01k\x02\x01a\x01a", "offset 17: the key 'k' has invalid or duplicate elements"),
        (b"\x0f\x01k\x00\x01\x00\x00\x00", "offset 17: the key 'k' has a stream whose length"),
        (b"\x63\x02\x1b\n", "offset 13: the key '\\x1b\\n' has the unknown type 99"),
        (b"\x63\x3f", "the unknown type 99"),
        (b"\xf1\x3f", "offset 10: the unknown opcode 241 (0xf1)"),
        (b"\x20\x01k\x05\x01v", "the key 'k' has an undefined hash template"),
        (b"\xf2\x05\x01\x01a\xf2\x05\x01\x01b", "a second hash template with the id 5"),
    ] {
        let error = read_bytes(&file(9, body), None).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let unsummed = [&whole[..whole.len() - 8], &[0; 8], b"rest"].concat();
    assert!(read_bytes(&unsummed, None).unwrap().warnings[0].contains("continues after the end"));
}

#[test]
fn latest_versions_are_read_and_their_new_types_are_named() {
    let valkey = |body: &[u8]| [b"VALKEY081", body, b"\xff", &[0; 8]].concat();
    let keys = |bytes: &[u8]| keys_of(&read_bytes(bytes, None).unwrap());
    let expected = keys(&file(9, &old_encodings()));
    for newer in [file(16, &old_encodings()), file(17, &old_encodings()), valkey(&old_encodings())] {
        assert_eq!(keys(&newer), expected);
    }
    let expiring = |rest: &[u8]| keys(&file(17, &[b"\xfc", &LATER_MS.to_le_bytes()[..], rest].concat()));
    assert_eq!(expiring(b"\xf1\x00\x01k\x01v"), expiring(b"\x00\x01k\x01v"));
    let hash = valkey(b"\x16\x01h\x01\x01f\x01v\xff\xff\xff\xff\xff\xff\xff\xff");
    assert_eq!(keys(&hash), keys(&file(9, b"\x04\x01h\x01\x01f\x01v")));
    for (bytes, expected) in [
        (file(17, b"\x21\x01k"), "the key 'k' has the type 33 (a Roaring bitmap)"),
        (file(17, b"\x22\x01k"), "a set with expiring members"),
        (file(17, b"\x23\x01k"), "a set with expiring members"),
        (file(17, b"\x24\x01k"), "a GCRA rate limiter"),
        (file(17, b"\x25\x01k"), "the key 'k' has the unknown type 37"),
        (valkey(b"\x17\x01k"), "the key 'k' has the type 23 (a path hash)"),
        (valkey(b"\x21\x01k"), "the unknown type 33"),
        (valkey(b"\xf2"), "the unknown opcode 242"),
        (file(18, b""), "'REDIS0018': the latest known are 17"),
        (b"VCS\x01\x01\0\x01\x04\x22".to_vec(), "rdbcompression no"),
    ] {
        let error = read_bytes(&bytes, None).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn payloads_of_the_latest_versions_are_read() {
    let type_of = |code: u8, version: u8| {
        let mut payload = vec![code, 1, b'v', version, 0];
        payload.extend(rdb::checksum(&payload).to_le_bytes());
        rdb::Reader::for_payload(&payload.into()).ok().map(|(_, value_type)| value_type)
    };
    assert_eq!([17, 18, 81, 82].map(|version| type_of(0, version).is_some()), [true, false, true, false]);
    assert_eq!(type_of(23, 81), Some(rdb::Type::Other("a path hash".into())));
}

#[test]
fn hashes_take_their_fields_from_templates() {
    let body = b"\xf2\x09\x02\x01a\x01b\xf2\x41\x00\x01\xc0\x05\xfe\x00\
                 \x1e\x01p\x0e\x0e\0\0\0\x03\0\x09\x01\x81x\x02\x07\x01\xff\x20\x01q\x41\x00\x01v\x20\x01r\x09\x01y\x00";
    let keys = keys_of(&read_bytes(&file(15, body), None).unwrap());
    assert_eq!(Vec::from_iter(keys.values()), ["hash -1 a=x b=7", "hash -1 5=v", "hash -1 a=y b="]);
}

#[test]
fn libraries_have_the_names_that_the_servers_give_them() {
    for program in programs() {
        let folder = folder_with(&[]);
        let mut server = Server::start(&program, &folder, "").unwrap();
        let names =
            ["name=\"a\"", "NAME=b", "Name='c'\r", "\"name=d\"", "name=\"\\x65\""].map(|declaration| {
                let function = consort_data::script::sha1_hex(declaration.as_bytes());
                let text = LIBRARY.replace("name=lib", declaration).replace("'f'", &format!("'{function}'"));
                server.request(&["FUNCTION".into(), "LOAD".into(), text.into()])
            });
        server.run("SAVE");
        let libraries = read(&folder, "").unwrap().dataset.libraries;
        assert_eq!(Vec::from_iter(libraries.into_keys().map(Value::Bulk)), names);
    }
}
