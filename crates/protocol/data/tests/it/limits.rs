//! Resource limits for short commands that request huge amounts of work. Memory is measured with a counting
//! allocator, and time-limit checks by counting a script's clock reads. No test measures elapsed time.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use consort_data::script::{Abort, Host, RunningScript, set_host};
use consort_data::{Command, Stamp, Table, View};
use consort_resp::Value;

pub const MB: usize = 1 << 20;

thread_local! {
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
    static CLOCK_READS: Cell<usize> = const { Cell::new(0) };
}

struct CountingAllocator;

// SAFETY: every call is forwarded unchanged to the system allocator, and the counters do not allocate.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + layout.size() as isize);
        PEAK.set(PEAK.get().max(ALLOCATED.get()));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.set(ALLOCATED.get() - layout.size() as isize);
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

pub fn with_peak<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATED.get();
    PEAK.set(before);
    (work(), (PEAK.get() - before) as usize)
}

type Call = (&'static Command, Vec<Bytes>);

fn call<'w>(words: impl IntoIterator<Item = &'w str>) -> Call {
    let arguments: Vec<_> = words.into_iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    (Command::lookup(&arguments[0]).expect("known command"), arguments)
}

fn run(table: &mut Table, (command, arguments): &Call) -> Value {
    let prepared = consort_data::prepare(command, arguments, &View::new(table, None, 0), &Stamp::default());
    prepared.mutation.iter().for_each(|mutation| table.apply(mutation).expect("mutation is well formed"));
    prepared.reply
}

fn table_of(lines: &[String]) -> Table {
    let mut table = Table::new();
    for line in lines {
        assert!(!run(&mut table, &call(line.split(' '))).is_error(), "{line:.40}");
    }
    table
}

fn assert_refused(label: &str, reply: &Value, reason: &str) {
    assert!(
        matches!(reply, Value::Error(text) if text.contains(reason)),
        "{label:.200} was not refused with the expected error"
    );
}

#[test]
fn oversized_replies_are_refused_before_allocation() {
    let (short, long) = ("x".repeat(1000), "x".repeat(MB));
    let mut setup = vec![
        format!("SADD s {short}"),
        format!("ZADD z 1 {short}"),
        format!("HSET h f {short}"),
        format!("SET k {long}"),
        format!("HSET big f {long}"),
        format!("RPUSH l{}", " k".repeat(1000)),
        format!("XADD x 1 f {long}"),
        "XGROUP CREATE x g 0".into(),
        "XREADGROUP GROUP g c STREAMS x >".into(),
    ];
    setup.extend((1..=1000).map(|id| format!("XADD y {id} f v")));
    setup.extend(["XGROUP CREATE y g 0".into(), format!("XREADGROUP GROUP g {long} STREAMS y >")]);
    let mut table = table_of(&setup);
    let many = |word: &str| word.repeat(1000);
    for line in [
        "SRANDMEMBER s -1000000".into(),
        "ZRANDMEMBER z -1000000 WITHSCORES".into(),
        "HRANDFIELD h -1000000 WITHVALUES".into(),
        format!("MGET{}", many(" k")),
        format!("HMGET big{}", many(" f")),
        "SORT l BY nosort GET *".into(),
        "SORT l BY * ALPHA".into(),
        "SORT l BY nosort GET * STORE target".into(),
        format!("SORT l BY nosort{}", " GET #".repeat(20_000)),
        format!("XREAD STREAMS{}{}", many(" x"), many(" 0")),
        format!("XREADGROUP GROUP g c STREAMS{}{}", many(" x"), many(" 0")),
        format!("XCLAIM x g c 0{}", many(" 1")),
        "XPENDING y g - + 1000".into(),
        "XINFO STREAM y FULL COUNT 0".into(),
    ] {
        let call = call(line.split(' '));
        let (reply, peak) = with_peak(|| run(&mut table, &call));
        assert_refused(&line, &reply, "more than 512MB");
        assert!(peak < MB, "{line:.40} took {peak} bytes");
    }
}

