"""What the tests share: commands, waiting, private root folders and checks of a secured node."""

import os
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

if os.getpid() != 1:
    sys.exit("start this through deploy/tests/run, which isolates it")

REPOSITORY = Path(__file__).resolve().parents[2]
BINARY, WORK = map(Path, sys.argv[1:])
STARTED = time.monotonic()
SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


def main(test: Callable[[], None]) -> None:
    os.umask(0o022)
    os.chdir(WORK)
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", "192.0.2.254/24", "dev", "lo")
    try:
        test()
    except Exception:
        for log in sorted(WORK.glob("*.log")):
            print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")
        raise
    step("passed")


def step(text: str) -> None:
    print(f"{time.monotonic() - STARTED:3.0f} s  {text}")


def attempt(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(list(map(str, command)), input="", capture_output=True, text=True, timeout=300, check=False)


def run(*command: object) -> str:
    done = attempt(*command)
    assert done.returncode == 0, f"{done.args}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def refused(reason: str, *command: object) -> None:
    done = attempt(*command)
    assert done.returncode != 0 and reason in done.stdout + done.stderr, done


def spawn(name: str, *command: object) -> subprocess.Popen[bytes]:
    with (WORK / f"{name}.log").open("a") as log:
        return subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def until(what: str, condition: Callable[[], object]) -> None:
    deadline, problem = time.monotonic() + 90, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (AssertionError, OSError) as error:
            problem = str(error)
        time.sleep(0.2)
    raise AssertionError(f"gave up waiting for {what}: {problem}")


def private_root(name: str) -> Path:
    """A minimal Debian: this machine's programs under an overlay, without its configuration or data."""
    root, upper, scratch = (WORK / name / part for part in ("root", "overlay/upper", "overlay/scratch"))
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", upper.parent)
    for folder in [upper, scratch, *(root / it for it in ("usr", "etc", "dev", "proc", "run", "tmp", "var/tmp"))]:
        folder.mkdir(parents=True)
    run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir=/usr,upperdir={upper},workdir={scratch}", root / "usr")
    for link in ("bin", "sbin", "lib", "lib64"):
        (root / link).symlink_to(f"usr/{link}")
    for file in ("passwd", "group"):
        shutil.copy(f"/usr/share/base-passwd/{file}.master", root / "etc" / file)
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    return root


def http_status(url: str, context: ssl.SSLContext, token: str = "") -> int:
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
    try:
        with urllib.request.urlopen(request, context=context, timeout=5) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


def redis(host: str, ca: Path, password: str, *command: str) -> str:
    login = ["--pass", password] if password else []
    return run("redis-cli", "-h", host, "--tls", "--cacert", ca, *login, *command)


def check_secured(host: str, ca: Path, admin_password: str) -> None:
    assert "NOAUTH" in redis(host, ca, "", "GET", "key")
    assert "NOAUTH" not in attempt("redis-cli", "-h", host, "GET", "key").stdout, "plain text is served"
    context = ssl.create_default_context(cafile=ca)
    context.check_hostname = False
    assert http_status(f"https://{host}:8379/metrics", context) == 401
    assert http_status(f"https://{host}:8379/metrics", context, admin_password) == 200


def is_healthy(status: str) -> bool:
    assert "no alarms" in status and "WARNING" not in status, status
    return True
