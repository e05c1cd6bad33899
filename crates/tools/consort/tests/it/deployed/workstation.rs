//! The operator's Bash session. Each machine is a folder and a loopback address, and the scripts in
//! `stand-ins/` replace SSH, dpkg and systemd. `deploy/tests` runs the real dpkg and systemd.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use consort_testing::{Folder, Process, eventually, free_base_port};
use rustix::process::{Pid, Signal, kill_process_group};

use super::pages;

/// Other tests listen on 127.0.0.1.
const NETWORK: &str = "127.0.2.";

pub struct Workstation {
    shell: Process,
    folder: Folder,
    base_port: u16,
    sections: BTreeMap<String, String>,
    pub sections_run: Vec<String>,
}

impl Workstation {
    pub fn new() -> Workstation {
        let folder = Folder::new("deployed").kept_on_failure();
        let source = Path::new(env!("CARGO_MANIFEST_DIR"));
        let path = format!(
            "{}:{}:{}",
            folder.join("bin").display(),
            source.join("tests/it/deployed/stand-ins").display(),
            env::var("PATH").unwrap()
        );
        let mut shell = Command::new("bash");
        shell.args(["-euo", "pipefail"]).current_dir(folder.path()).env_clear();
        shell.env("PATH", path).env("HOME", folder.path()).env("BINARY", crate::binary());
        shell.env("MACHINES", folder.join("machines")).env("UNIT", folder.join("consort.service"));
        // The nodes share the shell's new process group, and end with it.
        let shell = Process::spawn(shell.stdin(Stdio::piped()).process_group(0));
        let (base_port, sections) = (free_base_port(1), pages::sections());
        let mut workstation = Workstation { shell, folder, base_port, sections, sections_run: Vec::new() };

        let unit = fs::read_to_string(source.join("../../../deploy/debian/consort.service")).unwrap();
        let unit = workstation.localize(&unit).replace("/usr/bin/consort", "consort");
        fs::write(workstation.folder.join("consort.service"), unit).unwrap();
        // A command that names no node must fail, and not reach whichever server has the default port.
        workstation.run(&format!(
            r#"trap 'kill -KILL 0' EXIT
            export CONSORT_ADDR=192.0.2.254:6379
            mkdir -p bin machines/192.0.2.{{1..5}} srv/export target/pgo
            real=$(type -P redis-cli)
            printf '%s\n' '#!/bin/sh' "exec $real -e -h 192.0.2.254 -p {port} \"\$@\"" > bin/redis-cli
            chmod +x bin/redis-cli
            hash -r
            cargo() {{ ln -s "$BINARY" target/pgo/consort; }}
            deploy/debian/build() {{ echo package > built.deb; echo built.deb; }}"#,
            port = base_port + 1,
        ));
        workstation
    }

    /// Replaces the manual's addresses and paths with the test's. Those of a machine become relative.
    fn localize(&self, text: &str) -> String {
        let ports = [(":6379", 1), (":7379", 1001), (":8379", 2001)];
        let text = ports.iter().fold(text.replace("192.0.2.", NETWORK), |text, (port, offset)| {
            text.replace(port, &format!(":{}", self.base_port + offset))
        });
        let paths = ["/etc/consort", "/etc/default/consort", "/var/lib/consort", "/run/consort"];
        paths.iter().fold(text.replace("/srv/", "~/srv/"), |text, path| text.replace(path, &path[1..]))
    }

    /// Runs commands in the session, and returns their output. Panics if one fails.
    #[track_caller]
    pub fn run(&mut self, commands: &str) -> String {
        let (output, done) = (self.folder.join("output"), self.folder.join("done"));
        let _ = fs::remove_file(&done);
        // `set -e` would ignore a failure before `&&` or `|| break`.
        let commands = self.localize(commands).replace("|| break", "|| exit");
        let check = |line: &str| match line.contains(" && ") && !line.ends_with("&&") {
            true => format!("{line}\n[ $? = 0 ]\n"),
            false => format!("{line}\n"),
        };
        let commands: String = commands.lines().map(check).collect();
        let script = format!("{{ {commands}}} </dev/null >~/output 2>&1\n: >~/done\n");
        self.shell.stdin.as_mut().unwrap().write_all(script.as_bytes()).unwrap();
        let read = || fs::read_to_string(&output).unwrap_or_default();
        eventually(&commands, || {
            assert!(self.shell.try_wait().unwrap().is_none(), "failed:\n{commands}\n{}", read());
            if done.exists() { Ok(read()) } else { Err(read()) }
        })
    }

    /// The commands of a section, with each example value replaced.
    #[track_caller]
    pub fn commands(&mut self, section: &str, replacements: &[(&str, &str)]) -> String {
        let commands = self.sections.get(section).unwrap_or_else(|| panic!("no commands in {section}"));
        self.sections_run.push(section.into());
        replacements.iter().fold(commands.clone(), |commands, (example, value)| {
            assert!(commands.contains(example), "{section} lacks `{example}`");
            commands.replace(example, value)
        })
    }

    #[track_caller]
    pub fn follow(&mut self, section: &str) -> String {
        self.follow_with(section, &[])
    }

    #[track_caller]
    pub fn follow_with(&mut self, section: &str, replacements: &[(&str, &str)]) -> String {
        let (commands, started) = (self.commands(section, replacements), Instant::now());
        let output = self.run(&commands);
        println!("{:4.1} s  {section}", started.elapsed().as_secs_f64());
        output
    }

    /// The folder of the machine 192.0.2.`number`.
    pub fn machine(&self, number: u8) -> PathBuf {
        self.folder.join(format!("machines/{NETWORK}{number}"))
    }
}

impl Drop for Workstation {
    fn drop(&mut self) {
        // A shell that has exited has killed its group itself.
        if self.shell.try_wait().is_ok_and(|status| status.is_none()) {
            let _ = kill_process_group(Pid::from_child(&self.shell), Signal::KILL);
        }
    }
}