#[test]
fn oversized_transaction_or_script_reply_uses_little_memory() {
    let mut table = table_of(&[format!("SET k {}", "x".repeat(MB))]);
    let transaction = |count| {
        let commands = vec![call(["GET", "k"]); count];
        consort_data::prepare_transaction(&commands, &[], &View::new(&table, None, 0), &Stamp::default())
            .reply
    };
    let is_whole = |reply: Value| {
        let is_value = |value: &Value| matches!(value, Value::Bulk(bytes) if bytes.len() == MB);
        matches!(reply, Value::Array(values) if values.len() == 40 && values.iter().all(is_value))
    };
    let (reply, peak) = with_peak(|| transaction(1000));
    assert_refused("EXEC", &reply, "more than 512MB");
    assert!(peak < 20 * MB, "EXEC took {peak} bytes");
    assert!(is_whole(transaction(40)), "a reply within the limit is rebuilt in full");

    let mut script = |element: &str, count: usize| {
        let text =
            format!("local s, t = ('x'):rep(2^20), {{}} for i = 1, {count} do t[i] = {element} end return t");
        run(&mut table, &call(["EVAL", &text, "0"]))
    };
    for element in ["s", "{ok = s}", "{big_number = s}"] {
        let (reply, peak) = with_peak(|| script(element, 1000));
        assert_refused(element, &reply, "more than 512MB");
        assert!(peak < 24 * MB, "{element} took {peak} bytes");
    }
    assert!(is_whole(script("s", 40)));
}

#[test]
fn repeated_keys_do_not_multiply_work() {
    let members: String = (0..5000).map(|number| format!(" {number}")).collect();
    let long = "x".repeat(MB);
    let mut table = table_of(&[format!("SADD s{members}"), format!("SET k {long}")]);
    let repeated = call(format!("MGET{}", " k".repeat(400)).split(' '));
    let (reply, peak) = with_peak(|| run(&mut table, &repeated));
    assert!(reply == Value::Array(vec![Value::bulk(long.clone()); 400]) && peak < 2 * MB, "{peak} bytes");
    let many = |word: &str| word.repeat(2000);
    for line in [format!("SUNIONSTORE t{}", many(" s")), format!("ZDIFFSTORE t 2001 s{}", many(" none"))] {
        let call = call(line.split(' '));
        let (reply, peak) = with_peak(|| run(&mut table, &call));
        assert_eq!(reply, Value::Integer(5000), "{line:.40}");
        assert!(peak < 4 * MB, "{line:.40} took {peak} bytes");
    }
    for line in [
        format!("ZUNION 2000{}", many(" s")),
        format!("ZINTERCARD 2000{}", many(" s")),
        format!("BITOP XOR t{}", many(" k")),
        format!("SORT s BY {long}*"),
        format!("SORT s GET {long}*"),
    ] {
        assert_refused(&line, &run(&mut table, &call(line.split(' '))), "too many times");
    }
}

#[test]
fn large_values_are_renamed_and_undone_without_a_copy() {
    let members: String = (0..2000).map(|number| format!(" {number:0600}")).collect();
    let mut table = table_of(&[format!("SADD s{members}"), format!("SET k {}", "x".repeat(MB))]);
    let digest = table.digest();
    for line in ["RENAME s k", "RENAMENX k other", "DEL s k", "SET k v", "FLUSHALL"] {
        let (command, arguments) = call(line.split(' '));
        let ((), peak) = with_peak(|| {
            let mut view = View::new(&table, None, 0);
            view.min_rename_bytes = MB;
            let mutation = consort_data::prepare(command, &arguments, &view, &Stamp::default()).mutation;
            let inverse = table.apply_reversibly(&mutation.expect("a write"), None).expect("well formed");
            table.undo(inverse);
        });
        assert!(peak < MB / 16, "{line} took {peak} bytes");
        assert_eq!(table.digest(), digest, "{line}");
    }
}

