//! Append-only files: those that the servers write, and old or damaged ones that they confirm.

use bytes::BytesMut;
use consort_resp::encode_request;

use super::*;

/// One command or annotation per line.
pub(super) fn commands(lines: &str) -> Vec<u8> {
    let mut out = BytesMut::new();
    for line in lines.lines().map(str::trim_start) {
        match line.starts_with('#') {
            true => out.extend_from_slice(format!("{line}\r\n").as_bytes()),
            false => encode_request(&words(line), &mut out),
        }
    }
    out.to_vec()
}

fn names(selected: &Selected) -> String {
    keys_of(selected).into_keys().collect::<Vec<_>>().join(" ")
}

/// Commands that are logged in another form, or that Consort lacks.
fn change(server: &mut Server) {
    let Value::Bulk(payload) = server.request(&words("DUMP stream")) else { panic!("no payload") };
    assert_eq!(server.request(&["RESTORE".into(), "restored".into(), "900000".into(), payload]), Value::OK);
    server.run(
        "SETEX relative 900 v
         INCRBYFLOAT float 0.1
         SPOP set:large 7
         MULTI
         BLMOVE list:large queue LEFT RIGHT 0
         ZUNIONSTORE union 2 zset:large numbers
         SELECT 1
         RPUSH moved a b
         MOVE moved 0
         SELECT 0
         EXEC
         EVAL redis.call('set','scripted',math.random(1000)) 0
         SORT numbers DESC STORE sorted
         GEOADD places 13.4 52.5 berlin
         PFADD sketch d
         PFCOUNT sketch
         RENAME hash renamed
         COPY renamed copied DB 2
         SWAPDB 2 4
         SELECT 4
         COPY copied back DB 0
         FLUSHDB
         SELECT 0
         XAUTOCLAIM stream one bob 0 0 COUNT 2
         XADD stream MAXLEN ~ 50 LIMIT 100 * f v
         XREADGROUP GROUP two new NOACK STREAMS stream >",
    );
}

#[test]
fn folders_are_replayed_before_and_after_a_rewrite() {
    for program in programs() {
        for preamble in ["yes", "no"] {
            let folder = folder_with(&[]);
            let options =
                format!("--appendonly yes --aof-timestamp-enabled yes --aof-use-rdb-preamble {preamble}");
            let mut server = Server::start(&program, &folder, &options).unwrap();
            server.run("SET flushed v\nFLUSHALL");
            fill(&mut server);
            assert_eq!(assert_same(&read(&folder.join("appendonlydir"), "").unwrap(), &mut server), FILLED);
            server.rewrite();
            change(&mut server);
            let selected = read(&folder.join("appendonlydir/appendonly.aof.manifest"), "").unwrap();
            assert_eq!(assert_same(&selected, &mut server), FILLED + 10);
            assert_eq!(selected.dataset.libraries, [("lib".into(), LIBRARY.into())].into());

            let Value::Bulk(dump) = server.request(&words("FUNCTION DUMP")) else { panic!("no dump") };
            server.run("FUNCTION DELETE lib");
            assert!(read(&folder, "").unwrap().dataset.libraries.is_empty());
            assert_eq!(server.request(&["FUNCTION".into(), "RESTORE".into(), dump]), Value::OK);
            assert_eq!(read(&folder, "").unwrap().dataset.libraries.len(), 1);
            server.run("SAVE");
            assert!(read(&folder, "").unwrap_err().contains("several of Redis' files"));
        }
    }
}

