//! Data of all strategies goes to a real Redis in an RDB file, and comes back in Redis' own files.

use std::fs;
use std::process::{Command, Stdio};

use consort_testing::Process;
use redis::Connection;

use super::support::*;
use crate::clients::cluster::Cluster;
use crate::clients::tools;

const LIBRARY: &str = "#!lua\tname=lib\nredis.register_function('seven',function()return(7)end)";
/// A write and a read of each type. `@` stands for the keyspace's prefix.
const TYPES: [(&str, &str); 7] = [
    ("SET @string v PXAT 4102444800000", "PEXPIRETIME @string"),
    ("INCRBY @counter 41", "GET @counter"),
    ("HSET @hash f v", "HGETALL @hash"),
    ("RPUSH @list a b a", "LRANGE @list 0 -1"),
    ("SADD @set m", "SMEMBERS @set"),
    ("ZADD @zset 1.5 a -inf b", "ZRANGE @zset 0 -1 WITHSCORES"),
    ("PFADD @sketch a b", "PFCOUNT @sketch"),
];

fn ask(connection: &mut Connection, line: &str) -> Result<redis::Value, String> {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>()).query(connection).map_err(|error| error.to_string())
}

/// Waits, because the replicas of a merged keyspace converge only eventually.
fn assert_same(cluster: &Cluster, redis: &mut Connection) {
    let typed = PREFIXES.iter().flat_map(|prefix| TYPES.map(|(_, read)| read.replace('@', prefix)));
    let others = ["XRANGE p:stream - +", "XPENDING p:stream g", "FCALL seven 0", "DBSIZE"];
    for read in typed.chain(others.map(String::from)) {
        let expected = ask(redis, &read).unwrap();
        eventually(&read, || match try_call::<redis::Value>(cluster, 0, &read)? {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}, but Redis has {expected:?}")),
        });
    }
}

#[test]
fn data_moves_to_redis_and_back() {
    if let Err(missing) = tools::require_program("redis-server") {
        return tools::skip("data_moves_to_redis_and_back", &missing);
    }
    let (cluster, tool) = (Cluster::start("backup-redis"), Tool::default());
    let (node, folder) = (address(&cluster, 0), path(&cluster, "redis"));
    create_keyspaces(&cluster);
    for prefix in PREFIXES {
        TYPES.iter().for_each(|(write, _)| call(&cluster, 0, &write.replace('@', prefix)));
    }
    for write in
        ["XADD p:stream * f v", "XGROUP CREATE p:stream g 0", "XREADGROUP GROUP g c STREAMS p:stream >"]
    {
        call::<()>(&cluster, 0, write);
    }
    call::<()>(&cluster, 0, "COPY m:hash m:hash DB 5");
    call::<()>(&cluster, 0, &format!("FUNCTION LOAD REPLACE {LIBRARY}"));

    tool.run(&["create", "--addr", &node, "--format", "rdb", &format!("{folder}/")]).unwrap();
    let dump = format!("{folder}/dump.rdb");
    assert_eq!(files(&folder), [std::path::PathBuf::from(&dump)]);
    assert!(tool.run(&["verify", &folder]).unwrap().contains("can be restored: 30 keys"));

    let mut command = Command::new("redis-server");
    let socket = std::env::temp_dir().join(format!("consort-redis-{}.sock", std::process::id()));
    command.args(["--port", "0", "--save", "", "--dir", &folder, "--unixsocket"]).arg(&socket);
    let _redis = Process::spawn(command.stdout(Stdio::null()));
    let client = redis::Client::open(format!("unix://{}", socket.display())).unwrap();
    let mut redis = eventually("Redis", || {
        let mut connection = client.get_connection().map_err(|error| error.to_string())?;
        ask(&mut connection, "DBSIZE").map(|_| connection)
    });
    fs::remove_file(socket).unwrap();
    assert_same(&cluster, &mut redis);
    ask(&mut redis, "SELECT 5").unwrap();
    assert_eq!(ask(&mut redis, "EXISTS m:hash m:set"), Ok(redis::Value::Int(1)));
    ask(&mut redis, "SELECT 0").unwrap();

    // By default Redis may reply before it has written a command to the file.
    ask(&mut redis, "CONFIG SET appendfsync always appendonly yes").unwrap();
    eventually("the base file", || match ask(&mut redis, "INFO persistence")? {
        redis::Value::BulkString(info)
            if String::from_utf8_lossy(&info).contains("aof_rewrite_in_progress:0") =>
        {
            Ok(())
        }
        info => Err(format!("{info:?}")),
    });
    for write in
        ["INCR m:counter", "LPUSH l:list z", "XADD p:stream * g w", "SELECT 2", "SET second v", "SELECT 0"]
    {
        ask(&mut redis, write).unwrap();
    }
    call::<()>(&cluster, 0, "FLUSHALL");
    call::<()>(&cluster, 0, "FUNCTION FLUSH");
    let restore =
        |source: &str, options: &[&str]| tool.run(&[&["restore", "--addr", &node, source], options].concat());

    let aof = format!("{folder}/appendonlydir");
    let mut damaged = fs::read(&dump).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(&dump, &damaged).unwrap();
    let error = restore(&dump, &[]).unwrap_err();
    assert!(error.contains(&format!("{dump} at offset {}: the checksum", damaged.len())), "{error}");
    assert_eq!(call::<u64>(&cluster, 0, "EXISTS r:string"), 0);

    let output = restore(&aof, &["--database", "0", "--replace"]).unwrap();
    assert!(output.contains("warning: left out: the key 'second' in database 2"), "{output}");
    assert_same(&cluster, &mut redis);
    restore(&aof, &["--replace"]).unwrap();
    let script = "EVAL redis.call('select',2);return(redis.call('get',KEYS[1])) 1 second";
    assert_eq!(call::<String>(&cluster, 0, script), "v");
}

/// The commands are in the form that Redis 8.8 logs.
#[test]
fn append_only_file_adds_no_entry_for_a_repeat() {
    let cluster = Cluster::start_single("backup-repeats", &["partitions=1"]);
    let lines = "XADD s IDMP p a 1-0 f v; XADD s IDMP p a * f v; MULTI; XADD s IDMPAUTO p 2-0 f v; \
         XADD s IDMPAUTO p MAXLEN 0 * f v; EXEC; XADD s IDMP p a 3-0 f v; SADD t 1 2; SORT t BY w* ALPHA STORE tied";
    let packed = |line: &str| redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).get_packed_command();
    let file = path(&cluster, "appendonly.aof");
    fs::write(&file, Vec::from_iter(lines.split("; ").flat_map(packed))).unwrap();
    let printed = Tool::default().run(&["restore", "--addr", &address(&cluster, 0), &file]).unwrap();
    assert_eq!(call::<u64>(&cluster, 0, "XLEN s"), 3);
    assert!(printed.contains("'tied': Redis may have broken ties differently"), "{printed}");
}
