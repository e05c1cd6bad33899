//! Bitmap commands.

use crate::commands::{bit, bitfield, bitop};
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command};

const UNIT: A = A::one_of("unit", &[A::word("byte", "BYTE"), A::word("bit", "BIT")]).optional();
const BIT: A = A::new("bit", ArgumentKind::Integer);
const ENCODING: A = A::new("encoding", ArgumentKind::String);
const GET_FIELD: A = A::block("encoding_offset", &[ENCODING, OFFSET]).token("GET");
const OVERFLOW: A =
    A::one_of("wrap_sat_fail", &[A::word("wrap", "WRAP"), A::word("sat", "SAT"), A::word("fail", "FAIL")])
        .token("OVERFLOW")
        .optional();
const SET_FIELD: A = A::block("encoding_offset_value", &[ENCODING, OFFSET, VALUE]).token("SET");
const INCREASE_FIELD: A =
    A::block("encoding_offset_increment", &[ENCODING, OFFSET, A::new("increment", ArgumentKind::Integer)])
        .token("INCRBY");

pub(crate) const ROWS: &[Command] = &[
    Command::write("setbit", 4, bit::setbit)
        .flags("write denyoom", "bitmap")
        .key()
        .docs("2.2.0", "O(1)", "Sets or clears a bit of a string and returns its previous value.")
        .arguments(&[KEY, OFFSET, VALUE]),
    Command::read("getbit", 3, bit::getbit)
        .flags("readonly fast", "bitmap")
        .key()
        .docs("2.2.0", "O(1)", "Returns a bit of a string.")
        .arguments(&[KEY, OFFSET]),
    Command::write("bitfield", -2, bitfield::bitfield)
        .flags("write denyoom", "bitmap")
        .key()
        .docs("3.2.0", "O(1) for each integer", "Reads and changes integers of any width in a string.")
        .arguments(&[
            KEY,
            A::one_of(
                "operation",
                &[
                    GET_FIELD,
                    A::block(
                        "write",
                        &[OVERFLOW, A::one_of("write_operation", &[SET_FIELD, INCREASE_FIELD])],
                    ),
                ],
            )
            .optional()
            .multiple(),
        ]),
    Command::read("bitfield_ro", -2, bitfield::bitfield)
        .flags("readonly fast", "bitmap")
        .key()
        .docs("6.0.0", "O(1) for each integer", "Reads integers of any width in a string.")
        .arguments(&[KEY, GET_FIELD.optional().multiple_with_token()]),
    Command::write("bitop", -4, bitop::bitop)
        .flags("write denyoom", "bitmap")
        .keys(2, -1, 1)
        .docs("2.6.0", "O(N) with N bytes", "Performs a bitwise operation on strings and stores the result.")
        .arguments(&[
            A::one_of(
                "operation",
                &[
                    A::word("and", "AND"),
                    A::word("or", "OR"),
                    A::word("xor", "XOR"),
                    A::word("not", "NOT"),
                    A::word("diff", "DIFF"),
                    A::word("diff1", "DIFF1"),
                    A::word("andor", "ANDOR"),
                    A::word("one", "ONE"),
                ],
            ),
            A::new("destkey", ArgumentKind::Key),
            KEY.multiple(),
        ]),
    Command::read("bitcount", -2, bit::bitcount)
        .flags("readonly", "bitmap")
        .key()
        .docs("2.6.0", "O(N) with N bytes examined", "Counts the set bits in a string or a range of it.")
        .arguments(&[KEY, A::block("range", &[START, END, UNIT]).optional()]),
    Command::read("bitpos", -3, bit::bitpos)
        .flags("readonly", "bitmap")
        .key()
        .docs("2.8.7", "O(N) with N bytes examined", "Finds the first set or clear bit in a string.")
        .arguments(&[
            KEY,
            BIT,
            A::block("range", &[START, A::block("end-unit-block", &[END, UNIT]).optional()]).optional(),
        ]),
];