#[test]
fn commands_of_newer_servers_are_replayed() {
    for program in programs() {
        let folder = folder_with(&[]);
        let mut server =
            Server::start(&program, &folder, "--appendonly yes --aof-use-rdb-preamble no").unwrap();
        let options = "--drop-field-expiry --skip-unsupported";
        server.run("SET k v");
        if server.has("hsetex") {
            let (later, latest) = (LATER_MS + 1, LATER_MS + 2);
            server.run(&format!(
                "HSET h a 1 b 2 c 3 d 4 e 5 f 6 p 0 q 0 r 0 s 0 t 0 u 0 v 0 w 0 x 0 y 0
                 HPEXPIREAT h {later} FIELDS 7 a b c d e x missing
                 HPEXPIREAT h {latest} NX FIELDS 2 a f
                 HPEXPIREAT h {LATER_MS} LT FIELDS 1 b
                 HPERSIST h FIELDS 1 c
                 HSET h d 4
                 HINCRBY h e 1
                 HINCRBYFLOAT h e 0.5
                 HDEL h p q r s t u v w x y
                 HSETEX h PXAT {latest} FIELDS 1 g 7
                 RENAME h i
                 HSETEX plain PXAT {later} FIELDS 1 a 1
                 HSETEX plain FIELDS 1 a 2"
            ));
            let expected = [("a", later), ("b", LATER_MS), ("e", later), ("f", latest), ("g", latest)];
            let path = folder.join("appendonlydir/appendonly.aof.1.incr.aof");
            assert_eq!(rdb_files::field_expiries(&path, "i"), expected.map(|(field, at)| (field.into(), at)));
        }
        if server.has("xnack") {
            for policy in ["KEEPREF", "DELREF", "ACKED"] {
                (1..=8).for_each(|n| server.run(&format!("XADD {policy} {n}-0 f v")));
                server.run(&format!(
                    "XGROUP CREATE {policy} g 0
                     XREADGROUP GROUP g c COUNT 7 STREAMS {policy} >
                     XACK {policy} g 1 3 4
                     XTRIM {policy} MAXLEN 6 {policy}
                     XADD {policy} {policy} MINID 5 9-0 f v
                     XNACK {policy} g SILENT IDS 1 5
                     XNACK {policy} g FAIL IDS 2 6 8
                     XNACK {policy} g FATAL IDS 1 7"
                ));
            }
            server.run(
                "XADD produced IDMP producer one * f v
                 XADD produced MAXLEN 0 IDMP producer one * f v
                 XCFGSET produced IDMP-MAXSIZE 10
                 XADD produced IDMPAUTO producer * f w
                 XADD produced IDMPAUTO producer * f w
                 ARSET array 0 x
                 RENAME array array:renamed
                 ARSET emptied 0 x
                 ARDEL emptied 0
                 RPUSH emptied x
                 ARSET overwritten 0 x
                 SET overwritten v XX",
            );
            assert!(read(&folder, "").unwrap_err().contains("'array:renamed', which holds an array: --skip"));
            assert!(read(&folder, options).unwrap().warnings.iter().any(|text| text.contains("IDMP")));
        }
        assert_same(&read(&folder, options).unwrap(), &mut server);
        server.run("SAVE");
        assert_same(&read(&folder.join("dump.rdb"), options).unwrap(), &mut server);
        server.rewrite();
        // A rewritten file lacks the pending entries that were trimmed.
        drop(server);
        let selected = read(&folder.join("appendonlydir"), options).unwrap();
        assert_same(&selected, &mut Server::start(&program, &folder, "--appendonly yes").unwrap());
    }
}

/// Each server gets its own copy, because it moves and truncates the file.
fn compare_single_file(bytes: &[u8]) -> Result<Selected, String> {
    let result = read(&folder_with(&[("appendonly.aof", bytes)]), "");
    for program in programs() {
        let folder = folder_with(&[("appendonly.aof", bytes)]);
        match (Server::start(&program, &folder, "--appendonly yes"), &result) {
            (Some(mut server), Ok(selected)) => {
                assert_same(selected, &mut server);
                assert_same(&read(&folder, "").expect("the upgraded folder is read"), &mut server);
            }
            (None, Err(_)) => {}
            _ => panic!("{} disagrees: {result:?}", program.display()),
        }
    }
    result
}

#[test]
fn old_file_with_preamble_scripts_and_past_expiries_is_replayed() {
    let preamble = b"REDIS0009\xfa\x0caof-preamble\xc0\x01\xfe\x00\xfc\x01\0\0\0\0\0\0\0\x00\x05saved\x011\xff\0\0\0\0\0\0\0\0";
    let script = "redis.call('incr',KEYS[1]);redis.call('sadd','undeclared',ARGV[1])";
    let hash = consort_data::script::sha1_hex(script.as_bytes());
    let tail = commands(&format!(
        "INCR saved
         PERSIST saved
         SET extended 1 PXAT 5
         INCR extended
         PEXPIREAT extended {LATER_MS}
         RPUSH expired a
         EXPIREAT expired 5
         RPUSH expired b
         SCRIPT LOAD {script}
         EVALSHA {hash} 1 counter x
         MULTI
         EVAL {script} 1 counter y
         EVAL redis.call('set','keyless',ARGV[1]) 0 z
         EXEC"
    ));
    let selected = compare_single_file(&[&preamble[..], &tail].concat()).unwrap();
    assert_eq!(names(&selected), "counter extended keyless saved undeclared");
    assert_eq!(keys_of(&selected)["extended"], format!("string {LATER_MS} 2"));
}

