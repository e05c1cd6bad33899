//! Targets for Redis' files. Whatever is read must also survive being written as an RDB file and read again.

use bytes::{Bytes, BytesMut};
use consort_backup::redis::{self, Choices, LoadError, Loader, Selected};
use consort_resp::encode_request;
use consort_types::Random;

use super::{STREAM_ALLOWANCE, TABLE_ALLOWANCE, Target, words};

const MANIFEST: &str =
    "# note\nfile \"a \\x41.rdb\" seq 2 type b\nfile old seq 1 type h\nfile b seq 3 type i\n";
/// Commands such as `SETRANGE` are absent, because they rightly turn a large number into a large value.
const LOGS: [&str; 6] = [
    "#TS:5\nSELECT 0\nSET a 1 PXAT 9000\nMULTI\nINCR a\nRPUSH l a b\nEXEC\n#TS:6\nLMOVE l m LEFT RIGHT\nDEL a",
    "SADD s a 1\nZADD z 1.5 a\nCOPY z y DB 2\nMOVE s 2\nSWAPDB 0 2\nRENAME s t\nPEXPIREAT t 7\nSELECT 2\nFLUSHDB",
    "HSET h a 1 b 2 c 3\nHPEXPIREAT h 9000 NX FIELDS 2 a b\nHPERSIST h FIELDS 1 a\nHSETEX h PXAT 1 FIELDS 1 d 4\n\
     HGETDEL h FIELDS 1 c",
    "XADD x IDMP p i MAXLEN = 5 LIMIT 9 1-1 f v\nXADD x 2-1 g w\nXGROUP CREATE x g 0\n\
     XCLAIM x g c 0 1-1 TIME 5 RETRYCOUNT 1 FORCE JUSTID\nXNACK x g SILENT IDS 2 1-1 2-1 FORCE\n\
     XTRIM x MINID 2 DELREF\nXSETID x 9-0 ENTRIESADDED 4",
    "VADD v VALUES 1 1 x\nJSON.SET j $ 1\nRENAME v w\nSET w v XX\nSADD j x\nFUNCTION DELETE f",
    "SCRIPT LOAD return(1)\nEVAL redis.call('set',KEYS[1],ARGV[1]) 1 k v",
];

pub fn targets() -> [Target; 4] {
    let mut files = rdb_files();
    let logs: Vec<_> = LOGS.iter().map(|log| encode(log)).collect();
    files.extend(logs.iter().map(|log| written(&load(log, None).expect("a valid sample"))));
    let with_preamble = [&files[0][..], &logs[0]].concat();
    [
        ("RDB files", files, decode_file, TABLE_ALLOWANCE),
        ("append-only files", [logs, vec![with_preamble]].concat(), decode_file, TABLE_ALLOWANCE),
        ("append-only commands", LOGS.map(Vec::from).into(), decode_commands, TABLE_ALLOWANCE),
        ("append-only manifests", vec![MANIFEST.into()], decode_manifest, STREAM_ALLOWANCE),
    ]
}

fn encode(lines: &str) -> Vec<u8> {
    let mut out = BytesMut::new();
    for line in lines.lines() {
        match line.starts_with('#') {
            true => out.extend_from_slice(format!("{line}\r\n").as_bytes()),
            false => encode_request(&words(line), &mut out),
        }
    }
    out.to_vec()
}

fn load(input: &[u8], to_ms: Option<u64>) -> Result<Selected, LoadError> {
    let mut loader = Loader::new(10, to_ms);
    loader.load("file", Bytes::copy_from_slice(input), true)?;
    loader.select("file", Choices { database: Some(0), drop_field_expiry: true, skip_unsupported: true }, &[])
}

/// The checksum is zero, as if disabled, so that a mutated file can be accepted.
fn written(Selected { dataset, .. }: &Selected) -> Vec<u8> {
    let items = dataset.items().map(|item| item.expect("a small dataset is in memory"));
    let mut file = Vec::new();
    redis::write(&mut file, 0, dataset.libraries.values(), items).expect("a vector takes everything");
    file.last_chunk_mut::<8>().expect("a checksum").fill(0);
    file
}

