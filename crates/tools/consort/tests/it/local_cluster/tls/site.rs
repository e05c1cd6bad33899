//! A folder with a CA, the nodes `n1`, `n2`, ... that run in it, and clients of them.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use consort_client::connection::{Connection, Login};
use consort_resp::Value;
use consort_testing::Daemon;
use consort_tls::Flags;

use super::super::harness::{Folder, eventually, free_base_port};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of the process that founds the cluster.
const INIT: u16 = 100;

pub struct Site {
    pub processes: BTreeMap<u16, Daemon>,
    pub folder: Folder,
    pub base: u16,
    founders: u16,
}

impl Site {
    pub fn new(name: &str, founders: u16) -> Site {
        let site =
            Site { processes: BTreeMap::new(), folder: Folder::new(name), base: free_base_port(9), founders };
        site.ok("consort cert ca");
        (1..=founders).for_each(|node| drop(site.ok(&format!("consort cert node n{node}"))));
        site
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let program = words.next().filter(|program| *program != "consort");
        let mut command = program.map_or_else(crate::command, Command::new);
        command.args(words).current_dir(self.folder.path());
        command
    }

    /// The output of a command line, as an error if it fails.
    pub fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().expect(line);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.run(line).expect(line)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path().join(name)).unwrap_or_default()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).unwrap();
    }

    pub fn address(&self, offset: u16) -> String {
        format!("127.0.0.1:{}", self.base + offset)
    }

    /// Replaces any process of this number.
    pub fn spawn(&mut self, number: u16, line: &str) {
        self.processes.remove(&number);
        let log = format!("{number}.log");
        self.write(&log, "");
        self.processes.insert(number, Daemon::spawn(&mut self.command(line), self.folder.join(log)));
    }

    pub fn start(&mut self, node: u16, settings: &str) {
        let founder = |node| format!("n{node}={}/{}", self.address(node), self.address(node + 1000));
        let founders = (1..=self.founders).map(founder).collect::<Vec<_>>().join(",");
        let [client, peer, admin] = [0, 1000, 2000].map(|offset| self.address(node + offset));
        let settings = format!(
            "nodes={founders} listen.client={client} listen.peer={peer} admin.listen={admin} \
             tls.cert_file=tls/n{node}.pem tls.key_file=tls/n{node}.key tls.ca_file=tls/ca.pem {settings}"
        );
        let flags = format!("--name n{node} --data n{node} {}", flags(&settings));
        if node == 1 && self.founders > 1 && !self.folder.join("n1").exists() {
            self.spawn(INIT, &format!("consort init {flags}"));
        }
        self.spawn(node, &format!("consort server {flags}"));
    }

    pub fn signal(&self, name: &str, node: u16) {
        self.processes[&node].signal(name);
    }

    pub fn stop(&mut self, node: u16) {
        self.signal("-TERM", node);
        self.wait_for_success(node);
    }

    pub fn wait_for_success(&mut self, number: u16) {
        let status = self.processes.remove(&number).unwrap().wait();
        assert!(status.success(), "{}", self.read(&format!("{number}.log")));
    }

    pub fn wait_for_log(&self, number: u16, text: &str) {
        eventually(text, || self.read(&format!("{number}.log")).contains(text));
    }

    /// A TLS login, with the certificate at this path without its extension.
    pub fn login(&self, certificate: Option<&str>) -> Login {
        let path = |kind| certificate.map(|name| self.folder.path().join(format!("{name}.{kind}")));
        let cacert = Some(self.folder.path().join("tls/ca.pem"));
        Login {
            tls: Flags { cacert, cert: path("pem"), cert_key: path("key"), ..Flags::default() },
            ..Login::default()
        }
    }

    /// Sends commands separated by `; ` on a new connection. Returns the last reply, or the failure.
    pub fn call_as(&self, login: &Login, node: u16, commands: &str) -> String {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let reply = runtime.block_on(async {
            let (mut connection, mut reply) =
                (Connection::open(&self.address(node), login, TIMEOUT).await?, Value::Null);
            for command in commands.split("; ") {
                reply = connection.request(&command.split(' ').collect::<Vec<_>>(), TIMEOUT).await?;
            }
            Ok(reply)
        });
        match reply {
            Ok(Value::Bulk(text) | Value::Verbatim(_, text)) => String::from_utf8_lossy(&text).into(),
            Ok(Value::Simple(text) | Value::Error(text)) => text.into(),
            Ok(other) => format!("{other:?}"),
            Err(failure) => failure,
        }
    }

    pub fn call(&self, node: u16, commands: &str) -> String {
        self.call_as(&self.login(None), node, commands)
    }

    pub fn wait_as(&self, login: &Login, node: u16, commands: &str, expected: &str) {
        let mut last = String::new();
        eventually(expected, || {
            let reply = self.call_as(login, node, commands);
            if reply != last {
                println!("{node}: {commands:.100}: {reply:.2000}");
            }
            last = reply;
            last.contains(expected)
        });
    }

    pub fn wait_for(&self, node: u16, commands: &str, expected: &str) {
        self.wait_as(&self.login(None), node, commands, expected);
    }
}

pub fn flags(settings: &str) -> String {
    settings.split_whitespace().map(|setting| format!(" --set {setting}")).collect()
}

#[track_caller]
pub fn assert_has(text: impl AsRef<str>, expected: &str) {
    assert!(text.as_ref().contains(expected), "{expected} is not in {}", text.as_ref());
}
