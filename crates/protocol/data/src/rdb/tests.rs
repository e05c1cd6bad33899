//! Tests with payloads from Redis and Valkey, and with invalid ones.

use super::code::QUICKLIST_2;
use super::*;
use crate::collection::block;
use crate::view::FoundString;

fn unhex(text: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal digits");
    (0..text.len()).step_by(2).map(byte).collect()
}

fn decode(bytes: &[u8]) -> Result<Restored, Value> {
    let positions = (1u64..).map(|number| number.to_be_bytes().to_vec());
    read(&Bytes::copy_from_slice(bytes), positions)
}

fn to_text(restored: &Restored) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (kind, content) = match restored {
        Restored::String(string) => return text(string),
        Restored::Collection(kind, content) => (*kind, content),
    };
    let element = |element: Element<'_>| match kind {
        Kind::List => text(element.value),
        Kind::Set | Kind::Stream => text(element.name),
        Kind::Hash => format!("{}={}", text(element.name), text(element.value)),
        Kind::SortedSet => format!("{}={}", text(element.name), score::decode(element.value)),
    };
    block::elements(content).map(element).collect::<Vec<_>>().join(" ")
}

#[test]
fn redis_and_valkey_payloads_decode() {
    let (a, v, x) = ("a".repeat(100), "v".repeat(65), "x".repeat(70));
    // Produced by Redis 7.0, Redis 8.8 and Valkey 9.1, in that order.
    for (payload, expected) in [
        ("00c3094064016161e057000161610a00e8a3b507b06df271", &a[..]),
        ("00c1d4fe0a00c6c48623febede2e", "-300"),
        (
            "120102c31740570f57000000030001018361626304e04678e03c000148ff0a0003a3697a865b2116",
            &format!("1 abc {x}"),
        ),
        (
            "1203020d0d0000000200816102816202ff020d0d0000000200816302816402ff020a0a0000000100816502ff50002378ff36fe72c62f",
            "a b c d e",
        ),
        ("0b1404000000030000000100000002000000701101000a0085d5c1065b1dd055", "1 2 70000"),
        ("0202016201610a0075d99d835ef85f65", "b a"),
        ("140d0d0000000200816102816202ff0e0011686fb8e70f2bac", "a b"),
        ("10121200000004008166028176028167021101ff5000b18fb9218f9a2ac5", "f=v g=17"),
        ("04010166c3094041017676e034000176760e004f2a662d64b5db34", &format!("f={v}")),
        (
            "111d1d0000000600816302dffe0281610283312e350481620283696e6604ff0a006d8ea46ad5a7ed90",
            "c=-2 a=1.5 b=inf",
        ),
        ("0501c3094041016161e03400016161000000000000f83f0e00563fc649ff4c53d4", &format!("{}=1.5", &a[..65])),
    ] {
        let payload = unhex(payload);
        assert_eq!(decode(&payload).map(|restored| to_text(&restored)).as_deref(), Ok(expected));
        for index in 0..payload.len() {
            let mut damaged = payload.clone();
            damaged[index] ^= 4;
            assert_eq!(decode(&damaged), Err(errors::DUMP_CHECKSUM), "byte {index}");
            assert!(decode(&payload[..index]).is_err());
        }
    }
    let stream = "130110000000000000000100000000000000011d1d0000000a0001010001010181660200010201000100018176020401ff0101010101000001000a00ff55ab626ac035db";
    assert!(matches!(decode(&unhex(stream)), Ok(Restored::Collection(Kind::Stream, _))));
}

#[test]
fn template_hashes_decode_with_or_without_a_checksum() {
    let names = [&b"\x00\x0d\x0d\0\0\0\x02\0\x81a\x02\x81b\x02\xff"[..], b"\x01\x02\x01a\x01b"];
    let values = [(29, &b"\x0e\x0e\0\0\0\x03\0\x09\x01\x81x\x02\x07\x01\xff"[..]), (31, b"\x01x\xc0\x07")];
    for value in
        names.iter().flat_map(|names| values.map(|(code, values)| [&[code], *names, values].concat()))
    {
        let unsummed = |version| [&value[..], &[version], &[0; 9]].concat();
        for payload in [append_footer(value.clone(), 15), unsummed(15)] {
            assert_eq!(to_text(&decode(&payload).unwrap()), "a=x b=7");
        }
        for version in [11, 18, 80] {
            assert_eq!(decode(&unsummed(version)), Err(errors::DUMP_CHECKSUM));
        }
    }
}