fn decode_file(input: &[u8], random: &mut Random) -> (u64, bool) {
    let Ok(selected) = load(input, (random.below(16) == 0).then_some(5000)) else { return (0, true) };
    let again = load(&written(&selected), None).expect("the written file is valid");
    assert_eq!(again.dataset.len(), selected.dataset.len(), "the written file has all keys");
    (selected.dataset.len() as u64, false)
}

/// Mutates the words of commands rather than their framing.
fn decode_commands(input: &[u8], random: &mut Random) -> (u64, bool) {
    decode_file(&encode(&String::from_utf8_lossy(input)), random)
}

fn decode_manifest(input: &[u8], _: &mut Random) -> (u64, bool) {
    redis::parse_manifest(input).map_or((0, true), |names| (names.len() as u64, false))
}

/// One file for each encoding that Consort does not write.
fn rdb_files() -> Vec<Vec<u8>> {
    let string = |parts: &[&[u8]]| [&[parts.concat().len() as u8][..], &parts.concat()].concat();
    let ziplist = string(&[&[0; 10], b"\x00\x01a\x03\xf2\x02\xc0\x01\x02\x04\x031.5\xff"]);
    let listpack = string(&[&[0; 6], b"\x81a\x02\x07\x01\xf1\x01\x02\x03\x831.5\x04\xff"]);
    let triples = string(&[&[0; 6], b"\x81a\x02\x07\x01\x64\x01\x81b\x02\x07\x01\x00\x01\xff"]);
    let node =
        string(&[&[0; 6], b"\x01\x01\0\x01\x01\x01\x81f\x02\0\x01\x02\x01\0\x01\0\x01\x81v\x02\x04\x01\xff"]);
    let (id, time) = (1u128.to_be_bytes(), 99u64.to_le_bytes());
    let group =
        [&b"\x01\x01g\0\x01\x01\x01"[..], &id, &time, b"\x01\x01\x01c", &time, &time, b"\x01", &id, b"\0"];
    let producers = b"\x05\x05\x01\x01p\x01\x01i\0\x01\x01\0";
    let values: [(u8, &[&[u8]]); 17] = [
        (0, &[b"\xc3\x05\x0b\x00a\xe0\x01\x00"]),
        (0, &[b"\xc2\x01\x02\x03\x04"]),
        (3, &[b"\x02\x01a\x031.5\x01b\xfe"]),
        (7, &[b"\x07\x02\x01\x05\x01x\x03abcd\x00"]),
        (9, &[b"\x09\x01\x01f\x02\x01ab.\xff"]),
        (10, &[&ziplist]),
        (11, &[b"\x0c\x02\0\0\0\x02\0\0\0\xff\xff\x05\0"]),
        (12, &[&ziplist]),
        (14, &[b"\x02", &ziplist, &ziplist]),
        (16, &[&listpack]),
        (17, &[&listpack]),
        (18, &[b"\x02\x01\x01a\x02", &listpack]),
        (20, &[&listpack]),
        (24, &[&time, b"\x02\x01\x01a\x011\x00\x01b\x012"]),
        (25, &[&time, &triples]),
        (27, &[b"\x01\x10", &id, &node, b"\x01\0\x01\0\x01\0\0\x01", &group.concat(), producers]),
        (28, &[b"\x01\x00\x00\x03\x01x"]),
    ];
    let file = |(code, value): (u8, &[&[u8]])| {
        let head = b"REDIS0014\xfa\x05ctime\xc0\x01\xfe\x00\xfb\x01\x00\xf8\x01\xfd\x63\0\0\0";
        [&head[..], &[code, 1, b'k'], &value.concat(), b"\xff", &[0; 8]].concat()
    };
    values.map(file).into()
}
