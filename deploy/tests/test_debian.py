"""Builds the .deb, and follows docs/how-to/deploy.md on three private roots that each run systemd."""

import filecmp
import hashlib
import os
import re
import shlex
import shutil
import urllib.request
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

import sandbox
from sandbox import REPOSITORY, WORK, run, spawn, step, until

PAGE = (REPOSITORY / "docs/how-to/deploy.md").read_text()
MANUAL = PAGE.partition("\n## Set up machines over SSH")[2].partition("\n## ")[0]
CGROUPS = WORK / "cgroups"
# Prints whether needrestart's configuration lets it restart each of the given units.
NEEDRESTART = r"""
    do $_ for </etc/needrestart/conf.d/*.conf>;
    for $unit (@ARGV) {
        ($rule) = grep { $unit =~ $_ } keys %{$nrconf{override_rc}};
        print $rule ? $nrconf{override_rc}{$rule} : 1, " ";
    }
"""

class Machine:
    def __init__(self, address: str) -> None:
        self.address, self.root = address, sandbox.private_root(address)
        # None of the host's services may start in here.
        units = self.root / "usr/lib/systemd"
        for folder in [*units.glob("system/*.wants"), *units.glob("*-generators"), *self.root.glob("usr/local/lib/systemd")]:
            shutil.rmtree(folder)
        (self.root / "usr/sbin/policy-rc.d").unlink(missing_ok=True)
        (self.root / "etc/machine-id").write_text(uuid.uuid4().hex + "\n")
        (self.root / "var/lib/dpkg").mkdir(parents=True)
        (self.root / "var/lib/dpkg/status").write_text(run("dpkg", "--status", "adduser", "libc6", "libgcc-s1") + "\n")
        (self.root / "srv").mkdir()
        self.cgroup = CGROUPS / f"consort-test-{uuid.uuid4().hex}"
        self.cgroup.mkdir()
        boot = f"""mount -t tmpfs tmpfs /run; mount -t cgroup2 cgroup2 /sys/fs/cgroup
            exec systemd-nspawn --directory={self.root} --register=no --keep-unit --link-journal=no --resolv-conf=off \
                --console=pipe --boot systemd.unit=systemd-journald.service"""
        enter = f'echo $$ >{self.cgroup}/cgroup.procs; exec unshare --cgroup --pid --fork --mount-proc sh -ec "$0"'
        spawn(address, "sh", "-ec", enter, boot)

    def init(self) -> int:
        pids = (self.cgroup / "payload/init.scope/cgroup.procs").read_text().split()
        assert pids
        return int(pids[0])

    def shell(self) -> list[str]:
        enter = ["nsenter", "--all", f"--target={self.init()}"]
        return [*enter, "/usr/bin/env", "-i", "--chdir=/srv", f"PATH={sandbox.SYSTEM_PATH}", "sh", "-ec"]

    def run(self, script: str) -> str:
        return run(*self.shell(), script)

    def unit(self, field: str) -> str:
        return self.run(f"systemctl show --value --property={field} consort")

    def crash(self, before: str) -> None:
        restarts = self.unit("NRestarts")
        self.run(f"{before}; kill -9 {self.unit('MainPID')}")
        until("a new process", lambda: self.unit("NRestarts") != restarts)

    def close(self) -> None:
        with suppress(AssertionError, OSError):
            (WORK / f"{self.address}-journal.log").write_text(self.run("journalctl --unit=consort"))
        (self.cgroup / "cgroup.kill").write_text("1")
        until("the cgroup's removal", lambda: run("find", self.cgroup, "-type", "d", "-delete") == "")

def start_backup(machine: Machine) -> None:
    """Ends with a write that only an orderly stop of the service stores."""
    assert machine.run("systemd-analyze verify --man=no consort-backup.service 2>&1") == ""
    machine.run("systemd-analyze security --offline=true --threshold=20 consort-backup.service")
    settings = "DESTINATION=/var/lib/consort-backup\nFLAGS=--interval 1h --retain 30d\n"
    (machine.root / "etc/default").mkdir(exist_ok=True)
    (machine.root / "etc/default/consort-backup").write_text(settings)
    machine.run("systemctl enable --now consort-backup")
    until("the base", lambda: "created" in machine.run("journalctl --unit=consort-backup"))
    assert run("redis-cli", "--pass", machine.run("cat /etc/consort/password"), "SET", "key", "kept") == "OK"

def check_defaults(machine: Machine, package: Path) -> None:
    step("install, start with the defaults, back up, and purge")
    shutil.copy(package, machine.root / "srv")
    machine.run(f"dpkg --install {package.name}")
    assert filecmp.cmp(sandbox.BINARY, machine.root / "usr/bin/consort", shallow=False), "the binary was changed"
    machine.run("grep -q Lua.org /usr/share/doc/consort/licences/crates.txt")
    assert machine.unit("ActiveState") == "inactive"
    assert machine.run("systemd-analyze verify --man=no consort.service 2>&1") == ""
    print(machine.run("systemd-analyze security --offline=true --threshold=20 consort.service").splitlines()[-1])
    assert machine.run("stat -c '%a %G' /etc/consort/password") == "640 consort"
    machine.run("systemctl enable --now consort")
    assert "NOAUTH" in run("redis-cli", "GET", "key")
    sandbox.refused("refused", "redis-cli", "-h", machine.address, "PING")
    start_backup(machine)
    machine.run("dpkg --purge consort")
    assert "is intact: 1 keys" in run(sandbox.BINARY, "backup", "verify", machine.root / "var/lib/consort-backup")
    machine.run("test ! -L /etc/systemd/system/multi-user.target.wants/consort-backup.service")
    sandbox.refused("refused", "redis-cli", "PING")
    machine.run("test ! -e /etc/consort; test -s /var/lib/consort/node.toml; rm -r /var/lib/consort")