#[test]
fn large_collections_and_tables_are_freed_by_the_disposer() {
    let (sender, garbage) = std::sync::mpsc::channel();
    consort_data::disposal::set_disposer(move |garbage| drop(sender.send(garbage)));
    let words: String = (0..4000).map(|number| format!(" {number:0300}")).collect();
    for (create, delete) in [("SADD s", "DEL s"), ("HSET h", "SET h v"), ("MSET", "FLUSHALL")] {
        let mut table = table_of(&[format!("{create}{words}")]);
        run(&mut table, &call(delete.split(' ')));
        let before = ALLOCATED.get();
        let estimate: isize = garbage.try_iter().map(|garbage| garbage.bytes as isize).sum();
        assert!((MB as isize..=before - ALLOCATED.get()).contains(&estimate), "{delete}");
    }
}

/// A frozen clock, so that scripts never time out.
#[derive(Debug)]
struct CountingClock;

impl Host for CountingClock {
    fn now(&self) -> Duration {
        CLOCK_READS.set(CLOCK_READS.get() + 1);
        Duration::ZERO
    }

    fn poll(&self, _: RunningScript<'_>) -> Result<(), Abort> {
        Ok(())
    }
}

/// A call that never reads the clock cannot be interrupted at the script's deadline.
#[test]
fn long_library_calls_check_the_deadline() {
    set_host(std::rc::Rc::new(CountingClock));
    let zeros = "local s, t = ('0'):rep(65536), {} for i = 1, 600 do t[i] = s end";
    let emptied = "local e, t = {}, {} for i = 1, 1e4 do e[i] = i end for i = 1, 1e4 do e[i] = nil end \
                   for i = 1, 600 do t[i] = e end";
    let mut table = Table::new();
    for (setup, statement) in [
        ("local s = ('y'):rep(65536)", "string.gsub(('x'):rep(300), 'x', s)"),
        ("local s = ('%0'):rep(1e5)", "string.gsub('x', '', s)"),
        ("local s = ('%1'):rep(1e5)", "string.gsub('x', '()', s)"),
        ("local s = ('y'):rep(65536)", "string.gsub(('x'):rep(300), 'x', {x = s})"),
        (zeros, "math.max(unpack(t))"),
        (zeros, "math.min(unpack(t))"),
        (zeros, "string.char(unpack(t))"),
        (zeros, "string.format(('%d'):rep(600), unpack(t))"),
        (zeros, "bit.bor(unpack(t))"),
        (zeros, "struct.pack(('b'):rep(600), unpack(t))"),
        ("local t = {} for i = 1, 1e5 do t[i] = '' end", "for i = 1, 4 do table.concat(t) end"),
        ("local s = ('x'):rep(2^23)", "redis.sha1hex(s)"),
        ("local s = ('\\1'):rep(1e6)", "cjson.encode(s)"),
        ("local s = ('\\1'):rep(1e6)", "cjson.encode({[s] = 1})"),
        ("local s = '\"' .. ('\\\\n'):rep(2e5) .. '\"'", "cjson.decode(s)"),
        (emptied, "cjson.encode(t)"),
        (emptied, "cmsgpack.pack(t)"),
    ] {
        let mut clock_reads = |statement: &str| {
            CLOCK_READS.set(0);
            let reply = run(&mut table, &call(["EVAL", &format!("{setup} {statement} return 1"), "0"]));
            assert_eq!(reply, Value::Integer(1), "{statement}");
            CLOCK_READS.get()
        };
        let (without, with) = (clock_reads(""), clock_reads(statement));
        assert!(with >= without + 80, "{statement} reads the clock {} times", with as i64 - without as i64);
    }
    let huge_list = "local t = {} for i = 0, 21 do t[17 * 2^i] = 1 end t[16] = 1 \
                     for i = 1, 8 do t[i] = 1 end \
                     for i = 1, 64 do t['a' .. i] = 1 end table.remove(t, 1)";
    let long_number = call(["EVAL", "return cjson.decode(('1'):rep(1e6))", "0"]);
    assert_refused("cjson.decode", &run(&mut table, &long_number), "Expected the end");
    assert_refused("table.remove", &run(&mut table, &call(["EVAL", huge_list, "0"])), "too many elements");
}