#[test]
fn relative_expiries_count_from_the_restore() {
    let before_ms = now_ms();
    let file = commands("SETEX a 900 v\nSET b v\nEVAL redis.call('expire',KEYS[1],900) 1 b");
    let dataset = read_bytes(&file, None).unwrap().dataset;
    let is_right = |at_ms: u64| (before_ms..=now_ms()).contains(&(at_ms - 900_000));
    assert_eq!(dataset.items().flatten().filter(|item| item.expire_at_ms.is_some_and(is_right)).count(), 2);
}

#[test]
fn truncated_tail_is_ignored_and_other_damage_is_refused() {
    let (head, block) = (commands("SET a 1"), commands("MULTI\nSET b 2\n#TS:5\nSET c 3\nEXEC"));
    let whole = [&head[..], &block].concat();
    for length in head.len() + 1..whole.len() {
        let selected = read_bytes(&whole[..length], None).unwrap();
        let expected = format!("at offset {}; its last {} bytes", head.len(), length - head.len());
        assert!(names(&selected) == "a" && selected.warnings[0].contains(&expected), "{selected:?}");
    }
    for length in [head.len() + 9, whole.len() - commands("EXEC").len()] {
        compare_single_file(&whole[..length]).unwrap();
    }
    for middle in [&b"\0\0\0\0"[..], b"*1\r\n:1\r\n", &commands("NOSUCH key")] {
        let error = compare_single_file(&[&head, middle, &block].concat()).unwrap_err();
        assert!(error.contains("appendonly.aof") && error.contains("at offset 27"), "{error}");
    }
    for (tail, expected) in [
        ("LPUSH a x", "cannot replay LPUSH at offset 27 of file: WRONGTYPE"),
        ("EVALSHA abc 0", "the file lacks its script"),
        ("EVAL redis.call('del','a');error('x') 0", "cannot replay EVAL"),
    ] {
        let error = read_bytes(&[head.clone(), commands(tail)].concat(), None).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn manifest_orders_the_files_and_only_the_last_may_be_truncated() {
    let (base, one, two) =
        (commands("SELECT 1\nSELECT 0\nRPUSH l a\nSELECT 1"), commands("RPUSH l b"), commands("RPUSH l c"));
    let with = |manifest: &str, one: &[u8]| {
        let files = [("x.manifest", manifest.as_bytes()), ("the base", &base), ("one", one), ("two", &two)];
        read(&folder_with(&files), "").map(|selected| keys_of(&selected)["l"].clone())
    };
    let manifest = "# note\nfile one seq 1 type i startoffset 0\nfile old seq 1 type h\n\
                    file \"the base\" seq 2 type b\ntype i seq 2 file two\n";
    assert_eq!(with(manifest, &one).unwrap(), "list -1 a b c");
    assert_eq!(with(manifest, b"").unwrap(), "list -1 a c");
    assert!(with(manifest, &one[..9]).unwrap_err().contains("one at offset 0: it ends within a command"));
    for (manifest, expected) in [
        ("", "names no files"),
        ("file one seq 1 type i\nfile two seq 2", "x.manifest at offset 22: a line that is not"),
        ("file ../one seq 1 type i\n", "a path where"),
        ("file two seq 2 type i\nfile one seq 1 type i\n", "out of order"),
        ("file one seq 1 type b\nfile two seq 2 type b\n", "a second base"),
        ("file lost seq 1 type i\n", "lost: No such file"),
    ] {
        let error = with(manifest, &one).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let error = read(&folder_with(&[("a.aof.1.incr.aof", &one)]), "").unwrap_err();
    assert!(error.contains("not their manifest"), "{error}");
    assert!(read(&folder_with(&[("dump.rdb", b"")]), "").unwrap_err().ends_with("dump.rdb is empty"));
}

#[test]
fn replay_stops_after_the_requested_second() {
    let preamble = b"REDIS0004\xfa\x05ctime\xc0\x0a\x00\x04base\x01v\xff";
    let tail = commands("#TS:20\nSET a 1\n#TS:30\nMULTI\nSET b 2\n#TS:31\nSET c 3\nEXEC\n#TS:40\nFLUSHALL");
    let file = [&preamble[..], &tail].concat();
    for (to_ms, expected) in
        [(10_000, "base"), (20_000, "a base"), (30_999, "a base"), (39_999, "a b base c"), (40_000, "")]
    {
        assert_eq!(names(&read_bytes(&file, Some(to_ms)).unwrap()), expected, "{to_ms}");
    }
    let error = |file: &[u8], to_ms| read_bytes(file, Some(to_ms)).unwrap_err();
    assert!(error(&file, 9999).contains("its earliest is 1970-01-01T00:00:10"));
    assert!(error(&tail, 19_999).contains("its earliest is 1970-01-01T00:00:20"));
    let undated = [&preamble[..], &commands("SET a 1\n#TS:40\nSET b 2")].concat();
    assert!(error(&undated, 30_000).contains("file has no timestamps"));
    assert_eq!(names(&read_bytes(&undated, Some(40_000)).unwrap()), "a b base");
}

#[test]
fn slots_that_left_are_emptied() {
    // The slots of `bar` and `foo` are 5061 and 12182.
    let replay = |tail: &str| read_bytes(&commands(&format!("MSET bar 1 {{bar}}x 2 foo 3\n{tail}")), None);
    let begin = "CLUSTER SYNCSLOTS ESTABLISH SOURCE s NAME m SLOTSRANGE 5060 5062";
    for (tail, expected, warnings) in [
        ("TRIMSLOTS RANGES 2 0 1 5000 5061", "foo", 0),
        ("SELECT 1\nSFLUSH 12182 16383 ASYNC", "bar {bar}x", 0),
        ("CLUSTER FLUSHSLOT 5061\nCLUSTER FLUSHSLOT 12182 SYNC\nRPUSH bar a", "bar", 0),
        (&format!("{begin}\nCLUSTER SYNCSLOTS FINISH STATE SUCCESS NAME m MESSAGE "), "bar foo {bar}x", 0),
        (begin, "bar foo {bar}x", 1),
    ] {
        let selected = replay(tail).unwrap();
        assert_eq!((&names(&selected)[..], selected.warnings.len()), (expected, warnings), "{tail}");
    }
    for tail in ["TRIMSLOTS RANGES 1 5", "SFLUSH 0 16384", "CLUSTER FLUSHSLOT x"] {
        assert!(replay(tail).unwrap_err().contains("not valid"), "{tail}");
    }
}

#[test]
fn several_list_elements_are_moved() {
    for (command, expected) in [
        ("LMOVEM a b LEFT RIGHT", "2 3, x 1"),
        ("LMOVEM a b LEFT LEFT COUNT 2 OBO", "3, 2 1 x"),
        ("LMOVEM a b LEFT LEFT COUNT 2 BULK", "3, 1 2 x"),
        ("LMOVEM a b LEFT RIGHT COUNT 9 OBO", "x 1 2 3"),
        ("LMOVEM a b RIGHT LEFT EXACTLY 2 OBO", "1, 2 3 x"),
        ("LMOVEM a b RIGHT RIGHT COUNT 3 OBO", "x 3 2 1"),
        ("blmovem a b right right 0 exactly 2 bulk", "1, x 2 3"),
        ("LMOVEM a a LEFT LEFT EXACTLY 2 OBO", "2 1 3, x"),
        ("LMOVEM a a RIGHT RIGHT COUNT 2 OBO", "1 3 2, x"),
        ("LMOVEM a a LEFT LEFT COUNT 2 BULK", "1 2 3, x"),
        ("LMOVEM a a LEFT RIGHT COUNT 2 BULK", "3 1 2, x"),
    ] {
        let selected = read_bytes(&commands(&format!("RPUSH a 1 2 3\nRPUSH b x\n{command}")), None).unwrap();
        let lists = Vec::from_iter(keys_of(&selected).into_values()).join(", ");
        assert_eq!(lists.replace("list -1 ", ""), expected, "{command}");
    }
}
