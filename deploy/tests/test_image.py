"""Builds both stages of the Dockerfile with buildah, and runs the image.

The base images come from debootstrap. Instead of compiling, their Cargo delivers the given binary.
"""

import filecmp
import json
import os
import re
import signal
from pathlib import Path

import sandbox
from sandbox import BINARY, REPOSITORY, WORK, run, spawn, step, until

PASSWORD = "long-enough-for-a-test"
CARGO = """#!/bin/sh
case "$*" in
run*pgo) install -D /given target/pgo/consort ;;
*) exec /toolchain/bin/cargo "$@" ;;
esac
"""


def create_bases() -> None:
    rust, debian = re.findall(r"^FROM (\S+)", (REPOSITORY / "Dockerfile").read_text(), re.MULTILINE)
    base = run("buildah", "from", "scratch")
    root = Path(run("buildah", "mount", base))
    run("tar", "-xf", os.environ["DEBIAN_ROOT"], "-C", root)
    run("buildah", "config", f"--env=PATH={sandbox.SYSTEM_PATH}", base)
    run("buildah", "commit", base, f"docker.io/library/{debian}")

    (root / "usr/local/bin/cargo").write_text(CARGO)
    (root / "usr/local/bin/cargo").chmod(0o755)
    (root / "usr/local/bin/rustup").symlink_to("/bin/true")
    run("cp", "--parents", "/etc/ssl/certs/ca-certificates.crt", root)
    run("buildah", "config", f"--env=PATH={sandbox.SYSTEM_PATH}:/toolchain/bin", "--env=CARGO_HOME=/cargo", base)
    run("buildah", "commit", "--rm", base, f"docker.io/library/{rust}")


def build() -> None:
    mounts = {BINARY: "/given", run("rustc", "--print", "sysroot"): "/toolchain", os.environ["CARGO_HOME"]: "/cargo"}
    volumes = [f"--volume={source}:{target}:ro" for source, target in mounts.items()]
    run("buildah", "build", "--pull-never", "--tag=consort", *volumes, REPOSITORY)


def redis(*command: str) -> str:
    return run("redis-cli", "-h", "192.0.2.254", "--pass", PASSWORD, *command)


def node_pid() -> int:
    return int(re.findall(r"process_id:(\d+)", redis("INFO", "server"))[0])


def operate() -> None:
    container = run("buildah", "from", "--pull-never", "consort")
    root = Path(run("buildah", "mount", container))
    assert filecmp.cmp(BINARY, root / "usr/local/bin/consort", shallow=False), "the binary was changed"
    assert "Lua.org" in (root / "usr/share/doc/consort/crates.txt").read_text()

    config = json.loads(run("buildah", "inspect", "--type=image", "consort"))["OCIv1"]["config"]
    default = [container, *config["Entrypoint"], *config["Cmd"]]
    run("cp", "-a", root / "var/lib/consort", "volume")
    inside = ["buildah", "run", f"--volume={WORK}/volume:/var/lib/consort"]
    sandbox.refused("password_file", *inside, *default)
    inside += [f"--env=CONSORT_PASSWORD={PASSWORD}", "--env=CONSORT_PASSWORD_FILE="]
    node = spawn("node", *inside, *default)
    until("a write", lambda: redis("SET", "key", "kept") == "OK")
    assert "NOAUTH" in run("redis-cli", "GET", "key")
    assert Path("volume/data/node.toml").stat().st_uid == 10001

    step("kill -9, start again, and stop")
    os.kill(node_pid(), signal.SIGKILL)
    node.wait(60)
    node = spawn("node", *inside, *default)
    until("the data", lambda: redis("GET", "key") == "kept")
    until("ctl status", lambda: sandbox.is_healthy(run(*inside, container, "consort", "ctl", "status")))
    os.kill(node_pid(), signal.SIGTERM)
    assert node.wait(60) == 0


def test() -> None:
    # The machine's own images and caches stay untouched.
    for folder in ("/var/lib", "/run"):
        run("mount", "-t", "tmpfs", "tmpfs", folder)
    storage = WORK / "storage.conf"
    storage.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{WORK}/images"\nrunroot = "{WORK}/run"\n')
    os.environ.update(BUILDAH_ISOLATION="chroot", CONTAINERS_STORAGE_CONF=str(storage), TMPDIR=str(WORK))
    step("create the base images")
    create_bases()
    step("build")
    build()
    step("run")
    operate()


sandbox.main(test)