def follow_manual(machines: list[Machine]) -> None:
    step("follow the manual")
    shells = "".join(f'root@{it.address}) {shlex.join(it.shell())} "${{*:2}}";; ' for it in machines)
    stand_ins = f"""
        ssh() {{ case $1 in {shells} *) false;; esac; }}
        cargo() {{ mkdir -p target/pgo; ln -s {sandbox.BINARY} target/pgo/consort; }}
        deploy/debian/build() {{ ls {WORK}/*.deb; }}
    """
    script = "".join(re.findall(r"```sh\n(.*?)```", MANUAL, re.DOTALL))
    assert sandbox.is_healthy(run("bash", "-euo", "pipefail", "-c", stand_ins + script))
    os.chdir("orders")
    Path("prometheus.yml").write_text(re.findall(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[0].replace("15s", "1s"))
    shutil.copy(machines[0].root / "usr/share/consort/alerts.yml", ".")
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address=127.0.0.1:19090"]
    spawn("prometheus", "prometheus", *flags)

def operate(machine: Machine, package: Path) -> None:
    def redis(*command: str) -> str:
        return sandbox.redis(machine.address, Path("ca.pem"), run("cat", "password"), *command)

    sandbox.check_secured(machine.address, Path("ca.pem"), run("cat", "admin-password"))
    assert redis("SET", "key", "kept") == "OK"
    pid = machine.unit("MainPID")
    assert machine.run("stat -c '%a %U' /var/lib/consort") == "700 consort"
    assert "NoNewPrivs:\t1" in machine.run(f"cat /proc/{pid}/status")
    sandbox.refused("Read-only", *machine.shell(), f"nsenter --mount --target={pid} touch /etc/consort/file")
    assert redis("EVAL", "return 7", "0") == "7"
    assert "not permitted" not in machine.run("journalctl --unit=consort"), "the unit blocks a system call"

    step("reload and reinstall, without a restart")
    machine.run("sed -i '1i log = \"loud\"' /etc/consort/consort.toml")
    sandbox.refused("failed", *machine.shell(), "systemctl reload consort")
    machine.run("sed -i 1s/loud/debug/ /etc/consort/consort.toml; systemctl reload consort")
    until("the reload", lambda: "reloaded" in machine.run("journalctl --unit=consort"))
    files = machine.run("sha256sum /etc/consort/*")
    machine.run(f"dpkg --install {package.name}")
    assert (machine.run("sha256sum /etc/consort/*"), machine.unit("MainPID")) == (files, pid)
    assert machine.run(shlex.join(["perl", "-e", NEEDRESTART, "consort.service", "other.service"])) == "0 1"

    step("kill -9: alone, after a failed fsync, and with its marker deleted")
    marker = "/dev/shm/consort-distrusted-" + hashlib.sha256(b"/var/lib/consort").hexdigest()[:32]
    mark = f"install -o consort -g consort /dev/null {marker}"
    for losses, before in enumerate(["true", mark, f"{mark}; rm /dev/shm/consort-*"]):
        machine.crash(before)
        until("the restart", lambda: redis("GET", "key") == "kept")
        assert machine.run("grep losses /var/lib/consort/boot.toml") == f"losses = {losses}"

    step("stop, and start on an empty disk")
    machine.run("systemctl stop consort")
    assert machine.unit("Result") == "success"
    until("the hand-over", lambda: "transferring leadership" in machine.run("journalctl --unit=consort --lines=30"))
    machine.run("rm -r /var/lib/consort; systemctl start consort")
    until("the data", lambda: redis("GET", "key") == "kept")
    query = "http://127.0.0.1:19090/api/v1/query?query=sum(consort_catalogue_loaded)"
    until("Prometheus to scrape all nodes", lambda: b'"3"' in urllib.request.urlopen(query).read())

    step("stay stopped with a removed node's folder, until it is rebuilt")
    machine.run("""systemctl stop consort; cd /var/lib/consort; grep '^node = ' node.toml | cut -d'"' -f2 > removed""")
    machine.run("systemctl start consort")
    assert machine.unit("ActiveState") == "inactive"
    machine.run("echo FLAGS=--rebuild > /run/consort-once; systemctl restart consort; test ! -e /run/consort-once")
    until("the rebuilt data", lambda: redis("GET", "key") == "kept")

def test() -> None:
    step("build")
    os.environ.update(DPKG_DEB_COMPRESSOR_TYPE="none")
    package = Path(run(REPOSITORY / "deploy/debian/build", sandbox.BINARY, WORK))
    # Each systemd manages only a new cgroup below this process's own.
    CGROUPS.mkdir()
    run("unshare", "--cgroup", "mount", "-t", "cgroup2", "cgroup2", CGROUPS)
    with ExitStack() as stack:
        machines = []
        for number in (1, 2, 3):
            machines.append(Machine(f"192.0.2.{number}"))
            stack.callback(machines[-1].close)
        until("systemd", lambda: all(machine.run("systemctl is-active systemd-journald") for machine in machines))
        check_defaults(machines[0], package)
        follow_manual(machines)
        operate(machines[0], package)

sandbox.main(test)
