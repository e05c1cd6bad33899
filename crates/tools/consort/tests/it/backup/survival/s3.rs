//! Backups in a real S3-compatible server: SeaweedFS, on the loopback interface.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use consort_testing::{Process, ephemeral_ports};

use crate::backup::support::*;
use crate::clients::cluster::Cluster;
use crate::clients::tools;

const IDENTITIES: &str = r#"{"identities": [{"name": "tester", "actions": ["Admin", "Read", "Write", "List"],
    "credentials": [{"accessKey": "tester", "secretKey": "s3-s3cr3t"}]}]}"#;

struct Seaweed {
    child: Process,
    s3_port: u16,
    /// SeaweedFS creates these outside its folder.
    sockets: Vec<String>,
}

impl Seaweed {
    fn start(folder: &Path) -> Seaweed {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join("s3.json"), IDENTITIES).unwrap();
        let ports = ephemeral_ports::<8>();
        let weed = || {
            let mut command = Command::new("weed");
            let log = File::options().create(true).append(true).open(folder.join("log")).unwrap();
            command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(folder);
            command.stdout(log.try_clone().unwrap()).stderr(log).arg("-logtostderr");
            command
        };
        let mut server = weed();
        server.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        server.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64"]);
        server.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", "-volume.max=32"]);
        server.args(["-master.electionTimeout=500ms", "-master.heartbeatInterval=100ms"]);
        let mut sockets = Vec::new();
        for (service, ports) in ["master", "volume", "filer", "s3"].iter().zip(ports.chunks(2)) {
            sockets.push(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", ports[1]));
            server.args([
                format!("-{service}.port={}", ports[0]),
                format!("-{service}.port.grpc={}", ports[1]),
            ]);
        }
        let seaweed = Seaweed { child: Process::spawn(&mut server), s3_port: ports[6], sockets };
        eventually("SeaweedFS", || {
            std::net::TcpStream::connect(("127.0.0.1", seaweed.s3_port)).map_err(|error| error.to_string())
        });
        let mut shell = weed();
        shell.args(["shell", &format!("-master=127.0.0.1:{}.{}", ports[0], ports[1])]);
        shell.arg(format!("-filer=127.0.0.1:{}.{}", ports[4], ports[5]));
        let mut shell = shell.stdin(Stdio::piped()).spawn().unwrap();
        shell.stdin.take().unwrap().write_all(b"s3.bucket.create -name backups\n").unwrap();
        assert!(shell.wait().unwrap().success());
        seaweed
    }

    fn tool(&self, secret: &str) -> Tool {
        Tool(vec![
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.s3_port)),
            ("AWS_ACCESS_KEY_ID", "tester".into()),
            ("AWS_SECRET_ACCESS_KEY", secret.into()),
        ])
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        self.child.kill();
        self.sockets.iter().for_each(|socket| _ = fs::remove_file(socket));
    }
}

#[test]
#[ignore = "long: ./test survival"]
fn creates_follows_and_expires_backups_in_s3() {
    if let Err(missing) = tools::require_program("weed") {
        return tools::skip("creates_follows_and_expires_backups_in_s3", &missing);
    }
    let cluster = Cluster::start("backup-s3");
    // SeaweedFS takes writes only some seconds after it listens.
    let seaweed = Seaweed::start(&cluster.folder().join("seaweed"));
    create_keyspaces(&cluster);
    write_keys(&cluster, 0, "a");
    let (tool, node, destination) = (seaweed.tool("s3-s3cr3t"), address(&cluster, 0), "s3://backups/a/b");

    let error = seaweed.tool("wr0ng").run(&["create", "--addr", &node, destination]).unwrap_err();
    assert!(error.contains("cannot write s3://backups/a/b/") && !error.contains("wr0ng"), "{error}");
    assert!(tool.run(&["verify", destination]).unwrap_err().contains("there is no backup"));
    tool.run(&["create", "--addr", &node, destination]).unwrap();
    let (keys, created) = tool.keys_at(destination, "now").unwrap();
    assert_eq!(keys, 4);
    tool.run(&["create", "--addr", &node, "--format", "rdb", "s3://backups/redis/"]).unwrap();
    for source in ["s3://backups/redis", "s3://backups/redis/dump.rdb"] {
        assert!(tool.run(&["verify", source]).unwrap().contains("can be restored: 4 keys"));
    }

    let options = ["--interval", "100ms", "--base-every", "1s", "--retain", "1s"];
    let mut follower =
        tool.spawn(&cluster, &[&["follow", "--addr", &node, destination][..], &options].concat());
    follower.wait_for("deleted");
    write_keys(&cluster, 0, "b");
    follower.terminate();
    let output = follower.output();
    let deleted = output.lines().find_map(|line| Some(line.split_once("deleted ")?.1)).unwrap();
    assert!(tool.states(deleted).is_empty());
    tool.run(&["verify", destination]).unwrap();
    assert_eq!([&created, "now"].map(|time| tool.keys_at(destination, time).unwrap().0), [4, 8]);

    write_large_keys(&cluster);
    let (relay, destination) = (Relay::to(cluster.nodes()[0].client), "s3://backups/unfinished");
    let killed = tool.spawn(&cluster, &["create", "--addr", &relay.address, destination]);
    relay.wait_until_paused();
    // The checkpoint is stored a moment later. Until then, a second command makes a whole copy.
    eventually("the takeover", || {
        let output = tool.run(&["create", "--addr", &node, destination])?;
        if output.contains("took over") { Ok(()) } else { Err(output) }
    });
    drop(killed);
    relay.resume();
    assert_eq!(tool.keys_at(destination, "now").unwrap().0, LARGE_KEYS + 8);
}