#[test]
fn strings_of_any_length_round_trip() {
    for length in [0, 1, 63, 64, 16_383, 16_384, 70_000] {
        let string = vec![b'x'; length];
        let payload = write(&Found::String(FoundString::new(&string, None)), 0);
        assert_eq!(decode(&payload), Ok(Restored::String(string.into())));
    }
}

#[test]
fn invalid_values_are_refused() {
    for value in [
        &b""[..],
        b"\x00",
        b"\x00\x05abc",
        b"\x00\x01abc",
        b"\x02\x00",
        b"\x02\x02\x01a\x01a",
        b"\x04\x02\x01a\x01b\x01a\x01c",
        b"\x05\x01\x01m\x00\x00\x00\x00\x00\x00\xf8\x7f",
        b"\x03\x01\x01m\xfd",
        b"\x02\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01a",
        b"\x10\x0a\x0a\0\0\0\x01\0\x81a\x02\xff",
        b"\x63\x01a",
        b"\x1d\x01\x01\x01a\x09\x09\0\0\0\x01\0\x09\x01\xff",
        b"\x1d\x01\x01\x01a\x0d\x0d\0\0\0\x03\0\x09\x01\x01\x01\x02\x01\xff",
        b"\x1e\x07\x07\0\0\0\0\0\xff",
        b"\x1f\x01\x00",
        b"\x1f\x01\x02\x01a\x01a\x01x\x01y",
        b"\x1f\x02\x01\x01a\x01x",
        b"\x20\x00\x01x",
    ] {
        assert_eq!(decode(&append_footer(value.to_vec(), VERSION)), Err(errors::DUMP_FORMAT), "{value:?}");
    }
}

#[test]
fn expansion_is_bounded() {
    // Two bytes per element.
    let packed = [&[0; 6][..], &b"\x01\x01".repeat(200_000), b"\xff"].concat();
    let mut value = vec![QUICKLIST_2, 1, 2];
    put_string(&mut value, &packed);
    assert_eq!(decode(&append_footer(value, VERSION)), Err(errors::PAYLOAD_TOO_LARGE));
    // A compressed string in which every three bytes expand to 264.
    let run = b"\xff\xff\x00".repeat(100_000);
    let mut value = vec![STRING, 0xc3];
    put_length(&mut value, run.len() + 2);
    put_length(&mut value, 264 * 100_000 + 1);
    value.extend_from_slice(b"\x00a");
    value.extend_from_slice(&run);
    assert_eq!(decode(&append_footer(value, VERSION)), Err(errors::PAYLOAD_TOO_LARGE));
}

#[test]
fn mutated_payloads_decode_or_are_refused() {
    let payloads = [
        "120102c31740570f57000000030001018361626304e04678e03c000148ff",
        "1203020d0d0000000200816102816202ff020d0d0000000200816302816402ff020a0a0000000100816502ff",
        "0b140400000003000000010000000200000070110100",
        "111d1d0000000600816302dffe0281610283312e350481620283696e6604ff",
        "04010166c3094041017676e03400017676",
        "1d0102016101620e0e000000030009018178020701ff",
        "1f000d0d0000000200816102816202ff0178c007",
    ];
    let mut state = 1u64;
    let mut draw = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    };
    let (mut good, mut bad) = (0, 0);
    for _ in 0..30_000 {
        let mut value = unhex(payloads[draw(payloads.len())]);
        for _ in 0..=draw(3) {
            let index = draw(value.len());
            value[index] = draw(256) as u8;
        }
        match decode(&append_footer(value, VERSION)) {
            Ok(Restored::Collection(kind, content)) => {
                assert_eq!(kind.check_content(&content), Ok(()));
                good += 1;
            }
            Ok(Restored::String(_)) => good += 1,
            Err(_) => bad += 1,
        }
    }
    assert!(good > 100 && bad > 100, "{good} decoded, {bad} refused");
}
