//! Secret files that change while a cluster serves.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use consort_resp::Value;
use consort_testing::{FOUND, StopOnDrop};

use crate::support::client::{bulk, elements, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

const OLD: &str = "the-old-one-of-32-characters----";
const NEW: &str = "the-new-one-of-32-characters----";
/// The long timeout keeps a busy machine from causing an election.
const SETTINGS: &str = "partitions = 1\nstorage.segment_bytes = \"1MiB\"\ntiming.election_timeout = \"1500ms\"\n\
                        timing.request_timeout = \"30s\"\n#secrets";

/// A node's secret files, laid out as in a Kubernetes volume.
struct Volume {
    folder: PathBuf,
    generation: usize,
}

impl Volume {
    fn mount(cluster: &Cluster, node: usize, lines: &[&str]) -> Volume {
        let mut volume =
            Volume { folder: cluster.nodes[node].data().with_file_name("secrets"), generation: 0 };
        volume.swap(lines);
        let settings = ["password", "peer_secret"].map(|name| {
            symlink(format!("..data/{name}"), volume.folder.join(name)).unwrap();
            format!("{name}_file = {:?}\n", volume.folder.join(name))
        });
        cluster.nodes[node].reconfigure("#secrets", &settings.concat());
        volume
    }

    fn swap(&mut self, lines: &[&str]) {
        self.generation += 1;
        let name = format!("..{}", self.generation);
        fs::create_dir_all(self.folder.join(&name)).unwrap();
        for file in ["password", "peer_secret"] {
            fs::write(self.folder.join(&name).join(file), lines.join("\r\n") + "\r\n").unwrap();
        }
        symlink(&name, self.folder.join("..data_tmp")).unwrap();
        fs::rename(self.folder.join("..data_tmp"), self.folder.join("..data")).unwrap();
    }
}

fn login(cluster: &Cluster, node: usize, password: &str) -> Client {
    let mut client = cluster.client(node);
    assert_eq!(client.call(&format!("AUTH {password}")), Value::OK, "node {node}");
    client
}

fn warnings(client: &mut Client) -> Vec<String> {
    elements(field(&client.call("CONSORT STATUS"), "warnings")).iter().map(text_of).collect()
}

fn terms(client: &mut Client) -> Vec<Value> {
    let status = client.call("CONSORT STATUS");
    let term = |partition| field(field(partition, "replica"), "term").clone();
    elements(field(&status, "partitions")).iter().map(term).collect()
}

#[test]
fn rotation_under_load_fails_no_write_and_causes_no_election() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    let mut volumes: Vec<Volume> = (0..3).map(|node| Volume::mount(&cluster, node, &[OLD])).collect();
    cluster.nodes.iter_mut().for_each(|node| node.start(&[FOUND]));
    let mut clients: Vec<Client> = (0..3).map(|node| login(&cluster, node, OLD)).collect();
    // The balancer moves the leadership there after the first election.
    eventually("the first node leads", || {
        let status = clients[0].call("CONSORT STATUS");
        (field(&elements(field(&status, "partitions"))[0], "leader") == field(&status, "id")).then_some(())
    });
    clients.iter_mut().for_each(|client| client.call_until_ok("SET count 0"));
    let before: Vec<_> = clients.iter_mut().map(terms).collect();

    let (is_done, uses_new, writes) = (AtomicBool::new(false), AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        // Each write has a connection of its own, so that it needs the password.
        let writer = scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                let count = writes.load(Ordering::Acquire) + 1;
                let password = if uses_new.load(Ordering::Acquire) { NEW } else { OLD };
                assert_eq!(
                    login(&cluster, count % 3, password).call("INCR count"),
                    Value::Integer(count as i64)
                );
                writes.store(count, Ordering::Release);
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        for (step, lines) in [&[OLD, NEW][..], &[NEW, OLD], &[NEW]].into_iter().enumerate() {
            // The first node is ahead of the others for a while.
            for nodes in [0..1, 1..3] {
                volumes[nodes.clone()].iter_mut().for_each(|volume| volume.swap(lines));
                let reloads =
                    |node: usize| cluster.nodes[node].log().matches("reloaded a secret file").count();
                eventually("the reload", || {
                    nodes.clone().all(|node| reloads(node) == 2 * (step + 1)).then_some(())
                });
                for node in 0..3 {
                    // This opens a new peer connection to every other node.
                    let status = clients[node].call("NODE UPGRADE STATUS");
                    let members = elements(field(&status, "members"));
                    assert!(
                        members.iter().all(|member| *field(member, "version") != Value::Null),
                        "{status:?}"
                    );
                    clients[node].call("SET other 1");
                    let token = text_of(&clients[node].call("CLIENT SESSION TOKEN"));
                    assert!(!token.is_empty());
                    assert_eq!(
                        clients[(node + 1) % 3].call(&format!("CLIENT SESSION RESUME {token}")),
                        Value::OK
                    );
                }
            }
            assert_eq!(warnings(&mut clients[2]).len(), 2 * (lines.len() - 1), "a rotation is reported");
            uses_new.store(true, Ordering::Release);
            let count = writes.load(Ordering::Acquire);
            eventually("writes", || {
                (writer.is_finished() || writes.load(Ordering::Acquire) > count + 3).then_some(())
            });
        }
    });
    assert_eq!(clients.iter_mut().map(terms).collect::<Vec<_>>(), before);
    for node in 0..3 {
        assert!(is_error(&cluster.client(node).call(&format!("AUTH {OLD}")), "WRONGPASS"));
        let log = cluster.nodes[node].log();
        assert!(!log.contains("connection lost") && !log.contains(OLD) && !log.contains(NEW), "{log}");
        assert_eq!(fs::metadata(cluster.nodes[node].data()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    let joiner = cluster.add("#secrets");
    let mut volume = Volume::mount(&cluster, joiner, &[OLD]);
    cluster.join(joiner, 0);
    eventually("the refusal", || cluster.nodes[joiner].log().contains("`peer_secret` differs"));
    cluster.nodes[joiner].kill();
    volume.swap(&[NEW]);
    cluster.join(joiner, 0);
    let mut client = login(&cluster, joiner, NEW);
    assert_eq!(client.call_until_success("GET count"), bulk(&writes.into_inner().to_string()));

    let log = cluster.nodes[joiner].log();
    assert!(!log.contains("older binaries are refused"), "the node began at an older version: {log}");

    volume.swap(&[]);
    eventually("a warning", || {
        warnings(&mut client).iter().any(|text| text.contains("is empty")).then_some(())
    });
    assert!(is_error(&cluster.client(joiner).call("GET count"), "NOAUTH"));
    login(&cluster, joiner, NEW);
}

#[test]
fn the_file_stays_in_charge_until_a_rule_names_a_password() {
    let mut cluster = Cluster::prepare(2, SETTINGS);
    let mut volumes = [0, 1].map(|node| Volume::mount(&cluster, node, &[OLD]));
    cluster.nodes.iter_mut().for_each(|node| node.start(&[FOUND]));
    let mut admin = login(&cluster, 0, OLD);
    admin.call_until_ok("ACL SETUSER default -flushall");
    admin.call_until_ok("ACL SETUSER default -keys");
    volumes.iter_mut().for_each(|volume| volume.swap(&[NEW]));
    let accepts = |node, password: &str| cluster.client(node).call(&format!("AUTH {password}")) == Value::OK;
    for node in 0..2 {
        eventually("the rotation", || accepts(node, NEW) && !accepts(node, OLD));
        eventually("the rule", || is_error(&login(&cluster, node, NEW).call("FLUSHALL"), "NOPERM"));
    }
    admin.call_until_ok("ACL SETUSER default >third");
    admin.call_until_ok("ACL SETUSER default +keys");
    assert_eq!([OLD, NEW, "third"].map(|password| accepts(0, password)), [false, true, true]);
    assert!(warnings(&mut admin).concat().contains("password_file is ignored"));
}
